//! Gives the mesh and the copies of volumes what they need from the ledger in a cluster over several sites.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_node_block::Copies;
use rialto_node_driver::handle::Handle;
use rialto_node_mesh::{Forwarding, Mesh};
use rialto_node_runner::{Failure, Name, OrClosed, succeeded};
use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::ledger::record::Stored;

use crate::peer::context::Context;

/// Minimum interval between two readings of all members.
const READ_INTERVAL: Duration = Duration::from_millis(100);

/// Keeps the gateway addresses up to date until the brain stops.
pub fn follow_gateways(cx: &Context, mesh: Mesh, copies: Option<Copies>) {
    cx.lasting().supervise(Name::Gateways, (mesh, copies, HashMap::new()), |cx, (mesh, copies, known)| {
        Box::pin(follow(cx, mesh, copies.as_ref(), known))
    });
}

async fn follow(
    cx: &Context,
    mesh: &Mesh,
    copies: Option<&Copies>,
    known: &mut HashMap<PeerId, Option<SocketAddr>>,
) -> Result<(), Failure> {
    loop {
        let changed = cx.handle.cluster_change();
        let gateways = cx.watch(|view| view.gateways()).await?;
        // A pair is undecided for a moment whenever one of its machines starts.
        let kept = gateways.undecided.iter().filter_map(|peer| Some((*peer, *known.get(peer)?)));
        *known = kept.chain(gateways.remote).collect();
        let own = gateways.own.filter(|_| !known.is_empty());
        mesh.set_remote(known.clone(), own);
        if let Some(copies) = copies {
            copies.set_gateway(own);
        }
        succeeded();
        changed.await.or_closed()?;
        tokio::time::sleep(READ_INTERVAL).await;
    }
}

/// Lets this peer take part in joins through a relay.
pub struct ForwardedJoins(pub Handle);

impl Forwarding for ForwardedJoins {
    fn may_forward(&self, invitation: InvitationId, inviter: PeerId) -> BoxFuture<'_, bool> {
        let allowed = self.0.view(move |view| view.forwards_join(&invitation, &inviter));
        allowed.map(|allowed| allowed == Some(true)).boxed()
    }

    fn relay_chain(&self, relay: PeerId) -> BoxFuture<'_, Result<Vec<Arc<Stored>>, String>> {
        let chain = self.0.view(move |view| view.admission_chain(&relay));
        chain.map(|chain| chain.flatten().ok_or_else(|| "the relay is not a member".into())).boxed()
    }
}
