//! The invitation phase of a run: random invitations, joins, revocations and removals while partitions come and go.
//!
//! Up to two machines are reinstalled and join as real peers, which then invite and admit others. The remaining joining
//! machines are keys that never start a daemon.

use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::effect::Reply;
use rialto_protocol::event::Request;
use rialto_protocol::ledger::record::{Kind, RecordKey};

use crate::World;
use crate::invariants::admissions::{AdmissionOracle, Closing, Joined, Token};
use crate::invariants::{ADMISSIONS, settles};
use crate::rng::SimRng;

/// The number of operations in the phase.
const OPERATIONS: usize = 40;
/// The lifetime of the invitations, in ms. It exceeds every clock offset.
const TTL_MS: u64 = 86_400_000;
/// The time in which the peers must agree after the last partition, in ms.
const AGREE_MS: u64 = 60_000;
/// The time for which they must then keep agreeing, in ms.
const STABLE_MS: u64 = 5_000;

struct Phase<'a> {
    world: &'a mut World,
    rng: SimRng,
    /// The machines that stay members throughout. They receive all revocations and removals.
    stable: Vec<usize>,
    /// The reinstalled machines.
    spare: Vec<usize>,
    tokens: Vec<Token>,
    oracle: AdmissionOracle,
}

impl World {
    /// Runs the invitation phase on a settled cluster. Any violation is added to [`World::promises`]. Returns the
    /// machines that were members throughout.
    pub fn exercise_invitations(&mut self, seed: u64) -> Vec<usize> {
        let mut stable: Vec<usize> = settles::honest(self).collect();
        let spare = stable.split_off(stable.len().saturating_sub(2).max(2).min(stable.len()));
        spare.iter().for_each(|at| self.reinstall(*at));
        let rng = SimRng::new(seed, "invitations");
        let oracle = AdmissionOracle::default();
        Phase { world: self, rng, stable: stable.clone(), spare, tokens: Vec::new(), oracle }.run();
        stable
    }

    /// Replaces any partition with a new one, which separates the first two of `members`.
    pub(crate) fn split_randomly(&mut self, rng: &mut SimRng, members: &[usize]) {
        self.network.mend_all();
        let mut sides: Vec<bool> = self.machines.iter().map(|_| rng.chance(0.5)).collect();
        if let [first, second, ..] = members[..] {
            sides[second] = !sides[first];
        }
        for (from, side) in sides.iter().enumerate() {
            (0..sides.len()).filter(|to| sides[*to] != *side).for_each(|to| self.network.cut(from, to));
        }
        self.notice_cuts();
    }
}

fn secret_hash(id: &InvitationId) -> [u8; 32] {
    [id.0[0]; 32]
}

impl Phase<'_> {
    fn run(&mut self) {
        self.open();
        for _ in 0..OPERATIONS {
            match self.rng.below(20) {
                0..4 => self.invite(),
                4..13 => self.join(),
                13..16 => self.revoke(),
                16..18 => self.remove(),
                18 => self.partition(),
                _ => self.world.network.mend_all(),
            }
            self.world.run_until(self.world.now_ms() + self.rng.between(1, 800));
        }
        self.world.network.mend_all();
        let (until_ms, mut since_ms) = (self.world.now_ms() + AGREE_MS, self.world.now_ms());
        while self.world.promises.is_kept() && self.world.now_ms() < since_ms + STABLE_MS {
            self.world.run_until(self.world.now_ms() + 500);
            let differences = self.oracle.differences(self.world, &self.stable);
            if !differences.is_empty() {
                since_ms = self.world.now_ms();
                if since_ms >= until_ms {
                    self.world.promises.broken(ADMISSIONS, since_ms, differences.join("\n  "));
                }
            }
        }
    }

    /// Begins with the case that random operations rarely produce: one invitation admits a machine before a partition,
    /// and another after its revocation on the far side.
    fn open(&mut self) {
        self.invite();
        self.join();
        self.world.run_until(self.world.now_ms() + self.world.stretched(1_000));
        self.partition();
        let Some(token) = self.recent_token() else { return };
        let Some(inviter) = self.world.machine_of(&token.inviter) else { return };
        if let Some(at) = self.stable.iter().copied().find(|at| !self.world.network.open(*at, inviter)) {
            self.close(at, Request::Revoke { invitation: token.id, inviter: token.inviter }, Some(token.id), None);
        }
        self.join();
    }

    fn partition(&mut self) {
        self.world.split_randomly(&mut self.rng, &self.stable);
    }

    /// Picks a running peer, preferring those that joined in this phase.
    fn any_peer(&mut self) -> Option<usize> {
        let joined: Vec<usize> = self.spare.iter().copied().filter(|at| self.world.machines[*at].answers()).collect();
        let from = if !joined.is_empty() && self.rng.chance(0.4) { &joined } else { &self.stable };
        self.rng.pick(from).copied()
    }

    fn invite(&mut self) {
        let Some(at) = self.any_peer() else { return };
        let (invitation, ttl_ms) = (InvitationId(self.rng.bytes()), TTL_MS);
        let (secret_hash, uses) =
            (secret_hash(&invitation), self.rng.chance(0.6).then(|| self.rng.between(1, 5) as u32));
        let request = match uses {
            Some(uses) => Request::Invite { invitation, secret_hash, uses, ttl_ms },
            None => Request::InviteReusable { invitation, secret_hash, ttl_ms },
        };
        if let Some(Ok(_)) = self.world.call(at, request) {
            let (inviter, after) = (self.world.machines[at].id, self.oracle.closings.len());
            self.tokens.push(Token { id: invitation, inviter, uses, after });
        }
    }

    /// Picks one of the latest invitations, so that joins and revocations meet.
    fn recent_token(&mut self) -> Option<Token> {
        self.rng.pick(&self.tokens[self.tokens.len().saturating_sub(3)..]).copied()
    }

    fn join(&mut self) {
        let Some(token) = self.recent_token() else { return self.invite() };
        // A counted invitation is sometimes presented to another member, which must not spend a use.
        let to_inviter = token.uses.is_some() && self.rng.chance(0.9);
        let Some(at) = (if to_inviter { self.world.machine_of(&token.inviter) } else { self.any_peer() }) else {
            return;
        };
        let can_join = |spare: &usize| !self.world.machines[*spare].joined && self.world.network.open_both(*spare, at);
        let spare = self.spare.iter().copied().find(can_join);
        let key = spare.map_or(PeerId(self.rng.bytes()), |spare| self.world.machines[spare].id);
        let (cluster, invitation) = (self.world.cluster, token.id);
        let request = Request::Admit { key, cluster, invitation, secret_hash: secret_hash(&invitation) };
        if let Some(Ok(Reply::Admitted { chain })) = self.world.call(at, request) {
            let (by, after) = (self.world.machines[at].id, self.oracle.closings.len());
            self.oracle.joined.push(Joined { peer: key, by, token, after });
            spare.into_iter().for_each(|spare| self.world.start_admitted(spare, chain.clone()));
        }
    }

    /// The admissions of this phase that are on a machine's disk.
    fn known_at(&self, at: usize) -> Vec<Joined> {
        let is_known = |one: &Joined| {
            let key = RecordKey { kind: Kind::ADMISSION, id: one.peer.hex().into() };
            self.world.machines[at].disk.records.contains_key(&(one.by, key))
        };
        self.oracle.joined.iter().copied().filter(is_known).collect()
    }

    fn close(&mut self, at: usize, request: Request, revoked: Option<InvitationId>, removed: Option<PeerId>) {
        let known = self.known_at(at).iter().map(|one| one.peer).collect();
        if let Some(Ok(_)) = self.world.call(at, request) {
            self.oracle.closings.push(Closing { revoked, removed, known });
        }
    }

    fn revoke(&mut self) {
        let (Some(at), Some(token)) = (self.rng.pick(&self.stable).copied(), self.recent_token()) else { return };
        self.close(at, Request::Revoke { invitation: token.id, inviter: token.inviter }, Some(token.id), None);
    }

    fn remove(&mut self) {
        let Some(at) = self.rng.pick(&self.stable).copied() else { return };
        let Some(Joined { peer, token, .. }) = self.rng.pick(&self.known_at(at)).copied() else { return };
        self.close(at, Request::Depart { peer, force: true, last: None }, token.uses.map(|_| token.id), Some(peer));
    }
}
