//! The token phase of a run: users create and revoke tokens while partitions and restarts come and go. At the end, a
//! machine that has signed and revoked tokens is removed, in most runs as if its key had been stolen. In some
//! it is retired as a pool does it, or removed with its tokens kept, and they stay valid.

use rialto_protocol::api::TokenBody;
use rialto_protocol::base::ids::{PeerId, TokenId};
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::Role;
use rialto_protocol::model::app::NAMESPACE;
use rialto_protocol::model::token::Authority;

use crate::World;
use crate::invariants::tokens::{Issued, TokenOracle};
use crate::invariants::{TOKENS, settles};
use crate::rng::SimRng;

/// The number of random operations in the phase.
const OPERATIONS: usize = 16;
/// The time in which the peers must agree after the last fault, in ms.
const AGREE_MS: u64 = 60_000;
/// The time that the peers get to apply the removal before they are checked, in ms.
const REMOVAL_MS: u64 = 1_000;

struct Phase<'a> {
    world: &'a mut World,
    rng: SimRng,
    members: Vec<usize>,
    oracle: TokenOracle,
    /// Whether a machine whose key was not stolen is retired.
    retires: bool,
    /// Whether a user's removal that keeps the tokens takes the place of the retirement.
    keeps: bool,
}

fn operator() -> Authority {
    Authority::Operator { user: "operator".into() }
}

impl World {
    /// Runs the token phase on the machines `members` of a settled cluster. Any violation is added to
    /// [`World::promises`].
    pub fn exercise_tokens(&mut self, seed: u64, members: Vec<usize>) {
        let retires = self.plant.is_none() && self.earlier.is_empty() && SimRng::new(seed, "retirement").chance(0.6);
        let keeps = SimRng::new(seed, "kept tokens").chance(0.5);
        let rng = SimRng::new(seed, "tokens");
        Phase { world: self, rng, members, oracle: TokenOracle::default(), retires, keeps }.run();
    }

    /// Lets the machine `at` retire `peer`, and runs until it responds. Returns `None` if it does not within ten seconds.
    pub fn retire_machine(&mut self, at: usize, peer: PeerId) -> Option<Result<Reply, RequestError>> {
        self.call_client(at, ClientRequest::Retire { peer })
    }

    /// Like [`World::retire_machine`], for a user's removal that keeps the tokens.
    pub fn remove_keeping_tokens(&mut self, at: usize, peer: PeerId) -> Option<Result<Reply, RequestError>> {
        self.call_client(at, ClientRequest::DepartKeepingTokens { user: "operator".into(), peer, force: true })
    }

    fn call_client(&mut self, at: usize, request: ClientRequest) -> Option<Result<Reply, RequestError>> {
        const TICKET: u64 = u64::MAX - 7;
        self.submit(at, TICKET, request);
        for _ in 0..self.stretched(2_000) {
            if let Some(found) = self.answers.iter().position(|answer| answer.ticket == TICKET) {
                return self.answers.remove(found).map(|answer| answer.reply);
            }
            self.run_until(self.now_ms() + 5);
        }
        None
    }
}

impl Phase<'_> {
    fn run(&mut self) {
        for _ in 0..OPERATIONS {
            let Some(at) = self.rng.pick(&self.members).copied() else { return };
            let known = self.oracle.issued.len();
            let token = (known > 0).then(|| self.rng.below(known as u64) as usize);
            match (self.rng.below(16), token) {
                (0..4, _) | (_, None) => drop(self.create(at, None)),
                (4..8, parent) => drop(self.create(at, parent)),
                (8..12, Some(token)) => self.revoke(at, token),
                (12..14, _) => self.world.split_randomly(&mut self.rng, &self.members),
                (14, _) => {
                    self.world.crash(at, self.rng.chance(0.5));
                    self.world.start(at);
                }
                _ => self.world.network.mend_all(),
            }
            self.world.run_until(self.world.now_ms() + self.rng.between(1, 400));
        }
        self.world.network.mend_all();
        self.agree();
        if let [first, .., last] = self.members[..] {
            self.remove(first, last);
        }
    }

    /// Returns the number of the new token, unless the peer refuses. It must do so if the parent is no longer valid.
    fn create(&mut self, at: usize, parent: Option<usize>) -> Option<usize> {
        let by =
            parent.map_or_else(operator, |parent| Authority::Token(self.oracle.issued[parent].grant.clone().into()));
        let (id, body) = (TokenId(self.rng.bytes()), TokenBody::new("user", Role::Admin, vec![NAMESPACE.into()]));
        self.world.call(at, Request::CreateToken { id, body, by })?.ok()?;
        let (grant, _) = settles::look(self.world, at)?.token(&id)?;
        self.oracle.issued.push(Issued { grant, machine: at, parent, is_revoked: Some(false) });
        Some(self.oracle.issued.len() - 1)
    }

    fn revoke(&mut self, at: usize, token: usize) {
        let issued = &mut self.oracle.issued[token];
        match self.world.call(at, Request::RevokeToken { grant: issued.grant.clone(), by: operator() }) {
            Some(Ok(_)) => issued.is_revoked = Some(true),
            Some(Err(_)) => {}
            None => issued.is_revoked = issued.is_revoked.filter(|is_revoked| *is_revoked),
        }
    }

    /// Lets `leaving` sign one token and revoke another, and then removes it at `staying`.
    fn remove(&mut self, staying: usize, leaving: usize) {
        let peer = self.world.machines[leaving].id;
        let (Some(token), Some(_)) = (self.create(staying, None), self.create(leaving, None)) else { return };
        let trusted = self.world.machines[leaving].brain.as_ref().map(|brain| brain.complete(&peer));
        self.revoke(leaving, token);
        self.agree();
        let last = trusted.filter(|_| self.rng.chance(0.8));
        // An adoption, like a removal that keeps tokens, covers only the records that have arrived.
        let has_records = |world: &World| {
            let view = settles::look(world, staying);
            self.oracle.issued.iter().all(|one| view.is_some_and(|view| view.token(&one.grant.id).is_some()))
        };
        let retires = self.retires && last.is_none() && has_records(self.world);
        let reply = match retires {
            true if self.keeps => self.world.remove_keeping_tokens(staying, peer),
            true => self.world.retire_machine(staying, peer),
            false => self.world.call(staying, Request::Depart { peer, force: true, last }),
        };
        if let Some(Ok(_)) = reply {
            self.members.retain(|at| *at != leaving);
            self.oracle.removed = (!retires).then_some(leaving);
            self.world.run_until(self.world.now_ms() + self.world.stretched(REMOVAL_MS));
            self.agree();
        }
    }

    /// Waits until every member judges every token as the oracle does.
    fn agree(&mut self) {
        let until_ms = self.world.now_ms() + AGREE_MS;
        while self.world.promises.is_kept() {
            let differences = self.oracle.differences(self.world, &self.members);
            if differences.is_empty() {
                return;
            }
            if self.world.now_ms() >= until_ms {
                self.world.promises.broken(TOKENS, until_ms, differences.join("\n  "));
            }
            self.world.run_until(self.world.now_ms() + 250);
        }
    }
}
