//! The span around a worker's log lines. The test sets the logger of its process, so it shares that with no other test.

use std::sync::Arc;

use rialto_node_runner::{Name, supervise, supervise_thread};
use tokio_util::sync::CancellationToken;

#[tokio::test]
async fn a_line_of_a_worker_names_the_worker_and_not_what_has_started_it() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let log = tracing_subscriber::fmt().with_ansi(false).with_target(false).without_time();
    log.with_writer(Arc::new(file.reopen().unwrap())).init();

    let closing = CancellationToken::new();
    let task = tracing::info_span!("request").in_scope(|| {
        supervise(Name::Routes, &closing, (), |_| {
            Box::pin(async {
                tracing::info!("in a task");
                Ok(())
            })
        })
    });
    task.await.unwrap();

    let thread = supervise_thread(Name::Usage, || {
        tracing::info!("on a thread");
        Ok(())
    });
    thread.unwrap().join().unwrap();

    let text = std::fs::read_to_string(file.path()).unwrap();
    let lines: Vec<&str> = text.lines().map(str::trim).collect();
    assert_eq!(lines, ["INFO worker{name=routes}: in a task", "INFO worker{name=usage}: on a thread"]);
}
