//! The largest allowed app, in a crash loop, starves neither membership nor requests.

use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, until};

use crate::{TIMEOUT, app_file, require_lab};

/// Longer than it takes to mark a silent machine down.
const WATCHED: Duration = Duration::from_secs(8);

#[test]
fn timed_a_crash_loop_of_100_000_replicas_leaves_all_machines_alive() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::on_loopback(3).unwrap();
    lab.found().unwrap();
    let text = "services:\n  crash:\n    image: host\n    command: ['false']\n    deploy: {replicas: 100000}\n";
    let file = app_file(&lab, "huge", text);
    lab.machine(0).done(&["deploy", "-f", file.to_str().unwrap(), "--app", "huge", "--detach"]).unwrap();

    let began = Instant::now();
    while began.elapsed() < WATCHED {
        for machine in lab.machines() {
            assert_eq!(machine.status().unwrap().machines_alive, 3, "at {}", machine.name());
        }
        std::thread::sleep(Duration::from_millis(250));
    }
    assert!(lab.machine(0).status().unwrap().tasks_pending > 90_000);

    lab.machine(1).done(&["rm", "huge"]).unwrap();
    for machine in lab.machines() {
        until("the removal", TIMEOUT / 2, || {
            match machine.status().map_err(|error| error.to_string())?.tasks_pending {
                0 => Ok(()),
                pending => Err(format!("{pending} pending")),
            }
        })
        .unwrap();
    }
}
