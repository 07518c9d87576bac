//! Creates invitations for the API.

use std::sync::Arc;

use rialto_node_api as api;
use rialto_node_base::identity::random;
use rialto_node_base::invitation::{Invitation, Secret, with_task_range};
use rialto_protocol::base::ids::{ClusterId, InvitationId, PeerId};
use rialto_protocol::model::Range;

use crate::peer::services::host_monitor::Describe;

/// Creates invitations with this peer as the inviter.
pub struct Inviter {
    pub cluster: ClusterId,
    pub me: PeerId,
    pub describe: Arc<Describe>,
    pub task_range: Range,
}

impl api::Inviter for Inviter {
    fn draw(&self) -> api::Invitation {
        let random_bytes = "the kernel's random source worked at startup";
        let id = InvitationId(random().expect(random_bytes));
        let secret = Secret(random().expect(random_bytes));
        let secret_hash = secret.hash();
        let addresses = self.describe.now().addresses;
        let invitation = Invitation { cluster: self.cluster, inviter: self.me, invitation: id, secret, addresses };
        api::Invitation { id, secret_hash, token: with_task_range(invitation.encode(), self.task_range) }
    }
}
