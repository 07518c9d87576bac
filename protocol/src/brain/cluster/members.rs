//! Drives the failure detector, and turns its commands into effects and records.

use super::Cluster;
use super::shutdown::Awaited;
use crate::base::codec::encode;
use crate::base::ids::PeerId;
use crate::brain::Brain;
use crate::brain::context::{Context, Urgency};
use crate::brain::state::State;
use crate::effect::Effect;
use crate::ledger::index::SuspicionRecord;
use crate::ledger::record::Kind;
use crate::ledger::store_op::Local;
use crate::membership;
use crate::membership::{Action, Member};
use crate::wire::Message;

/// The local storage key under which membership keeps its reference set of members.
pub(in crate::brain) const REMEMBERED: &str = "membership";

/// Maximum number of links to admitted peers whose machine record is still unknown.
const UNKNOWN_PEERS_MAX: usize = 4;

/// The persistent connections that membership wants, and the list last sent to the mesh.
#[derive(Debug, Default)]
pub(super) struct Links {
    wanted: Vec<PeerId>,
    published: Option<Vec<(PeerId, Vec<String>)>>,
    /// The desired peers or their addresses may have changed.
    stale: bool,
}

impl Cluster {
    /// Sends the mesh the desired persistent connections. In addition to membership's choice, they include a few
    /// admitted peers without a machine record, because that gives a joining machine its first link.
    fn publish_links(&mut self, cx: &mut Context, state: &State) {
        if !std::mem::take(&mut self.links.stale) && self.links.published.is_some() {
            return;
        }
        let unread = |peer: &PeerId| *peer != cx.me() && !self.links.wanted.contains(peer);
        let strangers = state.index().strangers.iter().copied().filter(unread).take(UNKNOWN_PEERS_MAX);
        let peers: Vec<_> = self.links.wanted.iter().copied().chain(strangers).collect();
        let peers: Vec<(PeerId, Vec<String>)> = peers.into_iter().map(|peer| (peer, state.addresses(&peer))).collect();
        if self.links.published.as_ref() != Some(&peers) {
            self.links.published = Some(peers.clone());
            cx.emit(Effect::Links { peers });
        }
    }

    /// The peers that membership wants persistent connections to.
    pub(in crate::brain) fn wanted_links(&self) -> impl Iterator<Item = PeerId> {
        self.links.wanted.iter().copied()
    }

    /// Marks the desired connections as out of date.
    pub(in crate::brain) fn links_stale(&mut self) {
        self.links.stale = true;
    }
}

impl Brain {
    pub(in crate::brain) fn members_tick(&mut self) {
        if self.dirty.take_members() {
            self.publish_members();
        }
        for command in self.cluster.members.tick(self.cx.now()) {
            match command {
                Action::Heartbeat { to, life } => {
                    let clock = self.cluster.clocks.stamp(self.cx.now(), &to);
                    self.cx.send(to, Message::Heartbeat { life, clock });
                }
                Action::Accuse { subject, life } => {
                    let value = encode(&SuspicionRecord { subject, life });
                    self.cx.write(Kind::VERDICT, &subject.hex(), Some(value), Urgency::Now);
                }
                Action::Withdraw { subject } => self.cx.write(Kind::VERDICT, &subject.hex(), None, Urgency::Ordinary),
                Action::Slept => {
                    self.cluster.clocks.woke_ms = self.cx.now().ms;
                    self.settle_again();
                }
                Action::Held(_) => self.steward.members_changed(),
                Action::Refute { life } => self.refute(life),
                Action::Links(peers) => {
                    self.cluster.links.wanted = peers;
                    self.cluster.links.stale = true;
                }
                Action::Changed { peer, state } => self.member_changed(peer, state),
                Action::Remember(bytes) => {
                    let local = Local { key: REMEMBERED.into(), value: Some(bytes) };
                    self.cx.write_local(local, Urgency::Ordinary);
                }
            }
        }
        self.cluster.publish_links(&mut self.cx, &self.state);
    }

    /// Lifts the replacement hold. Machines that are down or shut down count as lost from now on.
    pub(in crate::brain) fn unfreeze(&mut self) {
        self.cluster.members.unfreeze(self.cx.now());
        self.cluster.awaited = Awaited::default();
        self.steward.members_changed();
        self.dirty.notify_machines();
        self.note(
            "unfrozen",
            self.state.machine_name(&self.cx.me()),
            format!("replacement hold lifted{}; lost tasks are being replaced", self.requests.by_user()),
        );
    }

    fn member_changed(&mut self, peer: PeerId, state: membership::State) {
        self.recount_machines();
        if state >= membership::State::Down {
            self.identity.machine_down(self.cx.now().ms, &peer);
        }
        self.stop_awaiting(&peer);
        self.dirty.notify_machines();
        self.steward.members_changed();
        let state_name = match state {
            membership::State::Alive => "alive",
            membership::State::Suspect => "suspect",
            membership::State::Down => "down",
            membership::State::Left => "left",
        };
        let name = self.state.machine_name(&peer);
        self.cx.note_here(state_name, name.clone(), format!("machine {name} is {state_name}"));
    }

    /// Refutes a suspicion by raising this machine's incarnation number. A machine that has just started waits until it
    /// knows which of its tasks are gone. Otherwise its stale claims would win over their running replacements.
    fn refute(&mut self, life: u64) {
        self.cluster.refuting = Some(life);
        self.refute_when_known();
    }

    pub(in crate::brain) fn refute_when_known(&mut self) {
        let Some(mut machine) = self.own_machine() else { return };
        if !self.agent.knows_its_tasks() {
            return;
        }
        if let Some(life) = self.cluster.refuting.take().filter(|life| machine.life < *life) {
            machine.life = life;
            machine.life_since = self.cx.now().wall;
            self.write_machine(machine);
        }
    }

    /// Passes a new machine record to the failure detector.
    pub(in crate::brain) fn member_read(&mut self, peer: PeerId) {
        self.recount_machines();
        self.dirty.mark_subnets();
        let Some(machine) = self.state.index().machines.get(&peer) else { return };
        let wall =
            self.state.index().vitals.get(&peer).map_or(self.cx.now().wall, |heard| heard.wall(self.cx.now().ms));
        let member = Member {
            id: peer,
            rack: machine.labels.get("rack").cloned(),
            life: machine.life,
            restarting_until: machine.restarting_until,
            wall,
            draining: machine.draining,
        };
        self.cluster.members.upsert(self.cx.now(), member);
        self.stop_awaiting(&peer);
        self.dirty.notify_machines();
        self.steward.members_changed();
        self.cluster.links.stale = true;
    }

    /// Sends the mesh the admitted peers and their addresses.
    fn publish_members(&mut self) {
        let admitted: Vec<PeerId> = self
            .state
            .ledger()
            .owners()
            .filter(|owner| owner.admitted && owner.id != self.cx.me())
            .map(|owner| owner.id)
            .collect();
        // Removed peers are included, so that they can be told of their removal and nothing else (see `received`).
        let peers = admitted.into_iter().map(|peer| (peer, self.state.addresses(&peer))).collect();
        self.cx.emit(Effect::Members { peers });
    }
}
