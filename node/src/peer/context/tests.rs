//! Tests the periodic workers, and provides a context without a brain. The runner's record is global, so no two tests
//! use the same name.

use rialto_node_driver::updates::Updates;
use tokio::sync::watch;
use tokio::time::Instant;

use super::*;

/// Longer than the runner's first delays.
const SETTLE: Duration = Duration::from_secs(5);

/// A context, and its queues of inputs and events. Each holds one.
pub fn context() -> (Context, mpsc::Receiver<Input>, mpsc::Receiver<Event>) {
    let (inputs, queued_inputs) = mpsc::channel(1);
    let (events, queued_events) = mpsc::channel(1);
    let cx = Context {
        me: PeerId([1; 32]),
        machine: "a".into(),
        data: PathBuf::new(),
        handle: Handle::new(mpsc::channel(1).0, watch::channel(Updates::default()).1),
        inputs,
        events,
        warnings: Warnings::default(),
        closing: CancellationToken::new(),
    };
    (cx, queued_inputs, queued_events)
}

fn status(name: Name) -> runner::Status {
    runner::statuses().into_iter().find(|(other, _)| *other == name).unwrap().1
}

/// Lets a worker run until it waits, makes it panic there, and lets it restart. It needs a paused clock.
pub async fn restart(name: Name) {
    sleep(SETTLE).await;
    let panics = status(name).panics;
    runner::inject_panic(name);
    sleep(SETTLE).await;
    assert_eq!(status(name).panics, panics + 1);
}

#[tokio::test(start_paused = true)]
async fn a_periodic_worker_keeps_its_pause_after_an_error_and_is_ready_soon_after_a_panic() {
    let (cx, ..) = context();
    let (rounds, mut times) = mpsc::unbounded_channel();
    cx.every(Name::CacheEviction, Duration::from_secs(60), (rounds, Instant::now()), |_, (rounds, began)| {
        rounds.send(began.elapsed().as_secs()).unwrap();
        Box::pin(async { Err("the disk is broken".into()) })
    });
    assert_eq!([times.recv().await, times.recv().await], [Some(60), Some(120)]);
    assert_eq!(status(Name::CacheEviction).failing, 1);

    restart(Name::CacheEviction).await;
    assert_eq!(status(Name::CacheEviction).failing, 0);
    assert_eq!(times.recv().await, Some(120 + SETTLE.as_secs() + 60));
    cx.closing.cancel();
    assert_eq!(times.recv().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_lasting_worker_outlives_the_listeners_and_ends_with_the_brain_without_an_error() {
    let (cx, mut inputs, _) = context();
    cx.lasting().every(Name::Host, Duration::from_secs(1), (), |cx, ()| Box::pin(cx.send(Input::DiskFree(1))));
    cx.closing.cancel();
    sleep(SETTLE).await;
    assert!(inputs.try_recv().is_ok());
    drop(inputs);
    sleep(SETTLE).await;
    assert_eq!(status(Name::Host).running, 0);
    assert!(status(Name::Host).last_error.is_none());
}
