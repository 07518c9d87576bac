//! `examples/spark-plugin` on three peers: the driver starts and ends its executors through the framework API.

use std::collections::BTreeSet;
use std::time::Duration;

use rialto_chaos::netns::{Lab, example, run_within, until};
use rialto_protocol::api::{TaskRow, has_ended};
use serde_json::{Value, json};

use crate::{TIMEOUT, images, three};

/// The machines fetch and unpack the image, and four JVMs start.
const LIMIT: Duration = Duration::from_secs(600);
const TEXT: &str = "/usr/share/common-licenses/GPL-3";

/// Runs the example to its end. Returns the driver's exit code and log, and the executors that were seen running.
fn run(lab: &Lab, app: &str, executor_image: &str) -> (Option<i32>, String, BTreeSet<String>) {
    let file = example("spark-plugin/compose.yaml");
    let mut deploy = lab.machine(0).cli_command(&["deploy", "--app", app, "--detach", "-f", &file.to_string_lossy()]);
    run_within(deploy.env("EXECUTOR_IMAGE", executor_image), TIMEOUT).unwrap().ok().unwrap();
    let mut executors = BTreeSet::new();
    let driver = until("the driver to end", LIMIT, || {
        std::thread::sleep(Duration::from_secs(1));
        let rows = lab.machine(0).tasks().map_err(|error| error.to_string())?;
        let running = rows.iter().filter(|row| row.app.starts_with("spark-words-") && row.state == "running");
        executors.extend(running.map(|row| row.slot.clone()));
        let is_result = |row: &&TaskRow| row.app == app && has_ended(row);
        rows.iter().find(is_result).cloned().ok_or_else(|| format!("{rows:?}"))
    });
    let log = lab.machine(0).done(&["logs", &format!("{app}.driver")]).unwrap();
    let log = log.stdout + &log.stderr;
    let (driver, _) = driver.unwrap_or_else(|error| panic!("{error}\n{log}"));
    assert_eq!(lab.machine(0).api::<Value>("/v1/frameworks").unwrap()["frameworks"], json!([]), "{log}");
    (driver.exit_code, log, executors)
}

#[test]
#[ignore = "needs a 600 MB image"]
fn spark_starts_and_ends_its_executors() {
    let Some(lab) = three() else { return };
    if !images::import(&lab, &["spark-rialto"]) {
        return;
    }
    let (code, log, executors) = run(&lab, "words", "spark-rialto");
    assert_eq!(code, Some(0), "{log}");
    let text = lab.machine(0).done(&["run", "spark-rialto", "cat", TEXT]).unwrap().stdout.to_lowercase();
    let words: Vec<&str> =
        text.split(|letter: char| !letter.is_ascii_lowercase()).filter(|word| !word.is_empty()).collect();
    let counts = format!("words {} different {}", words.len(), words.iter().collect::<BTreeSet<_>>().len());
    for line in ["executors before: 0", &counts, "executors when idle: 0", "the large stage ran in profile1-1"] {
        assert!(log.contains(line), "no `{line}` in:\n{log}");
    }
    assert!(executors.contains("executor-1") && executors.contains("profile1-1"), "{executors:?}");
    assert!(executors.len() <= 3, "an executor was replaced: {executors:?}\n{log}");

    // This image has no Java, so every executor fails, and the driver must report why instead of waiting.
    lab.import_web(0).unwrap();
    let (code, log, _) = run(&lab, "broken", "web");
    assert_eq!(code, Some(1), "{log}");
    assert!(log.contains("too many executors failed before they registered"), "{log}");
}
