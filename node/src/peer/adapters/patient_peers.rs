//! Requests for images that wait for as long as the other machine shows signs of life.
//!
//! On a slow or busy link, the head of a response queues behind the layers that are already in transit. On a busy
//! machine it waits until the blob is verified. Neither is a reason to give up a source that may be the only one.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use futures::future::BoxFuture;
use rialto_node_api::{CallError, Peers};
use rialto_node_driver::handle::Handle;
use rialto_protocol::base::ids::PeerId;
use tokio::time::sleep;

/// The longest wait for the head of a response. It equals the idle timeout of the body.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which an overdue machine is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Extends the timeout of each request while its machine is alive.
pub struct PatientPeers {
    pub peers: Arc<dyn Peers>,
    pub handle: Handle,
}

impl Peers for PatientPeers {
    fn call_within(
        &self,
        time: Duration,
        peer: PeerId,
        request: Request<Body>,
    ) -> BoxFuture<'_, Result<Response<Body>, CallError>> {
        let is_alive = move || {
            self.handle.view(move |view| {
                let row = view.machine(&peer.hex());
                row.is_some_and(|(_, row)| !matches!(row.state.as_str(), "suspect" | "down" | "left"))
            })
        };
        Box::pin(async move {
            let is_gone = async {
                sleep(self.handle.exchange_time(time)).await;
                while is_alive().await == Some(true) {
                    sleep(CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                response = self.peers.call_within(time.max(HEAD_TIMEOUT), peer, request) => response,
                () = is_gone => Err(CallError::TimedOut),
            }
        })
    }
}
