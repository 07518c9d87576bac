//! Container access from any machine: `exec`, `cp`, `stats`, `port`, `logs` and health checks.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rialto_chaos::netns::{run_within, until};
use rialto_protocol::api::StatsRow;

use crate::{TIMEOUT, app_file, at_most, exactly, live, three};

#[test]
fn exec_cp_stats_and_port_work_from_every_machine() {
    let Some(lab) = three() else { return };
    let file = app_file(
        &lab,
        "hands",
        "services:
  web:
    image: host
    command: [sh, -c, 'echo up; exec sleep 3600']
    healthcheck: {test: test -e /tmp/well, interval: 100ms, timeout: 2s, retries: 2}
    user: \"65534\"
    ports: ['18099:80']
    deploy: {replicas: 1}
",
    );
    let file = file.to_str().unwrap();
    lab.machine(0).done(&["deploy", "-f", file, "--app", "hands", "--detach"]).unwrap();
    let health = |at: usize| {
        let (rows, _) = lab.machine(at).ps().map(|rows| (rows, ())).unwrap();
        live(&rows, "hands").first().and_then(|row| row.health.clone())
    };
    let wait_for = |at: usize, wanted: &str| {
        until(wanted, TIMEOUT, || match health(at) {
            Some(health) if health == wanted => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .unwrap();
    };
    wait_for(1, "unhealthy");
    // An unhealthy task does not count as up, and the deploy reports the reason. The timeout must let the first result
    // arrive on a busy machine, and end before the task's health fails the deploy.
    let late = lab.machine(0).cli(&["deploy", "-f", file, "--app", "hands", "--timeout", "3s"]).unwrap();
    assert_eq!(late.code, 6, "{late:?}");
    let why = "health check failed: the command exited with code 1";
    assert!(late.stderr.contains(why), "{late:?}");
    let rows = lab.machine(1).ps().unwrap();
    assert_eq!(live(&rows, "hands").first().and_then(|row| row.reason.as_deref()), Some(why));
    for machine in lab.machines() {
        let done = machine.cli(&["exec", "hands.web.1", "--", "sh", "-c", "id -u; exit 9"]).unwrap();
        assert_eq!((done.code, done.stdout.as_str()), (9, "65534\n"), "{done:?}");
    }
    let copy = lab.folder().join("copied");
    let (copy, well) = (copy.to_str().unwrap(), lab.folder().join("well"));
    std::fs::write(&well, "yes").unwrap();
    for machine in lab.machines() {
        machine.done(&["cp", well.to_str().unwrap(), "hands.web.1:/tmp/well"]).unwrap();
        machine.done(&["cp", "hands.web.1:/tmp/well", copy]).unwrap();
        assert_eq!(std::fs::read_to_string(copy).unwrap(), "yes");
        let stats: serde_json::Value = machine.json(&["stats", "--no-stream", "hands"]).unwrap();
        assert_eq!(stats[0]["task"], "hands.web.1");
        assert!(stats[0]["memory_bytes"].as_u64().unwrap() > 0);
        let port = machine.done(&["port", "hands.web.1"]).unwrap();
        assert_eq!(port.stdout, "80/tcp -> *:18099\n", "every machine has it");
    }
    wait_for(2, "healthy");
    lab.machine(1).done(&["deploy", "-f", file, "--app", "hands", "--timeout", "20s"]).unwrap();
    let gone = lab.machine(1).cli(&["exec", "hands.web.2", "--", "true"]).unwrap();
    assert_eq!(gone.code, 125, "{gone:?}");

    // No machine allows privileged tasks.
    let file = app_file(
        &lab,
        "mighty",
        "services:\n  root:\n    image: host\n    command: [sleep, '60']\n    privileged: true\n",
    );
    lab.machine(2).done(&["deploy", "-f", file.to_str().unwrap(), "--app", "mighty", "--detach"]).unwrap();
    let printed = || match lab.machine(0).done(&["explain", "mighty"]) {
        Ok(output) if output.stdout.contains("does not allow privileged") => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("the reason", TIMEOUT, printed).unwrap();

    // A task that exits at once is not reported as running.
    let file =
        app_file(&lab, "crash", "services:\n  web:\n    image: host\n    command: [sh, -c, 'echo broken; exit 3']\n");
    let failed =
        lab.machine(0).cli(&["deploy", "-f", file.to_str().unwrap(), "--app", "crash", "--timeout", "60s"]).unwrap();
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(failed.stderr.contains("keeps crashing") && failed.stderr.contains("(3)"), "{failed:?}");
    lab.machine(1).ps_until("one task", TIMEOUT, |rows| exactly(rows, "hands", 1)).unwrap();
}

#[test]
fn disk_and_network_statistics_are_reported_at_every_machine() {
    const BYTES: u64 = 4 << 20;
    let Some(lab) = three() else { return };
    // Direct I/O, because delayed write-back is not charged to the task.
    let write = "dd if=/dev/zero of=/data/file bs=1M count=4 oflag=direct";
    let read = "dd if=/data/file of=/dev/null bs=1M iflag=direct";
    let file = app_file(
        &lab,
        "busy",
        &format!(
            "services:
  web:
    image: host
    command: [sh, -c, '{write} && {read} && exec busybox httpd -f -p 8080 -h /data']
    volumes: ['data:/data']
    ports: ['18098:8080']
volumes: {{data: {{}}}}
"
        ),
    );
    lab.machine(0).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "busy"]).unwrap();
    let stats = |at: usize| {
        let mut rows: Vec<StatsRow> = lab.machine(at).json(&["stats", "--no-stream", "busy"]).unwrap();
        rows.pop().unwrap()
    };
    let before = stats(0);
    let get = "curl -s http://127.0.0.1:18098/file | wc -c";
    let got = || match run_within(lab.machine(0).inside("sh").args(["-c", get]), TIMEOUT) {
        Ok(got) if got.stdout.trim().parse() == Ok(BYTES) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("the file", TIMEOUT, got).unwrap();
    for at in 0..3 {
        let now = stats(at);
        assert!(now.written_bytes >= BYTES && now.read_bytes >= BYTES, "{now:?}");
        assert!(now.sent_bytes.unwrap() >= before.sent_bytes.unwrap() + BYTES, "{before:?} {now:?}");
        assert!(now.received_bytes.unwrap() > before.received_bytes.unwrap(), "{before:?} {now:?}");
        let shown = lab.machine(at).done(&["stats", "--no-stream", "busy"]).unwrap().stdout;
        assert!(shown.contains("busy.web.1") && shown.contains("NET R/S"), "{shown}");
    }
}

/// One task per machine that prints five lines at intervals.
const SPEAKERS: &str = "services:
  each:
    image: host
    command: [sh, -c, 'for n in 1 2 3 4 5; do echo line $$n; sleep 0.3; done; exec sleep 3600']
    deploy: {mode: global}
";

#[test]
fn logs_from_several_machines_are_merged_by_time() {
    let Some(lab) = three() else { return };
    let file = app_file(&lab, "speakers", SPEAKERS);
    lab.machine(0).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", "speakers"]).unwrap();
    // `wait` accepts the name of a global service.
    lab.machine(1).done(&["wait", "speakers.each"]).unwrap();
    let read = |more: &[&str]| -> Vec<String> {
        let printed = lab.machine(1).done(&[&["logs", "speakers"], more].concat()).unwrap().stdout;
        printed.lines().map(str::to_string).collect()
    };
    until("all lines", TIMEOUT, || match read(&[]).len() {
        15 => Ok(()),
        count => Err(format!("{count} lines")),
    })
    .unwrap();
    // `speakers.each.m1 | 2026-01-01T00:00:00.000Z line 1`
    let parts = |line: &String| -> (String, String, String) {
        let (task, rest) = line.split_once(" | ").unwrap();
        let (at, text) = rest.split_once(' ').unwrap();
        (at.into(), task.trim().into(), text.into())
    };
    // Lines with equal timestamps have no defined order.
    let in_order = |lines: &[String]| {
        let mut lines: Vec<_> = lines.iter().map(parts).collect();
        assert!(lines.is_sorted_by_key(|(at, ..)| at.clone()), "{lines:?}");
        lines.sort();
        lines
    };
    let all = in_order(&read(&["-t"]));
    for machine in lab.machines() {
        let task = format!("speakers.each.{}", machine.name());
        let own: Vec<&str> = all.iter().filter(|(_, of, _)| *of == task).map(|(.., text)| text.as_str()).collect();
        assert_eq!(own, ["line 1", "line 2", "line 3", "line 4", "line 5"], "{task}");
    }

    let last = in_order(&read(&["-t", "--tail", "2"]));
    assert!(last.len() == 6 && last.iter().all(|(.., text)| text == "line 4" || text == "line 5"), "{last:?}");
    let middle = &all[7].0;
    let (since, before): (Vec<_>, Vec<_>) = all.iter().cloned().partition(|(at, ..)| at >= middle);
    assert_eq!(in_order(&read(&["-t", "--since", middle])), since);
    assert_eq!(in_order(&read(&["-t", "--until", middle])), before);
    assert!(read(&["--until", "1h"]).is_empty());

    // With `--follow`, earlier lines from the three machines arrive in the same order.
    let follow = lab.machine(2).cli_command(&["logs", "-f", "-t", "speakers"]);
    let mut follow = at_most(TIMEOUT, &follow).stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(follow.stdout.take().unwrap()).lines().take(15).map(Result::unwrap);
    let followed: Vec<String> = lines.collect();
    // `timeout` forwards the signal.
    kill(Pid::from_raw(follow.id() as i32), Signal::SIGTERM).unwrap();
    follow.wait().unwrap();
    assert_eq!(in_order(&followed), all);
}
