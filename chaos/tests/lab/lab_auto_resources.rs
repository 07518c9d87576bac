//! `resources: auto`, with a task that the kernel really kills.

use rialto_chaos::netns::until;
use rialto_protocol::api::History;
use serde_json::Value;

use crate::{TIMEOUT, app_file, cluster_of, exactly, live};

/// The first task needs more than its limit, and the second almost nothing.
const APP: &str = "services:
  web:
    image: host
    command: [sh, -c, '[ $$RIALTO_TASK_INDEX = 1 ] || exec sleep 999; exec python3 -c \"$$PROGRAM\"']
    environment: {PROGRAM: 'import time; held = b\"x\" * (50 << 20); time.sleep(999)'}
    mem_limit: 40m
    stop_grace_period: 1s
    deploy: {replicas: 2}
    x-rialto:
      resources: {max: {memory: 90m}}
";

#[test]
fn a_killed_task_gets_more_memory_and_the_others_grow_in_place() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    let file = app_file(&lab, "shop", APP).to_string_lossy().into_owned();
    machine.done(&["deploy", "--detach", "--app", "shop", "-f", &file]).unwrap();
    let attempt =
        |rows: &[_], slot: &str| live(rows, "shop").iter().find(|row| row.slot == slot).map(|row| row.attempt);
    machine.ps_until("the restart", TIMEOUT, |rows| exactly(rows, "shop", 2) && attempt(rows, "1") > Some(1)).unwrap();
    let history: History = machine.json(&["history", "shop"]).unwrap();
    assert_eq!(history.revisions[1].summary, "resize web: memory from 40 MiB to 60 MiB (a task was killed for memory)");

    let allocate = |mib: u32| {
        let program = format!("b'x' * ({mib} << 20)");
        machine.done(&["exec", "shop.web.2", "python3", "-c", &program]).map(drop).map_err(|error| error.to_string())
    };
    until("the raised limit of the second task", TIMEOUT, || allocate(50)).unwrap();
    assert!(allocate(120).is_err(), "the task still has a limit");
    let (rows, _) = machine.ps_until("both tasks", TIMEOUT, |rows| exactly(rows, "shop", 2)).unwrap();
    assert_eq!([attempt(&rows, "1"), attempt(&rows, "2")], [Some(2), Some(1)], "{rows:?}");

    let plan: Value = machine.json(&["plan", "--app", "shop", "-f", &file]).unwrap();
    assert_eq!(plan["plan"]["services"][0]["change"], "unchanged", "{plan}");
    let deployed: Value = machine.json(&["deploy", "--detach", "--app", "shop", "-f", &file]).unwrap();
    assert_eq!(deployed["changed"], false, "{deployed}");
    let explained = machine.done(&["explain", "shop.web"]).unwrap().stdout;
    assert!(explained.contains("resources are automatic"), "{explained}");
}
