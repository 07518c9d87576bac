//! The commands that users bring from Compose: `run --service`, short service names, `deploy SERVICE`, `start` and
//! `job ls`.

use std::fs;
use std::io::Write;
use std::process::Stdio;

use rialto_chaos::netns::{Lab, run_within};
use serde_json::{Value, json};

use crate::lab_terminal::Terminal;
use crate::{TIMEOUT, at_most, require_lab};

const SHOP: &str = r#"
x-common: &common {image: host, command: [sleep, "600"], stop_grace_period: 100ms}
services:
  web:
    <<: *common
    environment: {VERSION: one}
    scale: 2
    ports: ["18080:80"]
    networks: [back]
    secrets: [key]
    volumes: ["data:/data", "./conf:/conf:ro", "BOUND:/bound"]
  db: {<<: *common, init: true, environment: {VERSION: one}, networks: [back], secrets: [key]}
  vault: {<<: *common, networks: [safe]}
  report: {image: host, command: ["true"], x-rialto: {schedule: "0 0 29 2 *"}}
networks: {back: {}, safe: {}}
secrets: {key: {file: ./key}}
volumes: {data: {}}
"#;

#[test]
fn compose_habits_work() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    let (dir, bound) = (lab.folder().join("shop"), lab.folder().join("bound"));
    let write = |name: &str, text: &str| fs::write(dir.join(name), text).unwrap();
    fs::create_dir_all(dir.join("conf")).unwrap();
    fs::create_dir(&bound).unwrap();
    fs::write(bound.join("file"), "bound\n").unwrap();
    let file = SHOP.replace("BOUND", bound.to_str().unwrap());
    [("compose.yaml", file.as_str()), ("key", "secret\n"), ("conf/file", "shipped\n")]
        .into_iter()
        .for_each(|(name, text)| write(name, text));
    lab.set_flags(&["--allow", &format!("bind={}", bound.display())]);
    lab.found_with(2).unwrap();
    let machine = lab.machine(1);
    let command = |line: &str, script: Option<&str>| {
        let words: Vec<&str> = line.split(' ').chain(script.into_iter().flat_map(|text| ["sh", "-c", text])).collect();
        let mut command = machine.cli_command(&words);
        command.current_dir(&dir);
        command
    };
    let cli = |line: &str| run_within(&mut command(line, None), 3 * TIMEOUT).unwrap();
    let shell = |line: &str, script: &str| {
        run_within(&mut command(line, Some(script)), 3 * TIMEOUT).unwrap().ok().unwrap().stdout
    };
    let data =
        |line: &str| -> Value { serde_json::from_str(&cli(&format!("-o json {line}")).ok().unwrap().stdout).unwrap() };
    let spec = |service: &str| data(&format!("inspect {service}"))[0]["spec"].clone();
    cli("deploy").ok().unwrap();
    shell("exec web --", "echo stored >/data/file");

    let history = data("history shop");
    let script = "cat /data/file /conf/file /bound/file /run/secrets/key; echo $VERSION; echo new >/data/new
        getent hosts db >/dev/null && ! getent hosts vault";
    assert_eq!(shell("run --name once --service web --", script), "stored\nshipped\nbound\nsecret\none\n");
    cli("rm --volumes once").ok().unwrap();
    assert_eq!(data("history shop"), history);

    // Input, a terminal and the exit code pass without flags.
    let piped = command("run --rm -e VERSION=own --service shop.db", Some("cat; echo $VERSION; exit 7"));
    let mut piped = at_most(3 * TIMEOUT, &piped).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    piped.stdin.take().unwrap().write_all(b"input\n").unwrap();
    let output = piped.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stdout), (Some(7), b"input\nown\n".to_vec()));
    let mut terminal =
        Terminal::begin(machine, 91, 27, &["run", "--service", "shop.db", "sh", "-c", "echo ready; exec sh"]);
    terminal.until_shown("ready");
    terminal.press("test -t 0 && exit 5\n");
    assert_eq!(terminal.code(), 5);

    let mut terminal = Terminal::begin(machine, 91, 27, &["exec", "shop.db", "sh", "-c", "echo ready; exec sh"]);
    terminal.until_shown("ready");
    terminal.press("test -t 0 && exit 6\n");
    assert_eq!(terminal.code(), 6);

    // Two restarts in one app both hold, and the list leaves out the tasks that they have replaced.
    let restarts = data("restart db vault");
    assert_eq!([&restarts[0]["result"]["state"], &restarts[1]["result"]["state"]], ["succeeded"; 2]);
    let table = cli("ps db vault").ok().unwrap().stdout;
    assert_eq!((table.lines().count(), table.matches("running").count()), (3, 2), "{table}");

    // A changed secret restarts only the service that is deployed.
    let web = spec("web");
    write("compose.yaml", &file.replace("VERSION: one", "VERSION: two"));
    write("key", "changed\n");
    let plan = cli("plan db").ok().unwrap().stdout;
    assert!(plan.contains("~ db") && !plan.contains("~ web"), "{plan}");
    assert_eq!(cli("deploy wbe").code, 3);
    cli("deploy db").ok().unwrap();
    assert_eq!((spec("web"), &spec("db")["environment"]), (web, &json!({"VERSION": "two"})));

    cli("scale web=1").ok().unwrap();
    cli("stop shop").ok().unwrap();
    assert!(cli("job ls").ok().unwrap().stdout.contains("stopped"));
    assert_eq!(shell("run --rm --service web", "cat /data/new /run/secrets/key"), "new\nchanged\n");
    cli("start shop").ok().unwrap();
    assert_eq!(spec("web")["replicas"], 1);
    assert!(data("job ls report")[0]["next_run"].as_str().unwrap().contains("-02-29T00:00:00"));

    // An app of that name wins, and a broken file affects only the short names.
    cli("run --name db host echo other").ok().unwrap();
    assert_eq!(cli("logs db").ok().unwrap().stdout.trim_end().rsplit(' ').next(), Some("other"));
    write("compose.yaml", "services: [");
    assert!(!cli("logs shop.web").ok().unwrap().stderr.contains("Compose"));
    let broken = cli("logs web");
    assert!(broken.code == 3 && broken.stderr.contains("Compose file"), "{broken:?}");
}
