//! Drives the failure detector, and turns its commands into actions and records.

use super::Cluster;
use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::PeerId;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::{Env, Signal};
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::ledger::store_op::Local;
use crate::ledger::verdict::VerdictRecord;
use crate::membership::{self, Probe};
use crate::wire::Message;
use crate::wire::failover::FailoverMessage;

/// The local storage key under which membership keeps its reference set of members.
pub(in crate::brain) const REMEMBERED: &str = "membership";

/// Maximum number of links to admitted peers whose machine record is still unknown.
const UNKNOWN_PEERS_MAX: usize = 4;

/// The persistent connections that membership wants, and the list last sent to the mesh.
#[derive(Debug, Default)]
pub(super) struct Links {
    wanted: Vec<PeerId>,
    published: Option<Vec<(PeerId, Vec<String>)>>,
}

impl Cluster {
    /// Sends the mesh the desired persistent connections. In addition to membership's choice, they include the
    /// relays, and a few admitted peers without a machine record, because that gives a joining machine its first link.
    pub(super) fn publish_links(&mut self, Env { cx, state, dirty, .. }: &mut Env) {
        if !dirty.take_links() && self.links.published.is_some() {
            return;
        }
        let unread = |peer: &PeerId| *peer != cx.me() && !self.links.wanted.contains(peer);
        let strangers = state.index().strangers.iter().copied().filter(unread).take(UNKNOWN_PEERS_MAX);
        let mut peers: Vec<_> = self.links.wanted.iter().copied().chain(strangers).collect();
        let relays: Vec<_> = self.places.links().iter().copied().filter(|relay| !peers.contains(relay)).collect();
        peers.extend(relays);
        let peers: Vec<(PeerId, Vec<String>)> = peers.into_iter().map(|peer| (peer, state.addresses(&peer))).collect();
        if self.links.published.as_ref() != Some(&peers) {
            self.links.published = Some(peers.clone());
            cx.emit(Action::Links { peers });
        }
    }

    /// The peers that membership wants persistent connections to.
    pub(in crate::brain) fn wanted_links(&self) -> impl Iterator<Item = PeerId> {
        self.links.wanted.iter().copied()
    }

    pub(in crate::brain) fn members_tick(&mut self, env: &mut Env, agent: &mut Agent) {
        if env.dirty.take_members() {
            publish_members(env);
        }
        env.announce_round_trips();
        if env.take_closeness_change() {
            self.places.review_soon();
        }
        let (commands, probes) = env.peers.tick(env.cx.now(), &env.state);
        for command in commands {
            match command {
                membership::Action::Heartbeat { to, life } => {
                    let clock = env.peers.stamp(env.cx.now(), &to);
                    env.cx.send(to, Message::Heartbeat { life, clock });
                }
                membership::Action::Accuse { subject, life } => {
                    let unreachable_at = env.peers.members().is_unreachable(&subject).then(|| env.majority_now().wall);
                    let value = encode(&VerdictRecord { subject, life, unreachable_at });
                    env.cx.write(Kind::VERDICT, &subject.hex(), Some(value), Urgency::Now);
                }
                membership::Action::Withdraw { subject } => {
                    env.cx.write(Kind::VERDICT, &subject.hex(), None, Urgency::Ordinary)
                }
                membership::Action::Slept => {
                    env.peers.woke(env.cx.now());
                    self.places.woke();
                    env.signal(Signal::Slept);
                }
                membership::Action::Held(_) => env.assignment.members_changed(),
                membership::Action::Refute { life } => self.refute(env, agent, life),
                membership::Action::Links(peers) => {
                    self.links.wanted = peers;
                    env.dirty.mark_links();
                }
                membership::Action::Changed { peer, state } => {
                    self.places.review_soon();
                    member_changed(env, peer, state);
                }
                membership::Action::Remember(bytes) => {
                    let local = Local { key: REMEMBERED.into(), value: Some(bytes) };
                    env.cx.write_local(local, Urgency::Ordinary);
                }
            }
        }
        for probe in probes {
            match probe {
                Probe::Link { peer } => env.cx.emit(Action::ProbeLink { peer }),
                Probe::Report { to, subject, life } => env.cx.send(to, FailoverMessage::Unreachable { subject, life }),
            }
        }
        self.publish_links(env);
    }

    /// Refutes a suspicion by raising this machine's incarnation number. A machine that has just started waits until it
    /// knows which of its tasks are gone. Otherwise its stale claims would win over their running replacements.
    fn refute(&mut self, env: &mut Env, agent: &mut Agent, life: u64) {
        self.refuting = Some(life);
        self.refute_when_known(env, agent);
    }

    pub(in crate::brain) fn refute_when_known(&mut self, env: &mut Env, agent: &mut Agent) {
        let Some(mut machine) = env.own_machine() else { return };
        if !agent.knows_its_tasks() {
            return;
        }
        if let Some(life) = self.refuting.take().filter(|life| machine.life < *life) {
            machine.life = life;
            machine.life_since = env.cx.now().wall;
            agent.write_machine(env, machine);
        }
    }
}

/// Lifts the replacement hold. Machines that are down or shut down count as lost from now on.
pub(in crate::brain) fn unfreeze(env: &mut Env) {
    env.peers.unfreeze(env.cx.now());
    env.assignment.members_changed();
    env.dirty.notify_machines();
    env.cx.note_here(
        "unfrozen",
        env.state.machine_name(&env.cx.me()),
        format!("replacement hold lifted{}; lost tasks are being replaced", env.cx.by_user()),
    );
}

fn member_changed(env: &mut Env, peer: PeerId, state: membership::State) {
    env.liveness_changed(&peer);
    env.signal(Signal::Verdict(peer));
    if state >= membership::State::Down {
        env.signal(Signal::MachineDown(peer));
    }
    let state_name = match state {
        membership::State::Alive => "alive",
        membership::State::Suspect => "suspect",
        membership::State::Down => "down",
        membership::State::Left => "left",
    };
    let name = env.state.machine_name(&peer);
    env.cx.note_here(state_name, name.clone(), format!("machine {name} is {state_name}"));
}

/// Sends the mesh the admitted peers and their addresses.
fn publish_members(env: &mut Env) {
    let admitted: Vec<PeerId> = env
        .state
        .ledger()
        .owners()
        .filter(|owner| owner.admitted && owner.id != env.cx.me())
        .map(|owner| owner.id)
        .collect();
    // Removed peers are included, so that they can be told of their removal and nothing else (see `received`).
    let peers = admitted.into_iter().map(|peer| (peer, env.state.addresses(&peer))).collect();
    env.cx.emit(Action::Members { peers });
}

/// Lifts the replacement hold on every machine that this peer reaches.
pub(in crate::brain) fn unfreeze_all(env: &mut Env, request: u64) -> Result<(), RequestError> {
    unfreeze(env);
    let others: Vec<PeerId> = env.peers.members().live().filter(|peer| *peer != env.cx.me()).collect();
    others.into_iter().for_each(|peer| env.cx.send(peer, Message::Unfreeze));
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}
