//! Admission: the invitations that this peer issues, and the joining machines that present them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Cluster;
use crate::base::codec::{decode, encode};
use crate::base::ids::{ClusterId, InvitationId, PeerId};
use crate::brain::Brain;
use crate::brain::context::{Context, Urgency};
use crate::brain::state::State;
use crate::effect::{Effect, Reply, RequestError};
use crate::ledger::index::Admission;
use crate::ledger::record::Kind;
use crate::ledger::store_op::Local;

/// Maximum number of open invitations.
const INVITATIONS_MAX: usize = 1_000;

/// An invitation that this peer issued.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Invitation {
    secret_hash: [u8; 32],
    uses: u32,
    /// Wall-clock time, in ms.
    expires: u64,
}

/// Open invitations and admissions in progress.
#[derive(Debug, Default)]
pub(super) struct Admissions {
    invitations: BTreeMap<InvitationId, Invitation>,
    /// Admissions that are not durable yet, as request id and joining peer.
    waiting: Vec<(u64, PeerId)>,
}

impl Cluster {
    pub(in crate::brain) fn restore_invitations(&mut self, local: &BTreeMap<String, Vec<u8>>) {
        for (key, value) in local {
            let id = key.strip_prefix("invitation/").and_then(InvitationId::from_hex);
            if let (Some(id), Ok(invitation)) = (id, decode::<Invitation>(value)) {
                self.admissions.invitations.insert(id, invitation);
            }
        }
    }

    /// Replies to the joining peers whose admission chain is durable here.
    pub(in crate::brain) fn reply_to_admitted(&mut self, cx: &mut Context, state: &State) {
        for (request, peer) in std::mem::take(&mut self.admissions.waiting) {
            match state.chain_of(&peer) {
                Some(chain) => cx.emit(Effect::Reply { request, reply: Ok(Reply::Admitted { chain }) }),
                None => self.admissions.waiting.push((request, peer)),
            }
        }
    }
}

impl Brain {
    pub(in crate::brain) fn invite(
        &mut self,
        request: u64,
        id: InvitationId,
        secret_hash: [u8; 32],
        uses: u32,
        ttl_ms: u64,
    ) -> Result<(), RequestError> {
        if uses == 0 || ttl_ms == 0 {
            return Err(RequestError::Invalid(
                "an invitation must allow at least one use and have a lifetime greater than zero".into(),
            ));
        }
        let now = self.cx.now().wall;
        let stale: Vec<InvitationId> = self
            .cluster
            .admissions
            .invitations
            .iter()
            .filter(|(_, held)| held.expires <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in stale {
            self.cluster.admissions.invitations.remove(&id);
            self.write_invitation(&id, None);
        }
        if self.cluster.admissions.invitations.len() >= INVITATIONS_MAX {
            return Err(RequestError::Denied(format!(
                "the limit of {INVITATIONS_MAX} open invitations is reached; wait until some expire"
            )));
        }
        let invitation = Invitation { secret_hash, uses, expires: now.saturating_add(ttl_ms) };
        self.write_invitation(&id, Some(&invitation));
        self.cluster.admissions.invitations.insert(id, invitation);
        self.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    fn write_invitation(&mut self, id: &InvitationId, invitation: Option<&Invitation>) {
        let local = Local { key: format!("invitation/{id}"), value: invitation.map(encode) };
        self.cx.write_local(local, Urgency::Now);
    }

    pub(in crate::brain) fn admit(
        &mut self,
        request: u64,
        key: PeerId,
        cluster: ClusterId,
        id: InvitationId,
        secret_hash: [u8; 32],
    ) -> Result<(), RequestError> {
        let denied = |reason: &str| Err(RequestError::Denied(reason.into()));
        if cluster != self.cx.config().cluster {
            return denied("the invitation is for another cluster");
        }
        if self.state.ledger().is_admitted(&key) {
            // The joining peer is retrying because the first reply was lost.
            self.cluster.admissions.waiting.push((request, key));
            self.cluster.reply_to_admitted(&mut self.cx, &self.state);
            return Ok(());
        }
        let now = self.cx.now().wall;
        let Some(invitation) = self.cluster.admissions.invitations.get_mut(&id) else {
            return denied(
                "unknown invitation: it was used up, has expired, or was issued by another peer; create a new one \
                 with `rialto invite`",
            );
        };
        if invitation.secret_hash != secret_hash {
            return denied("the invitation's secret is wrong; check that the invitation was copied in full");
        }
        if invitation.expires <= now {
            return denied("the invitation has expired; create a new one with `rialto invite`");
        }
        invitation.uses -= 1;
        let left = (invitation.uses > 0).then(|| invitation.clone());
        if left.is_none() {
            self.cluster.admissions.invitations.remove(&id);
        }
        self.write_invitation(&id, left.as_ref());
        let admission = Admission { peer: key, cluster, invitation: Some(id), nonce: None, at: now };
        let value = encode(&admission);
        self.write_and_read(Kind::ADMISSION, &key.hex(), Some(value), Urgency::Now);
        self.cluster.admissions.waiting.push((request, key));
        self.note("admitted", key.to_string(), format!("peer {key} was admitted"));
        Ok(())
    }
}
