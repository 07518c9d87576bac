//! Implements the driver's network port with the mesh, and dispatches the mesh's events.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Router;
use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_node_api as api;
use rialto_node_base::background;
use rialto_node_block::Copies;
use rialto_node_driver::handle::Handle;
use rialto_node_driver::ports::NetworkPort;
use rialto_node_mesh::{Mesh, MeshEvent, MeshNotice, Packet};
use rialto_node_runner::{Failure, Name, OrClosed, succeeded, supervise};
use rialto_protocol::base::ids::{MoveId, PeerId, VolumeId};
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::ledger::record::Frame;
use rialto_protocol::model::copies::CopyOrder;
use rialto_protocol::model::place::Proof;
use rialto_protocol::model::volume_move::Transfer;
use rialto_protocol::wire::{Message, PeerMessage};
use rialto_protocol::{Event, Input};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::peer::context::Context;
use crate::peer::services::locks::Locks;
use crate::peer::services::place;
use crate::peer::services::volume_moves::Transfers;

/// Opens streams to other peers' APIs.
pub struct Opener(pub Mesh, pub Handle);

impl api::Open for Opener {
    fn open(&self, peer: PeerId) -> BoxFuture<'_, io::Result<Box<dyn api::Duplex>>> {
        Box::pin(async move {
            let stream = self.0.open(peer, &[]).await.map_err(io::Error::other)?;
            Ok(Box::new(stream) as Box<dyn api::Duplex>)
        })
    }

    fn exchange_time(&self, least: Duration) -> Duration {
        self.1.exchange_time(least)
    }
}

/// The driver's network port.
pub struct Net {
    mesh: Mesh,
    transfers: Transfers,
    copies: Option<Copies>,
    plain: LastFrame,
    packed: LastFrame,
    /// The runtime of the mesh. The driver calls this port from a thread of its own.
    runtime: tokio::runtime::Handle,
}

impl Net {
    pub fn new(mesh: Mesh, transfers: Transfers, copies: Option<Copies>) -> Self {
        let runtime = tokio::runtime::Handle::current();
        Self { mesh, transfers, copies, plain: LastFrame::default(), packed: LastFrame::default(), runtime }
    }
}

/// The last frame and its encoding. A frame goes to several links in a row and is encoded only once.
#[derive(Default)]
struct LastFrame(Mutex<Option<(Arc<Frame>, Packet)>>);

impl LastFrame {
    fn packet(&self, frame: Arc<Frame>, encode: fn(&Arc<Frame>) -> Packet) -> Packet {
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match &*last {
            Some((known, packet)) if Arc::ptr_eq(known, &frame) => packet.clone(),
            _ => {
                let packet = encode(&frame);
                *last = Some((frame, packet.clone()));
                packet
            }
        }
    }
}

impl NetworkPort for Net {
    fn send(&self, to: PeerId, message: PeerMessage) {
        let packet = match message {
            PeerMessage::Message(Message::Frame(frame)) => {
                self.plain.packet(frame, |frame| Packet::of(&Message::Frame(frame.clone())))
            }
            PeerMessage::Message(sightings @ Message::Sightings(_)) => {
                return self.mesh.respond(to, Packet::of(&sightings));
            }
            PeerMessage::Message(other) => Packet::of(&other),
            newer => Packet::newer(&newer),
        };
        // The mesh counts dropped messages, and anti-entropy repairs the loss.
        self.mesh.send(to, packet);
    }

    fn send_packed(&self, to: PeerId, frame: Arc<Frame>) {
        self.mesh.send(to, self.packed.packet(frame, Packet::packed));
    }

    fn links(&self, peers: Vec<(PeerId, Vec<String>)>) {
        self.mesh.set_links(peers);
    }

    fn members(&self, peers: Vec<(PeerId, Vec<String>)>) {
        self.mesh.set_members(peers);
    }

    fn lock_traffic(&self, allowed: bool) {
        self.mesh.allow_locks(allowed);
    }

    fn transfer(&self, id: MoveId, transfer: Transfer) {
        self.transfers.start(id, transfer);
    }

    fn is_unacknowledged(&self, peer: PeerId) -> bool {
        self.mesh.is_unacknowledged(&peer)
    }

    fn prove(&self, peer: PeerId, address: SocketAddr, is_older: bool) -> Option<oneshot::Receiver<Proof>> {
        let (mesh, (result, receiver)) = (self.mesh.clone(), oneshot::channel());
        self.runtime.spawn(async move { result.send(place::prove(&mesh, peer, address, is_older).await) });
        Some(receiver)
    }

    fn order_copy(&self, volume: VolumeId, order: CopyOrder) {
        if let Some(copies) = &self.copies {
            copies.order(volume, order);
        }
    }
}

/// The mesh's events and their recipients.
pub struct Dispatch {
    pub mesh_events: mpsc::Receiver<MeshNotice>,
    pub brain: mpsc::Sender<Input>,
    pub router: Router,
    pub locks: Option<Locks>,
}

/// Dispatches mesh events to the brain, the API and the lock group until the mesh stops.
pub fn start(cx: &Context, mesh: &Mesh, dispatch: Dispatch) {
    mesh.serve_forwarding(super::sites::ForwardedJoins(cx.handle.clone()));
    let reader = cx.handle.clone();
    mesh.serve_inquiries(Arc::new(move |id| {
        let handle = reader.clone();
        async move { handle.view(move |view| view.invitation_route(&id)).await.flatten() }.boxed()
    }));
    // The worker outlives `closing`, but the API's streams do not.
    supervise(Name::MeshEvents, &CancellationToken::new(), (cx.clone(), dispatch), |(cx, dispatch)| {
        Box::pin(carry(cx, dispatch))
    });
}

async fn carry(Context { handle, closing, .. }: &Context, dispatch: &mut Dispatch) -> Result<(), Failure> {
    let Dispatch { mesh_events, brain, router, locks } = dispatch;
    loop {
        succeeded();
        let room = brain.reserve().await.or_closed()?;
        let input = match mesh_events.recv().await.or_closed()? {
            MeshNotice::Event(MeshEvent::Link { peer, up }) => Event::Link { peer, up }.into(),
            MeshNotice::Event(MeshEvent::Message { from, message }) => {
                Event::Received { from, message, verified: false }.into()
            }
            // Such messages carry no signatures.
            MeshNotice::Newer { from, message } => Input::Peer { from, message, verified: true },
            MeshNotice::Event(MeshEvent::ApiStream { from, stream }) => {
                let (handle, router, closing) = (handle.clone(), router.clone(), closing.clone());
                background::spawn(async move {
                    if is_member(&handle, from).await {
                        tokio::select! {
                            () = api::serve_stream(router, stream, from, closing) => {}
                            () = api::Identity::Peer(from).departure(&handle) => {}
                        }
                    }
                });
                continue;
            }
            MeshNotice::Event(MeshEvent::LocksStream { from, stream }) => {
                let handle = handle.clone();
                if let Some(locks) = locks.clone() {
                    background::spawn(async move {
                        if is_member(&handle, from).await {
                            locks.stream(from, stream).await;
                        }
                    });
                }
                continue;
            }
            MeshNotice::Join { from, cluster, invitation, secret_hash, protocol, tunnel_feature, reply } => {
                let request = Request::Admit { key: from, cluster, invitation, secret_hash };
                let handle = handle.clone();
                background::spawn(async move {
                    // The request has timed out in the queue, and must not use up the invitation.
                    if reply.is_closed() {
                        return;
                    }
                    let refusal = handle.view(move |view| {
                        // This refusal names machines, so it needs an open invitation.
                        let feature = tunnel_feature.filter(|_| view.invitation_route(&invitation).is_some());
                        view.protocol_refusal(protocol).or_else(|| view.tunnel_refusal(feature?))
                    });
                    if let Some(refusal) = refusal.await.flatten() {
                        let _ = reply.send(Err(refusal));
                        return;
                    }
                    let answer = match handle.request(request).await {
                        Ok(Reply::Admitted { chain }) => Ok(chain),
                        Ok(_) => Err("unexpected internal reply to the admission request".to_owned()),
                        Err(error) => Err(error.to_string()),
                    };
                    // A joining machine that has disconnected will retry.
                    let _ = reply.send(answer);
                });
                continue;
            }
            // The mesh has already counted and logged a malformed message.
            _ => continue,
        };
        room.send(input);
    }
}

/// A removed peer may still connect to learn of its removal, but it gets no other service.
async fn is_member(handle: &Handle, peer: PeerId) -> bool {
    handle.view(move |view| view.has_departed(&peer)).await == Some(false)
}
