//! Who is let in: invitations that this peer gives, and the newcomers that show them.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::codec::{decode, encode};
use crate::base::ids::{ClusterId, InvitationId, PeerId};
use crate::brain::Brain;
use crate::brain::writer::Urgency;
use crate::effect::{Effect, Refusal, Reply};
use crate::ledger::index::Admission;
use crate::ledger::record::{Kind, RecordKey, Stored};
use crate::ledger::store_op::Local;

/// The most invitations that are kept.
const INVITATIONS_MAX: usize = 1_000;

/// An invitation that this peer gave.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Invitation {
    secret_hash: [u8; 32],
    uses: u32,
    /// Wall clock, ms.
    expires: u64,
}

/// Who may come, and who is on the way in.
#[derive(Debug, Default)]
pub(super) struct Admitting {
    invitations: BTreeMap<InvitationId, Invitation>,
    /// Admissions that wait to be durable: the request and the newcomer.
    waiting: Vec<(u64, PeerId)>,
}

impl Brain {
    pub(super) fn invite(
        &mut self,
        request: u64,
        id: InvitationId,
        secret_hash: [u8; 32],
        uses: u32,
        ttl_ms: u64,
    ) -> Result<(), Refusal> {
        if uses == 0 || ttl_ms == 0 {
            return Err(Refusal::Invalid("an invitation needs at least one use and some time".into()));
        }
        let now = self.now.wall;
        let stale: Vec<InvitationId> = self
            .requests
            .admitting
            .invitations
            .iter()
            .filter(|(_, held)| held.expires <= now)
            .map(|(id, _)| *id)
            .collect();
        for id in stale {
            self.requests.admitting.invitations.remove(&id);
            self.write_invitation(&id, None);
        }
        if self.requests.admitting.invitations.len() >= INVITATIONS_MAX {
            return Err(Refusal::Denied(format!("{INVITATIONS_MAX} invitations are open; let some expire")));
        }
        let invitation = Invitation { secret_hash, uses, expires: now.saturating_add(ttl_ms) };
        self.write_invitation(&id, Some(&invitation));
        self.requests.admitting.invitations.insert(id, invitation);
        self.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    fn write_invitation(&mut self, id: &InvitationId, invitation: Option<&Invitation>) {
        let local = Local { key: format!("invitation/{id}"), value: invitation.map(encode) };
        self.writer.write_local(self.now, local, Urgency::Now);
    }

    pub(in crate::brain) fn restore_invitations(&mut self, local: &BTreeMap<String, Vec<u8>>) {
        for (key, value) in local {
            let id = key.strip_prefix("invitation/").and_then(InvitationId::from_hex);
            if let (Some(id), Ok(invitation)) = (id, decode::<Invitation>(value)) {
                self.requests.admitting.invitations.insert(id, invitation);
            }
        }
    }

    pub(super) fn admit(
        &mut self,
        request: u64,
        key: PeerId,
        cluster: ClusterId,
        id: InvitationId,
        secret_hash: [u8; 32],
    ) -> Result<(), Refusal> {
        let denied = |reason: &str| Err(Refusal::Denied(reason.into()));
        if cluster != self.config.cluster {
            return denied("the invitation is for another cluster");
        }
        if self.ledger.is_admitted(&key) {
            // It asks again: the first answer was lost.
            self.requests.admitting.waiting.push((request, key));
            self.answer_admitted();
            return Ok(());
        }
        let now = self.now.wall;
        let Some(invitation) = self.requests.admitting.invitations.get_mut(&id) else {
            return denied("the invitation is unknown here: it was used up, has expired, or another peer gave it");
        };
        if invitation.secret_hash != secret_hash {
            return denied("the invitation's secret is wrong");
        }
        if invitation.expires <= now {
            return denied("the invitation has expired; ask for a new one with `rialto invite`");
        }
        invitation.uses -= 1;
        let left = (invitation.uses > 0).then(|| invitation.clone());
        if left.is_none() {
            self.requests.admitting.invitations.remove(&id);
        }
        self.write_invitation(&id, left.as_ref());
        let admission = Admission { peer: key, cluster, invitation: Some(id), nonce: None, at: now };
        let value = encode(&admission);
        self.write_and_read(Kind::ADMISSION, &key.hex(), Some(value), Urgency::Now);
        self.requests.admitting.waiting.push((request, key));
        self.note("admitted", key.to_string(), format!("peer {key} was admitted"));
        Ok(())
    }

    /// Newcomers whose admissions are durable here are told so.
    pub(super) fn answer_admitted(&mut self) {
        for (request, peer) in std::mem::take(&mut self.requests.admitting.waiting) {
            match self.chain_of(&peer) {
                Some(chain) => self.out.push(Effect::Reply { request, reply: Ok(Reply::Admitted { chain }) }),
                None => self.requests.admitting.waiting.push((request, peer)),
            }
        }
    }

    /// The admissions from the founder's own to a peer's; `None` until all are durable here.
    pub(in crate::brain) fn chain_of(&self, peer: &PeerId) -> Option<Vec<Arc<Stored>>> {
        let mut chain = Vec::new();
        let mut peer = *peer;
        for _ in 0..=self.readings.admissions.len() {
            let (by, _) = self.readings.admissions.get(&peer)?;
            let key = RecordKey { kind: Kind::ADMISSION, id: peer.hex().into() };
            chain.push(self.ledger.get(by, &key)?.clone());
            if *by == peer {
                chain.reverse();
                return Some(chain);
            }
            peer = *by;
        }
        None
    }
}
