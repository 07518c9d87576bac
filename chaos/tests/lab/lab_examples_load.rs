//! A rolling update of twenty replicas on five peers, under load from wrk.

use std::process::Stdio;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_chaos::netns::{example, until};
use rialto_protocol::api::TaskRow;

use crate::{TIMEOUT, app_file, cluster_of, exactly, live};

const REPLICAS: usize = 20;
/// The index of the machine outside the cluster.
const OUTSIDE: usize = 5;
/// wrk exits after this time if the test does not stop it.
const LIMIT: Duration = Duration::from_secs(120);

/// An override for `examples/web`: more replicas, updated five at a time.
fn more(version: u32) -> String {
    format!(
        "services:
  web:
    environment: {{VERSION: '{version}'}}
    deploy:
      replicas: {REPLICAS}
      update_config: {{parallelism: 5}}
"
    )
}

/// The totals that wrk reports.
#[derive(Debug)]
struct Asked {
    requests: u64,
    failed: u64,
    p99: String,
}

fn read(printed: &str) -> Asked {
    let number = |word: &str| word.trim_matches(',').parse::<u64>().ok();
    let words = |label: &str| -> Vec<&str> {
        let line = printed.lines().find(|line| line.contains(label));
        line.map(|line| line.split_whitespace().collect()).unwrap_or_default()
    };
    let requests = words("requests in").first().and_then(|word| number(word)).unwrap_or_else(|| panic!("{printed}"));
    // wrk omits both lines if no request failed.
    let broken: u64 = words("Socket errors:").iter().filter_map(|word| number(word)).sum();
    let refused = words("Non-2xx").last().and_then(|word| number(word)).unwrap_or(0);
    let p99 = words("99%").last().map_or_else(|| panic!("{printed}"), |word| (*word).to_owned());
    Asked { requests, failed: broken + refused, p99 }
}

#[test]
fn timed_a_rolling_update_of_twenty_replicas_under_wrk_fails_no_request() {
    let Some(lab) = cluster_of(5, 6) else { return };
    lab.import_web(0).unwrap();
    let deploy = |version: u32| {
        let (web, more) = (example("web/compose.yaml"), app_file(&lab, "more", &more(version)));
        let (web, more) = (web.to_string_lossy(), more.to_string_lossy());
        lab.machine(1).done(&["deploy", "--timeout", "60s", "-f", &web, "-f", &more]).unwrap()
    };
    deploy(1);
    lab.machine(0).ps_until("twenty", TIMEOUT, |rows| exactly(rows, "shop", REPLICAS)).unwrap();
    let address = (lab.machine(0).address(), 8080).into();
    until("an answer", TIMEOUT, || lab.machine(OUTSIDE).fetch(address, "/").map_err(|error| error.to_string()))
        .unwrap();

    // One connection per request makes the load balancer pick a task each time.
    let mut wrk = lab.machine(OUTSIDE).inside("wrk");
    wrk.args(["-t1", "-c8", "--latency", "--timeout", "5s", "-H", "Connection: close"]);
    wrk.arg(format!("-d{}s", LIMIT.as_secs())).arg(format!("http://{address}/"));
    let wrk = wrk.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let change = deploy(2);
    let changed =
        |rows: &[TaskRow]| exactly(rows, "shop", REPLICAS) && live(rows, "shop").iter().all(|row| !row.outdated);
    let seen = lab.machine(2).ps_until("the change", Duration::from_secs(60), changed);
    // On SIGINT, wrk prints its totals and exits.
    kill(Pid::from_raw(wrk.id() as i32), Signal::SIGINT).unwrap();
    let printed = wrk.wait_with_output().unwrap();
    seen.unwrap();
    let page = lab.machine(OUTSIDE).fetch(address, "/").unwrap();
    assert!(page.contains("version 2"), "{page}");
    let asked = read(&String::from_utf8_lossy(&printed.stdout));
    println!("{} replicas changed in {:?}: {asked:?}", REPLICAS, change.took);
    // The count shows only that there was load. The rate depends on the host.
    assert!(asked.requests > 100 && asked.failed == 0, "{asked:?}");
}

#[test]
fn wrk_output_is_parsed() {
    let printed =
        "  Latency Distribution\n     50%    3.10ms\n     99%   17.90ms\n  1234 requests in 10.00s, 1.43MB read\n";
    let asked = read(printed);
    assert_eq!((asked.requests, asked.failed, asked.p99.as_str()), (1234, 0, "17.90ms"));
    let failed = format!(
        "{printed}  Socket errors: connect 1, read 2, write 0, timeout 4\n  Non-2xx or 3xx responses: 8\nRequests/sec: 9\n"
    );
    assert_eq!(read(&failed).failed, 15);
}
