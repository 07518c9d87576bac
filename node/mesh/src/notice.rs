//! What the mesh reports to the daemon. [`MeshEvent`] is released and cannot grow, so new reports go here.

use std::sync::Arc;

use rialto_data::base::ids::{ClusterId, InvitationId, PeerId};
use rialto_data::ledger::record::Stored;
use rialto_data::wire::PeerMessage;
use tokio::sync::{mpsc, oneshot};

use crate::MeshEvent;

/// A report from the mesh.
#[derive(Debug)]
#[non_exhaustive]
pub enum MeshNotice {
    /// Any event but [`MeshEvent::Hello`].
    Event(MeshEvent),
    /// Like [`MeshEvent::Message`], for a message that is newer than that event.
    Newer { from: PeerId, message: PeerMessage },
    /// [`MeshEvent::Hello`], with the highest protocol version of the joining machine.
    Join {
        from: PeerId,
        cluster: ClusterId,
        invitation: InvitationId,
        secret_hash: [u8; 32],
        protocol: u32,
        /// The feature for which the machine needs the tunnel with every member.
        tunnel_feature: Option<&'static str>,
        reply: oneshot::Sender<Result<Vec<Arc<Stored>>, String>>,
    },
}

impl From<MeshEvent> for MeshNotice {
    fn from(event: MeshEvent) -> Self {
        Self::Event(event)
    }
}

/// The queue that the owner of the mesh reads.
pub(crate) enum Sink {
    Notices(mpsc::Sender<MeshNotice>),
    /// It gets only what a [`MeshEvent`] can express.
    Events(mpsc::Sender<MeshEvent>),
}

impl Sink {
    /// Waits while the queue is full. Sending fails only during shutdown.
    pub(crate) async fn send(&self, notice: MeshNotice) {
        match (self, notice) {
            (Self::Notices(queue), notice) => drop(queue.send(notice).await),
            (Self::Events(queue), MeshNotice::Event(event)) => drop(queue.send(event).await),
            (Self::Events(_), MeshNotice::Newer { .. }) => {}
            (Self::Events(queue), MeshNotice::Join { from, cluster, invitation, secret_hash, reply, .. }) => {
                drop(queue.send(MeshEvent::Hello { from, cluster, invitation, secret_hash, reply }).await);
            }
        }
    }
}
