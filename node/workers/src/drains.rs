//! Records the result of this machine's drain. Without an open drain, it only waits for a change of the cluster.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rialto_node_runner::{Failure, Name, Next, Worker};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::steward::drain::{DrainChange, Ending};
use rialto_protocol::view::OpenDrain;
use tokio::time::Instant;

use crate::Context;

/// The interval at which an open drain is judged. Tasks become stable without any event.
const POLL: Duration = Duration::from_millis(500);
/// How long an obstacle must last before the drain has failed. This peer's view may lag behind the cluster.
const OBSTACLE_TIME: Duration = Duration::from_secs(2);

struct Recorder {
    context: Arc<Context>,
    /// The drain that has met an obstacle, and since when.
    obstructed: Option<(String, Instant)>,
}

pub(crate) fn start(context: &Arc<Context>) {
    let shared = context.clone();
    let build = move || Recorder { context: shared.clone(), obstructed: None };
    rialto_node_runner::start(Name::Drains, &context.closing, build);
}

impl Worker for Recorder {
    fn changes(&self) -> BoxFuture<'static, bool> {
        Box::pin(self.context.handle.cluster_change())
    }

    async fn step(&mut self) -> Result<Next, Failure> {
        let obstructed = self.obstructed.take();
        let Some(OpenDrain { id, verdict }) = self.context.watch(|view| view.open_drain()).await? else {
            return Ok(Next::OnChange);
        };
        let Some(end) = verdict else { return Ok(Next::After(POLL)) };

        if end.ending == Ending::Failed && end.blame.is_none() {
            let since = obstructed.filter(|(drain, _)| *drain == id).map_or_else(Instant::now, |(_, since)| since);
            if since.elapsed() < OBSTACLE_TIME {
                self.obstructed = Some((id, since));
                return Ok(Next::After(POLL));
            }
        }

        let recorded = self.context.handle.submit(ClientRequest::Drain(DrainChange::End { id, end })).await;
        recorded.map_err(|error| Failure::Error(format!("cannot record the result of the drain: {error}")))?;
        Ok(Next::OnChange)
    }
}
