//! The join protocol: an invitation on some peer, the `hello` request, and the chain of admissions.

use std::sync::Arc;

use rialto_protocol::base::ids::InvitationId;
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::Request;
use rialto_protocol::ledger::record::Stored;

use super::machine::Requester;
use super::{Driver, EngineEvent, Runtime};

/// The retry interval of a joining machine, in µs.
const AGAIN_US: u64 = 2_000_000;

/// Makes new machines members.
pub trait Joining: Driver {
    /// Starts joining a machine at `at_ms`. It retries until it is a member.
    fn join(&mut self, newcomer: usize, at_ms: u64) {
        self.schedule(at_ms * 1000, EngineEvent::Hello { newcomer });
    }

    fn hello(&mut self, newcomer: usize) {
        if self.machines()[newcomer].joined || self.machines()[newcomer].dead {
            return;
        }
        self.schedule(self.now_us() + AGAIN_US, EngineEvent::Hello { newcomer });
        let able = |at: &usize| self.machines()[*at].serves() && self.network().open_both(*at, newcomer);
        let introducers: Vec<usize> = (0..self.machines().len()).filter(able).collect();
        let Some(introducer) = self.rng().pick(&introducers).copied() else { return };
        let (invitation, secret_hash) = (self.rng().bytes(), self.rng().bytes());
        let request = Request::Invite { invitation: InvitationId(invitation), secret_hash, uses: 1, ttl_ms: 3_600_000 };
        self.request(introducer, Requester::Invitation { newcomer, secret_hash, invitation }, request);
    }

    fn joining_answered(&mut self, machine: usize, requester: Requester, reply: Result<Reply, RequestError>) {
        match (requester, reply) {
            (Requester::Invitation { newcomer, secret_hash, invitation }, Ok(_)) => {
                let at_us = self.now_us() + 4 * self.network_mut().delay();
                let introducer = machine;
                self.schedule(at_us, EngineEvent::Admit { newcomer, introducer, secret_hash, invitation });
            }
            (Requester::Hello { newcomer }, Ok(Reply::Admitted { chain })) => {
                let target = &self.machines()[newcomer];
                // The machine may have lost its disk and identity since it sent the request.
                let is_it = chain.last().is_some_and(|last| *last.record.key.id == *target.id.hex());
                if !target.joined && is_it {
                    self.start_admitted(newcomer, chain);
                }
            }
            (_, reply) => self.log(|| format!("m{machine} responds to a joining machine: {reply:?}")),
        }
    }

    /// Starts the daemon of a machine that has received its chain of admissions.
    fn start_admitted(&mut self, machine: usize, chain: Vec<Arc<Stored>>) {
        let target = &mut self.machines_mut()[machine];
        target.joined = true;
        target.chain = chain;
        let at_us = self.now_us() + 4 * self.network_mut().delay();
        self.schedule(at_us, EngineEvent::Start { machine });
    }

    fn admit(&mut self, newcomer: usize, introducer: usize, secret_hash: [u8; 32], invitation: [u8; 16]) {
        self.on_introduction(newcomer, introducer);
        let request = Request::Admit {
            key: self.machines()[newcomer].id,
            cluster: self.cluster(),
            invitation: InvitationId(invitation),
            secret_hash,
        };
        self.request(introducer, Requester::Hello { newcomer }, request);
    }
}

impl<T: Driver> Joining for T {}
