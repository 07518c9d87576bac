//! Proves the addresses for plain traffic within a named site, and gives up the plain paths that fail.
//!
//! A member that is down or cut off is silent on every path. A plain path has therefore failed only if the member's
//! daemon can be reached meanwhile. The record lists such members, and both machines then move to the tunnel.
//!
//! # Invariants
//!
//! - Outside of a shared segment, no plain packet goes to an address at which the member has not completed a handshake.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::{Contacts, backoff_ms, is_running};
use crate::base::ids::PeerId;
use crate::brain::env::Env;
use crate::model::place::{PairMode, Place, Proof, TUNNELLED_MAX};

/// The maximum number of proofs in flight.
const FLIGHTS_MAX: usize = 8;
/// A member without an address is given up after this many rounds over all its addresses.
const ROUNDS: u32 = 2;
/// A silent path is given up after the member has answered this many proofs in a row.
const ANSWERS: u32 = 3;
/// The pause between those proofs, in ms. The path is probed at least this often, and VXLAN gets its chance meanwhile.
const ANSWER_MS: u64 = 5_000;
/// The pause between rounds grows for this many of them.
const BACKOFF_ROUNDS: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct PlainPaths {
    /// The address at which each member of the named site has answered.
    pub proved: BTreeMap<PeerId, IpAddr>,
    /// The members whose plain path answers no probes.
    pub silent: BTreeSet<PeerId>,
    trials: BTreeMap<PeerId, Trial>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Question {
    /// At which of its addresses for plain traffic does the member answer?
    Address,
    /// Does the member answer anywhere, while its plain path is silent?
    Silence,
}

/// The proofs about one member.
#[derive(Debug)]
struct Trial {
    question: Question,
    addresses: Vec<SocketAddr>,
    /// The index of the address that is dialled.
    at: usize,
    /// The number of rounds in which no address has answered.
    rounds: u32,
    /// The number of consecutive results that speak for giving up.
    evidence: u32,
    /// The id of the proof in flight.
    flight: Option<u64>,
    /// Its result, until the next review.
    outcome: Option<Proof>,
    /// Monotonic time, in ms.
    due_ms: u64,
}

enum Verdict {
    Proved(IpAddr),
    Failed,
}

impl Trial {
    fn new(question: Question, addresses: Vec<SocketAddr>) -> Self {
        Self { question, addresses, at: 0, rounds: 0, evidence: 0, flight: None, outcome: None, due_ms: 0 }
    }

    /// Takes the outcome of a proof. A failure `counts` if the member is known to run.
    fn judge(&mut self, now_ms: u64, counts: bool) -> Option<Verdict> {
        match (self.question, self.outcome.take()?) {
            (Question::Address, Proof::Answered) => Some(Verdict::Proved(self.addresses[self.at].ip())),
            (Question::Silence, Proof::Answered) => {
                (self.evidence, self.due_ms) = (self.evidence + 1, now_ms + ANSWER_MS);
                (self.evidence >= ANSWERS).then_some(Verdict::Failed)
            }
            (question, _) => {
                if question == Question::Silence || !counts {
                    self.evidence = 0;
                }
                self.at = (self.at + 1) % self.addresses.len();
                if self.at == 0 {
                    self.rounds = BACKOFF_ROUNDS.min(self.rounds + 1);
                    self.due_ms = now_ms + backoff_ms(self.rounds);
                    self.evidence += u32::from(question == Question::Address && counts);
                }
                (self.evidence >= ROUNDS).then_some(Verdict::Failed)
            }
        }
    }
}

impl PlainPaths {
    pub fn answered(&mut self, id: u64, outcome: Proof) {
        if let Some(trial) = self.trials.values_mut().find(|trial| trial.flight == Some(id)) {
            (trial.flight, trial.outcome) = (None, Some(outcome));
        }
    }

    /// Applies the results of proofs, and starts those that are due. Returns the time of the next one.
    pub fn review(
        &mut self,
        env: &mut Env,
        own: &mut Place,
        contacts: &mut Contacts,
        needs_tunnel: bool,
    ) -> Option<u64> {
        let (me, now_ms) = (env.cx.me(), env.cx.now().ms);
        self.follow_members(env, own);
        let mut verdicts = Vec::new();
        self.trials.retain(|peer, trial| {
            let verdict = trial.judge(now_ms, needs_tunnel || contacts.linked.contains(peer));
            verdict.map(|verdict| verdicts.push((*peer, verdict))).is_none()
        });
        for (peer, verdict) in verdicts {
            match verdict {
                Verdict::Proved(ip) => {
                    self.proved.insert(peer, ip);
                    env.dirty.notify_machines();
                }
                // The user insists on plain traffic, so the search for an address goes on.
                Verdict::Failed if env.state.index().place(&peer).is_some_and(|theirs| own.both_trust(theirs)) => {
                    let trial = Trial::new(Question::Address, env.state.index().plain_addresses(&me, &peer));
                    self.trials.insert(peer, Trial { due_ms: now_ms + backoff_ms(BACKOFF_ROUNDS), ..trial });
                }
                Verdict::Failed if own.tunnelled.len() < TUNNELLED_MAX => {
                    own.tunnelled.push(peer);
                    let name = env.state.machine_name(&peer);
                    let text = format!("plain packets do not reach machine {name}, so this pair moves to the tunnel");
                    env.cx.note_here("site", name, text);
                }
                Verdict::Failed => {}
            }
        }
        let room = FLIGHTS_MAX.saturating_sub(self.trials.values().filter(|trial| trial.flight.is_some()).count());
        let due = self.trials.iter_mut().filter(|(_, trial)| trial.flight.is_none() && trial.due_ms <= now_ms);
        for (peer, trial) in due.take(room) {
            trial.flight = Some(contacts.prove(env, *peer, trial.addresses[trial.at]));
        }
        let waiting = self.trials.values().filter(|trial| trial.flight.is_none()).map(|trial| trial.due_ms);
        waiting.filter(|due_ms| *due_ms > now_ms).min()
    }

    /// Drops what is out of date, and starts a trial for each open question.
    fn follow_members(&mut self, env: &Env, own: &mut Place) {
        let (index, me) = (env.state.index(), env.cx.me());
        own.tunnelled.retain(|peer| !index.departed.contains_key(peer));
        self.proved.retain(|peer, ip| {
            !index.departed.contains_key(peer) && index.plain_addresses(&me, peer).iter().any(|one| one.ip() == *ip)
        });
        let mut before = std::mem::take(&mut self.trials);
        if own.settings.site.is_none() && self.silent.is_empty() || !index.guards_plain_paths() {
            return;
        }
        for (peer, _) in index.others(me) {
            let Some((question, addresses)) = self.question(env, own, peer) else { continue };
            let same = before.remove(peer).filter(|trial| trial.question == question && trial.addresses == addresses);
            self.trials.insert(*peer, same.unwrap_or_else(|| Trial::new(question, addresses)));
        }
    }

    /// What is open about a member, and the addresses to dial for it.
    fn question(&self, env: &Env, own: &Place, peer: &PeerId) -> Option<(Question, Vec<SocketAddr>)> {
        let (index, me) = (env.state.index(), env.cx.me());
        let (question, addresses) = if index.is_plain_by_name(&me, peer) && !self.proved.contains_key(peer) {
            (Question::Address, index.plain_addresses(&me, peer))
        } else if self.silent.contains(peer) && !own.both_trust(index.place(peer)?) {
            (Question::Silence, index.all_addresses(peer))
        } else {
            return None;
        };
        let has_network = |peer: &PeerId| index.machines.get(peer).is_some_and(|machine| machine.network.is_some());
        let is_plain = index.pair_mode(&me, peer) == PairMode::Plain && has_network(&me) && has_network(peer);
        (is_plain && is_running(env, peer) && !addresses.is_empty()).then_some((question, addresses))
    }
}
