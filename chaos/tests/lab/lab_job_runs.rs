//! Cancelling and retrying the tasks of a job, with the services that wait for it.

use std::collections::BTreeMap;

use rialto_chaos::netns::Machine;
use rialto_protocol::api::{Envelope, JobRuns, JobState};

use crate::{app_file, cluster_of, wait_for_output};

/// The second task hangs and exits with 0 at its stop, unless it has more memory.
const APP: &str = r#"
name: etl
services:
  extract:
    image: host
    command:
      - sh
      - -c
      - |
        trap 'exit 0' TERM
        limit=$$(cat /sys/fs/cgroup/memory.max /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null)
        [ $$RIALTO_TASK_INDEX = 1 ] || [ "$$limit" = 134217728 ] || { echo hanging; sleep 900 & wait; }
    x-rialto: {count: 2}
  load:
    image: host
    command: ["true"]
    restart: "no"
    depends_on:
      extract: {condition: service_completed_successfully}
"#;

/// The state and the attempt of each task.
fn tasks(machine: &Machine) -> BTreeMap<String, (JobState, u32)> {
    let answer: Envelope<JobRuns> = machine.api("/v1/apps/etl/runs").unwrap();
    let tasks = answer.data.runs.into_iter().flat_map(|run| run.tasks);
    tasks.map(|task| (task.task, (task.state, task.attempt))).collect()
}

#[test]
fn a_cancelled_task_releases_nothing_until_its_retry_has_succeeded() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    let file = app_file(&lab, "etl", APP);
    machine.done(&["deploy", "--detach", "-f", file.to_str().unwrap()]).unwrap();
    machine.done(&["wait", "etl.extract.1"]).unwrap();
    wait_for_output("the second task", machine, &["logs", "etl.extract.2"], |shown| shown.stdout.contains("hanging"));

    machine.done(&["job", "cancel", "etl.extract.2"]).unwrap();
    let waited = machine.cli(&["wait", "etl"]).unwrap();
    assert!(waited.code == 1 && waited.stderr.contains("etl.extract.2 was cancelled"), "{waited:?}");
    assert_eq!(tasks(machine)["etl.load.1"], (JobState::Queued, 0));

    machine.done(&["job", "retry", "etl.extract", "--memory", "128m"]).unwrap();
    machine.done(&["wait", "etl"]).unwrap();
    let ends: Vec<(JobState, u32)> = tasks(machine).into_values().collect();
    assert_eq!(ends, [1, 2, 1].map(|attempt| (JobState::Succeeded, attempt)));
}
