//! The runner's timing, on tokio's paused clock. The statuses are global, so each test has a name of its own.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

enum Step {
    Ok(Next),
    /// Something changes while the step runs.
    Changing(Next),
    Error,
    Panic,
}

/// Follows a script, and then waits for changes.
#[derive(Clone)]
struct Scripted {
    script: Arc<Mutex<VecDeque<Step>>>,
    /// The time of each step in ms, and the number of earlier steps of the same worker.
    log: Arc<Mutex<Vec<(u128, u32)>>>,
    change: watch::Sender<()>,
    closing: CancellationToken,
    began: Instant,
    steps: u32,
}

impl Scripted {
    fn start(name: Name, script: impl IntoIterator<Item = Step>) -> Self {
        let worker = Self {
            script: Arc::new(Mutex::new(script.into_iter().collect())),
            log: Arc::default(),
            change: watch::Sender::new(()),
            closing: CancellationToken::new(),
            began: Instant::now(),
            steps: 0,
        };
        let template = worker.clone();
        start(name, &worker.closing, move || template.clone());
        worker
    }

    fn times(&self) -> Vec<u128> {
        self.log.lock().unwrap().iter().map(|(time, _)| *time).collect()
    }
}

impl Worker for Scripted {
    fn changes(&self) -> BoxFuture<'static, bool> {
        let mut changes = self.change.subscribe();
        Box::pin(async move { changes.changed().await.is_ok() })
    }

    async fn step(&mut self) -> Result<Next, Failure> {
        self.log.lock().unwrap().push((self.began.elapsed().as_millis(), self.steps));
        self.steps += 1;
        let step = self.script.lock().unwrap().pop_front();
        match step.unwrap_or(Step::Ok(Next::OnChange)) {
            Step::Ok(next) => Ok(next),
            Step::Changing(next) => {
                self.change.send_replace(());
                Ok(next)
            }
            Step::Error => Err("the disk\nis \x1b[1mfull".into()),
            Step::Panic => panic!("a bug in step {}", self.steps),
        }
    }
}

fn status(name: Name) -> Status {
    statuses().into_iter().find(|(other, _)| *other == name).unwrap().1
}

#[tokio::test(start_paused = true)]
async fn a_worker_steps_only_when_it_has_asked_to() {
    let name = Name::ALL[0];
    let script = [
        Step::Changing(Next::OnChange),
        Step::Changing(Next::After(SECOND)),
        Step::Changing(Next::Within(SECOND)),
        Step::Ok(Next::Within(SECOND)),
    ];
    let worker = Scripted::start(name, script);
    sleep(DAY).await;
    assert_eq!(worker.times(), [0, 0, 1_000, 1_000, 2_000]);
    worker.change.send_replace(());
    sleep(SECOND).await;
    assert_eq!(worker.times()[5..], [DAY.as_millis()]);
    worker.closing.cancel();
    sleep(SECOND).await;
    assert_eq!(status(name).running, 0);
}

#[tokio::test(start_paused = true)]
async fn errors_back_off_until_a_success() {
    let name = Name::ALL[1];
    let script = (0..9).map(|_| Step::Error).chain([Step::Ok(Next::After(SECOND)), Step::Error]);
    let worker = Scripted::start(name, script);
    // A healthy worker of the same name does not hide the failure.
    sleep(SECOND).await;
    Scripted::start(name, []);
    sleep(SECOND).await;
    assert_eq!((status(name).running, status(name).failing), (2, 1));
    sleep(DAY).await;
    let delays: Vec<_> = worker.times().windows(2).map(|pair| pair[1] - pair[0]).collect();
    assert_eq!(delays, [250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000, 1_000, 250]);
    let status = status(name);
    assert_eq!((status.panics, status.failing), (0, 0));
    assert_eq!(status.last_error.unwrap().message, "the disk is  [1mfull");
}

#[tokio::test(start_paused = true)]
async fn a_panic_builds_a_new_worker_and_backs_off_until_one_is_stable() {
    let name = Name::ALL[2];
    let pause = |seconds| Step::Ok(Next::After(SECOND * seconds));
    let worker = Scripted::start(name, [Step::Panic, pause(1), Step::Panic, pause(60), Step::Panic]);
    sleep(DAY).await;
    assert_eq!(*worker.log.lock().unwrap(), [(0, 0), (250, 0), (1_250, 1), (1_750, 0), (61_750, 1), (62_000, 0)]);
    let status = status(name);
    assert_eq!((status.panics, status.failing), (3, 0));
    assert_eq!(status.last_panic.unwrap().message, "a bug in step 2");
}

#[tokio::test(start_paused = true)]
async fn a_server_keeps_its_queue_through_its_own_panic_and_that_of_a_job() {
    let name = Name::ALL[3];
    let (sender, queue) = mpsc::channel(8);
    let (results, mut received) = mpsc::channel::<u32>(8);
    let server = supervise(name, &CancellationToken::new(), (queue, results), |(queue, results)| {
        Box::pin(async {
            loop {
                succeeded();
                let divisor: u32 = queue.recv().await.ok_or(Failure::Closed)?;
                results.send(joined(tokio::spawn(async move { 12 / divisor }).await)?).await?;
            }
        })
    });
    sleep(SECOND).await;
    inject_panic(name);
    sleep(SECOND).await;
    assert_eq!(status(name).panics, 1);
    for divisor in [2, 0, 3] {
        sender.send(divisor).await.unwrap();
    }
    assert_eq!([received.recv().await, received.recv().await], [Some(6), Some(4)]);
    drop(sender);
    server.await.unwrap();
    assert_eq!((status(name).panics, status(name).running), (2, 0));
    assert!(status(name).last_error.is_none());
}
