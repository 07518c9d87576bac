//! Admission: the invitations that this peer issues, and the joining machines that present invitations.
//!
//! Only its inviter honours a counted invitation, so a partition cannot spend one use twice. The count on the inviter's
//! disk is authoritative, and the ledger has a copy for listings. A reusable invitation exists only in the ledger.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Cluster;
use super::revocation::{collect_revocations, undo_void_admissions};
use super::tokens::collect_tokens;
use crate::action::Action;
use crate::base::codec::{decode, encode};
use crate::base::ids::{ClusterId, InvitationId, PeerId};
use crate::brain::context::{Context, Urgency};
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::ledger::index::invitations::{InvitationRecord, InvitedAdmission, Terms};
use crate::ledger::record::Kind;
use crate::ledger::store_op::Local;
use crate::wire::PROTOCOL_SAFETY;

/// Maximum number of open invitations of one inviter.
const INVITATIONS_MAX: usize = 1_000;
/// Interval between collections of closed invitations, in ms.
const COLLECT_MS: u64 = 5_000;
/// The time that a peer gets after its start to fetch the admissions that it missed, in ms.
const CATCH_UP_MS: u64 = 2_000;

const WRONG_SECRET: &str = "the invitation's secret is wrong; check that the invitation was copied in full";
const EXPIRED: &str = "the invitation has expired; create a new one with `rialto invite create`";
const REVOKED: &str = "the invitation was revoked, by a user or by the removal of a machine that joined with it; \
                       create a new one with `rialto invite create`";
const UNKNOWN: &str = "unknown invitation: it was used up, has expired, or was issued by another peer; create a new \
                       one with `rialto invite create`";

/// A counted invitation that this peer issued.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Invitation {
    secret_hash: [u8; 32],
    uses: u32,
    /// Wall-clock time, in ms.
    expires: u64,
}

impl Invitation {
    fn record(&self) -> InvitationRecord {
        InvitationRecord { expires: self.expires, terms: Terms::Counted { uses_left: self.uses } }
    }
}

/// Open invitations and admissions in progress.
#[derive(Debug, Default)]
pub(super) struct Admissions {
    invitations: BTreeMap<InvitationId, Invitation>,
    /// Admissions that are not durable yet, as request id and joining peer.
    waiting: Vec<(u64, PeerId)>,
    /// The monotonic time of the next collection, in ms.
    collect_ms: u64,
    /// The monotonic time at which this peer started, in ms.
    started_ms: u64,
}

fn denied<T>(reason: &str) -> Result<T, RequestError> {
    Err(RequestError::Denied(reason.into()))
}

impl Cluster {
    pub(in crate::brain) fn restore_invitations(&mut self, cx: &Context, local: &BTreeMap<String, Vec<u8>>) {
        self.admissions.started_ms = cx.now().ms;
        for (key, value) in local {
            let id = key.strip_prefix("invitation/").and_then(InvitationId::from_hex);
            if let (Some(id), Ok(invitation)) = (id, decode::<Invitation>(value)) {
                self.admissions.invitations.insert(id, invitation);
            }
        }
    }

    /// Replies to the joining peers whose admission chain is durable here.
    pub(in crate::brain) fn reply_to_admitted(&mut self, Env { cx, state, dirty, .. }: &mut Env) {
        for (request, peer) in std::mem::take(&mut self.admissions.waiting) {
            match state.chain_of(&peer) {
                Some(chain) => {
                    // A revocation may have arrived while the admission was being written.
                    dirty.mark_admissions();
                    cx.emit(Action::Reply { request, reply: Ok(Reply::Admitted { chain }) });
                }
                None => self.admissions.waiting.push((request, peer)),
            }
        }
    }

    /// Undoes void admissions and collects closed invitations. It runs first in a tick, so that no other component
    /// treats a wrongly admitted machine as a member.
    pub(in crate::brain) fn admissions_tick(&mut self, env: &mut Env) {
        if env.dirty.take_admissions() {
            undo_void_admissions(env);
            // The check has covered its own changes.
            env.dirty.take_admissions();
        }
        if self.admissions.collect_ms <= env.cx.now().ms {
            self.admissions.collect_ms = env.cx.now().ms + COLLECT_MS;
            self.collect_invitations(env);
            collect_revocations(env);
            collect_tokens(env);
        }
        self.restore_token_revocations(env);
    }

    /// How much longer a peer that has just started may lack admissions that the other members know, in ms.
    pub(crate) fn catch_up_ms(&self, env: &Env, now_ms: u64) -> u64 {
        let until_ms = self.admissions.started_ms + env.wait_for_all_ms(CATCH_UP_MS, 16);
        if env.has_other_members() { until_ms.saturating_sub(now_ms) } else { 0 }
    }

    /// Deletes this peer's closed invitations, and publishes the open ones that release 0a461c7 kept only on disk.
    fn collect_invitations(&mut self, env: &mut Env) {
        let (me, index) = (env.cx.me(), env.state.index().invitations.clone());
        if self.admissions.invitations.is_empty() && index.issued.of(me).next().is_none() {
            return;
        }
        let (now, of_removed) = (env.cx.now().wall, env.state.invitations_of_removed());
        for (id, held) in self.admissions.invitations.clone() {
            if held.expires <= now || index.revocations.contains(&id) || of_removed.contains(&id) {
                self.write_counted(env, id, None);
            } else if !index.issued.get(&id).any(|(owner, record)| *owner == me && *record == held.record()) {
                self.write_counted(env, id, Some(held));
            }
        }
        let majority = env.majority_now().wall;
        let is_closed = |(id, record): &(InvitationId, &InvitationRecord)| match record.is_reusable() {
            true => record.expires <= majority || index.revocations.contains(id),
            false => !self.admissions.invitations.contains_key(id),
        };
        let own = env.state.index().invitations.issued.of(me);
        for id in own.filter(is_closed).map(|(id, _)| id).collect::<Vec<_>>() {
            env.write_and_apply(Kind::INVITATION, &id.hex(), None, Urgency::Ordinary);
        }
    }

    /// Creates an invitation for `uses` machines, or a reusable one if `uses` is `None`.
    pub(in crate::brain) fn invite(
        &mut self,
        env: &mut Env,
        request: u64,
        id: InvitationId,
        secret_hash: [u8; 32],
        uses: Option<u32>,
        ttl_ms: u64,
    ) -> Result<(), RequestError> {
        if uses == Some(0) || ttl_ms == 0 {
            return Err(RequestError::Invalid(
                "an invitation must allow at least one use and have a lifetime greater than zero".into(),
            ));
        }
        require_membership(env)?;
        let is_full = |env: &Env| env.state.index().invitations.issued.of(env.cx.me()).count() >= INVITATIONS_MAX;
        if is_full(env) {
            self.collect_invitations(env);
        }
        if is_full(env) {
            return denied(&format!(
                "the limit of {INVITATIONS_MAX} open invitations is reached; revoke some with `rialto invite rm`"
            ));
        }
        if let Some(uses) = uses {
            let expires = env.cx.now().wall.saturating_add(ttl_ms);
            self.write_counted(env, id, Some(Invitation { secret_hash, uses, expires }));
        } else {
            env.require_protocol(PROTOCOL_SAFETY, "a reusable invitation")?;
            // Every member checks the expiry, so it follows the majority's clock.
            let expires = env.majority_now().wall.saturating_add(ttl_ms);
            let record = InvitationRecord { expires, terms: Terms::Reusable { secret_hash } };
            env.write_and_apply(Kind::INVITATION, &id.hex(), Some(encode(&record)), Urgency::Now);
        }
        env.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    /// Stores a counted invitation and its copy in the ledger, or deletes both.
    fn write_counted(&mut self, env: &mut Env, id: InvitationId, invitation: Option<Invitation>) {
        let local = Local { key: format!("invitation/{id}"), value: invitation.as_ref().map(encode) };
        env.cx.write_local(local, Urgency::Now);
        let record = invitation.as_ref().map(|invitation| encode(&invitation.record()));
        env.write_and_apply(Kind::INVITATION, &id.hex(), record, Urgency::Now);
        match invitation {
            Some(invitation) => self.admissions.invitations.insert(id, invitation),
            None => self.admissions.invitations.remove(&id),
        };
    }

    pub(in crate::brain) fn admit(
        &mut self,
        env: &mut Env,
        request: u64,
        key: PeerId,
        cluster: ClusterId,
        id: InvitationId,
        secret_hash: [u8; 32],
    ) -> Result<(), RequestError> {
        if cluster != env.cx.config().cluster {
            return denied("the invitation is for another cluster");
        }
        require_membership(env)?;
        if env.state.index().departed.contains_key(&key) {
            return denied(
                "this machine was removed from the cluster; move its data directory away and join with a new token",
            );
        }
        if env.state.ledger().is_admitted(&key) {
            // The joining peer is retrying because the first reply was lost.
            self.admissions.waiting.push((request, key));
            self.reply_to_admitted(env);
            return Ok(());
        }
        let reusable = self.redeem(env, id, secret_hash)?;
        let admission = InvitedAdmission { peer: key, cluster, invitation: Some(id), at: env.cx.now().wall, reusable };
        env.write_and_apply(Kind::ADMISSION, &key.hex(), Some(encode(&admission)), Urgency::Now);
        self.admissions.waiting.push((request, key));
        env.cx.note_here("admitted", key.to_string(), format!("peer {key} was admitted"));
        Ok(())
    }

    /// Checks an invitation, and spends one use of a counted one. For a reusable one, returns the owner and the
    /// sequence number of its record.
    fn redeem(
        &mut self,
        env: &mut Env,
        id: InvitationId,
        presented: [u8; 32],
    ) -> Result<Option<(PeerId, u64)>, RequestError> {
        let index = &env.state.index().invitations;
        if index.revocations.contains(&id) {
            return denied(REVOKED);
        }
        if let Some(held) = self.admissions.invitations.get(&id).cloned() {
            check(presented == held.secret_hash, held.expires, env.cx.now().wall)?;
            if env.state.invitations_of_removed().contains(&id) {
                return denied(REVOKED);
            }
            self.write_counted(env, id, (held.uses > 1).then(|| Invitation { uses: held.uses - 1, ..held }));
            return Ok(None);
        }
        let Some((inviter, InvitationRecord { expires, terms: Terms::Reusable { secret_hash } })) =
            index.issued.get(&id).next()
        else {
            return denied(UNKNOWN);
        };
        check(presented == *secret_hash, *expires, env.majority_now().wall)?;
        match env.state.invitation_seq(inviter, &id) {
            Some(seq) if !index.is_void(inviter, seq) => Ok(Some((*inviter, seq))),
            Some(_) => denied("a removed machine issued the invitation; create a new one with `rialto invite create`"),
            None => denied(UNKNOWN),
        }
    }
}

/// Fails if this peer was removed from the cluster.
pub(super) fn require_membership(env: &Env) -> Result<(), RequestError> {
    if env.state.index().departed.contains_key(&env.cx.me()) {
        let name = env.state.machine_name(&env.cx.me());
        return denied(&format!("{name} was removed from the cluster; run `rialto invite create` on a member"));
    }
    Ok(())
}

fn check(is_secret_right: bool, expires: u64, now: u64) -> Result<(), RequestError> {
    match is_secret_right {
        false => denied(WRONG_SECRET),
        true if expires <= now => denied(EXPIRED),
        true => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brain::Brain;
    use crate::brain::cluster::revocation::revoke;
    use crate::brain::test_support::founder;
    use crate::ledger::index::{Admission, Departure};

    const ID: InvitationId = InvitationId([7; 16]);

    /// A founder whose disk has an invitation that release 0a461c7 stored.
    fn upgraded() -> Brain {
        let mut brain = founder();
        let held = Invitation { secret_hash: [8; 32], uses: 3, expires: brain.now().wall + 60_000 };
        brain
            .cluster
            .restore_invitations(&brain.env.cx, &BTreeMap::from([(format!("invitation/{ID}"), encode(&held))]));
        brain.cluster.collect_invitations(&mut brain.env);
        brain
    }

    #[test]
    fn an_invitation_of_the_release_is_published_and_honoured() {
        let mut brain = upgraded();
        let left = |brain: &Brain| brain.view(brain.now()).invitations().invitations[0].uses_left;
        assert_eq!(left(&brain), Some(3));
        assert_eq!(brain.cluster.redeem(&mut brain.env, ID, [9; 32]), denied(WRONG_SECRET));
        assert_eq!((brain.cluster.redeem(&mut brain.env, ID, [8; 32]), left(&brain)), (Ok(None), Some(2)));
    }

    #[test]
    fn a_removal_by_the_release_revokes_the_invitation() {
        let mut brain = upgraded();
        let (me, peer, cluster) = (brain.me(), PeerId([2; 32]), brain.config().cluster);
        brain.index_mut().admission(me, Admission { peer, cluster, invitation: Some(ID), nonce: None, at: 0 });
        brain.index_mut().departure(&Departure { peer, last: None });
        assert_eq!(brain.cluster.redeem(&mut brain.env, ID, [8; 32]), denied(REVOKED));
        assert_eq!(brain.view(brain.now()).invitations().invitations, []);
    }

    #[test]
    fn revoking_frees_a_place_at_the_limit() {
        let mut brain = founder();
        let id = |number: usize| InvitationId((number as u128).to_be_bytes());
        (0..INVITATIONS_MAX)
            .for_each(|number| brain.cluster.invite(&mut brain.env, 0, id(number), [8; 32], Some(1), 60_000).unwrap());
        assert!(matches!(
            brain.cluster.invite(&mut brain.env, 0, ID, [8; 32], None, 60_000),
            Err(RequestError::Denied(_))
        ));
        let me = brain.me();
        revoke(&mut brain.env, 0, id(0), me).unwrap();
        assert_eq!(brain.cluster.invite(&mut brain.env, 0, ID, [8; 32], None, 60_000), Ok(()));
    }
}
