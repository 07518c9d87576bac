//! The join protocol: an invitation on some peer, the `hello` request, and the chain of admissions.

use std::collections::BTreeSet;
use std::sync::Arc;

use rialto_protocol::base::ids::{InvitationId, PeerId};
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::Request;
use rialto_protocol::ledger::record::Stored;

use crate::invariants::settles;
use crate::machine::Requester;
use crate::world::{SimEvent, World};

/// The retry interval of a joining machine, in µs.
const AGAIN_US: u64 = 2_000_000;

impl World {
    /// Starts joining a machine at `at_ms`. It retries until it is a member.
    pub fn join(&mut self, newcomer: usize, at_ms: u64) {
        self.schedule(at_ms * 1000, SimEvent::Hello { newcomer });
    }

    pub(super) fn hello(&mut self, newcomer: usize) {
        if self.machines[newcomer].joined || self.machines[newcomer].dead {
            return;
        }
        self.schedule(self.now_us + AGAIN_US, SimEvent::Hello { newcomer });
        let able = |at: &usize| self.machines[*at].serves() && self.network.open_both(*at, newcomer);
        let introducers: Vec<usize> = (0..self.machines.len()).filter(able).collect();
        let Some(introducer) = self.rng.pick(&introducers).copied() else { return };
        let (invitation, secret_hash) = (self.rng.bytes(), self.rng.bytes());
        let request = Request::Invite { invitation: InvitationId(invitation), secret_hash, uses: 1, ttl_ms: 3_600_000 };
        self.request(introducer, Requester::Invitation { newcomer, secret_hash, invitation }, request);
    }

    pub(super) fn joining_answered(
        &mut self,
        machine: usize,
        requester: Requester,
        reply: Result<Reply, RequestError>,
    ) {
        match (requester, reply) {
            (Requester::Invitation { newcomer, secret_hash, invitation }, Ok(_)) => {
                let at_us = self.now_us + 4 * self.network.delay();
                let introducer = machine;
                self.schedule(at_us, SimEvent::Admit { newcomer, introducer, secret_hash, invitation });
            }
            (Requester::Hello { newcomer }, Ok(Reply::Admitted { chain })) => {
                let target = &self.machines[newcomer];
                // The machine may have lost its disk and identity since it sent the request.
                let is_it = chain.last().is_some_and(|last| *last.record.key.id == *target.id.hex());
                if !target.joined && is_it {
                    self.start_admitted(newcomer, chain);
                }
            }
            (_, reply) => {
                self.trace.line(self.now_us, || format!("m{machine} responds to a joining machine: {reply:?}"))
            }
        }
    }

    /// Starts the daemon of a machine that has received its chain of admissions.
    pub fn start_admitted(&mut self, machine: usize, chain: Vec<Arc<Stored>>) {
        (self.machines[machine].joined, self.machines[machine].chain) = (true, chain);
        let at_us = self.now_us + 4 * self.network.delay();
        self.schedule(at_us, SimEvent::Start { machine });
    }

    /// Reinstalls and rejoins the machines whose admission was undone because their introducer was removed, as an
    /// operator would. A machine that was removed without such a reason is left for the invariants to find.
    pub(super) fn rejoin_undone_machines(&mut self) {
        let mut out: BTreeSet<PeerId> = self.machines.iter().filter(|one| one.departed).map(|one| one.id).collect();
        let next = |out: &BTreeSet<PeerId>| {
            self.introducers
                .iter()
                .find(|(peer, by)| !out.contains(*peer) && !by.is_disjoint(out))
                .map(|(peer, _)| *peer)
        };
        while let Some(peer) = next(&out) {
            out.insert(peer);
        }
        let is_undone = |peer: &&PeerId| {
            settles::honest(self).filter_map(|at| settles::look(self, at)).any(|view| view.has_departed(peer))
        };
        let undone: Vec<usize> = out.iter().filter(is_undone).filter_map(|peer| self.current(peer)).collect();
        for machine in undone {
            if self.machines[machine].joined {
                self.lose_disk(machine, false);
            } else if self.machines[machine].belongs() {
                // It is still retrying, with an identity that the cluster now rejects.
                self.reinstall(machine);
            }
        }
    }

    pub(super) fn admit(&mut self, newcomer: usize, introducer: usize, secret_hash: [u8; 32], invitation: [u8; 16]) {
        self.introducers.entry(self.machines[newcomer].id).or_default().insert(self.machines[introducer].id);
        let request = Request::Admit {
            key: self.machines[newcomer].id,
            cluster: self.cluster,
            invitation: InvitationId(invitation),
            secret_hash,
        };
        self.request(introducer, Requester::Hello { newcomer }, request);
    }
}
