//! Tests the null executor.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rialto_node::executor::{Command, Executor, ExecutorEvent};
use rialto_protocol::base::ids::{AppId, ClaimId, TaskId};
use rialto_protocol::event::TaskReport;
use rialto_protocol::model::TaskSpec;
use tokio::sync::mpsc;

fn spec(command: &[&str]) -> Arc<TaskSpec> {
    let app = AppId { namespace: "default".into(), name: "test".into(), generation: 1 };
    Arc::new(TaskSpec {
        task: TaskId { app, service: "main".into(), slot: "1".into() },
        attempt: 1,
        image: "host".into(),
        command: command.iter().map(|word| word.to_string()).collect(),
        grace_ms: 0,
        ..TaskSpec::default()
    })
}

fn claim(number: u32) -> ClaimId {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&number.to_be_bytes());
    ClaimId(id)
}

async fn next(events: &mut mpsc::Receiver<ExecutorEvent>) -> TaskReport {
    match events.recv().await.unwrap() {
        ExecutorEvent::Task { report, .. } => report,
        ExecutorEvent::Found => panic!("Found must be sent only once"),
    }
}

#[tokio::test]
async fn the_command_sets_the_duration_of_a_task() {
    let (reports, mut events) = mpsc::channel(64);
    let executor = Executor::null(reports);
    assert_eq!(events.recv().await, Some(ExecutorEvent::Found));
    let begun = Instant::now();
    executor.order(Command::Start { claim: claim(1), spec: spec(&["150ms"]) });
    assert!(matches!(next(&mut events).await, TaskReport::Running { .. }));
    executor.order(Command::Start { claim: claim(1), spec: spec(&["forever"]) });
    assert!(matches!(next(&mut events).await, TaskReport::Running { .. }));
    assert!(matches!(next(&mut events).await, TaskReport::Exited { exit_code: 0, .. }));
    assert!(begun.elapsed() >= Duration::from_millis(150));
    executor.order(Command::Start { claim: claim(2), spec: spec(&["forever"]) });
    assert!(matches!(next(&mut events).await, TaskReport::Running { .. }));
    for _ in 0..2 {
        executor.order(Command::Stop { claim: claim(2), grace_ms: 0 });
        assert!(matches!(next(&mut events).await, TaskReport::Exited { exit_code: 143, .. }));
    }
    executor.order(Command::Stop { claim: claim(3), grace_ms: 0 });
    assert!(matches!(next(&mut events).await, TaskReport::Failed { .. }));
}

/// Starts many tasks at once, waits for the exit of each, and returns how many have finished per second.
async fn run_burst() -> f64 {
    const TASKS: u32 = 20_000;
    let (reports, mut events) = mpsc::channel(64);
    let executor = Executor::null(reports);
    let begun = Instant::now();
    for number in 0..TASKS {
        executor.order(Command::Start { claim: claim(number), spec: spec(&["true"]) });
    }

    let mut open: HashSet<ClaimId> = (0..TASKS).map(claim).collect();
    while !open.is_empty() {
        if let ExecutorEvent::Task { claim, report: TaskReport::Exited { exit_code, .. } } =
            events.recv().await.unwrap()
        {
            assert_eq!((open.remove(&claim), exit_code), (true, 0));
        }
    }
    f64::from(TASKS) / begun.elapsed().as_secs_f64()
}

#[tokio::test]
async fn each_task_of_a_burst_exits_once() {
    run_burst().await;
}

mod speed {
    #[tokio::test]
    #[ignore = "a measurement"]
    async fn thousands_of_tasks_finish_per_second() {
        let rate = super::run_burst().await;
        eprintln!("{rate:.0} tasks a second");
        assert!(rate > 5_000.0, "{rate}");
    }
}
