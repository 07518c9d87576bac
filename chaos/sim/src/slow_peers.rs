//! Slow peers: each step of their brain takes simulated time, and input queues meanwhile.
//!
//! A step's cost is a count of its work: one unit for the trigger, one for each new record that it brings, and one for each
//! action. The queues are served as the daemon serves them, by the rules of [`rialto_protocol::intake`]. All other peers
//! take no time.

use std::collections::VecDeque;

use rialto_foresee::engine::Runtime;
use rialto_protocol::intake::{
    self, DRAIN_MAX_MS, OVERTAKE_AFTER_MS, OVERTAKEN_MAX, Overload, QueueDelay, ROUNDS_MAX, TURN_MAX, TURN_MAX_MS,
};
use rialto_protocol::wire::{Message, PeerMessage};
use rialto_protocol::{Action, Trigger};

use crate::world::{SimEvent, World};

/// The interval at which a paused slow peer checks whether it has resumed, in µs.
const PAUSED_US: u64 = 20_000;

// The queues, in the order of their turns.
const DURABLE: usize = 0;
const EVENTS: usize = 1;
const MESH: usize = 2;
const CALLS: usize = 3;

/// A bug in the driver of a slow peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum IntakeBug {
    /// Heartbeats wait behind every backlog, and only counts limit a turn and a drain.
    IgnoreBacklog,
}

/// A machine whose brain is slow.
#[derive(Debug, Default)]
pub(super) struct SlowPeer {
    /// The duration of one unit of work, in µs.
    unit_us: u64,
    bug: Option<IntakeBug>,
    daemon: Daemon,
}

/// The driver's state in one run of the daemon. Times are monotonic and in ms.
#[derive(Debug, Default)]
struct Daemon {
    process: u64,
    /// Whether a [`SimEvent::Serve`] is scheduled.
    is_busy: bool,
    queues: [VecDeque<Trigger>; 4],
    /// The number of inputs at the front of the mesh's queue that were searched for heartbeats.
    overtaken: usize,
    /// The heartbeats that have left the mesh's queue ahead of their turn.
    early: VecDeque<Trigger>,
    mesh_backlog_since_ms: Option<u64>,
    drain: Option<Drain>,
    /// The actions that have not been performed yet, in order.
    actions: Vec<Action>,
    mesh_delay: QueueDelay,
    calls_delay: QueueDelay,
    overload: Overload,
}

/// The progress of a drain.
#[derive(Clone, Copy, Debug, Default)]
struct Drain {
    began_ms: u64,
    rounds: usize,
    queue: usize,
    turn_began_ms: u64,
    taken: usize,
}

/// What the driver does next.
#[allow(clippy::large_enum_variant, reason = "it is handled at once")]
enum Next {
    Take(Trigger),
    EndRound,
    EndDrain,
}

impl Daemon {
    fn is_drained(&self) -> bool {
        self.queues.iter().all(VecDeque::is_empty)
    }

    /// Continues the drain, or begins one.
    fn next(&mut self, now_ms: u64, is_protected: bool) -> Next {
        let mut drain = self.drain.unwrap_or(Drain { began_ms: now_ms, ..Drain::default() });
        if self.drain.is_none() && is_protected {
            self.look_ahead(now_ms);
        }
        if let Some(heartbeat) = self.early.pop_front() {
            self.drain = Some(drain);
            return Next::Take(heartbeat);
        }

        while drain.queue <= CALLS {
            if drain.taken == 0 {
                drain.turn_began_ms = now_ms;
            }
            let is_late = is_protected && drain.queue >= MESH && now_ms >= drain.turn_began_ms + TURN_MAX_MS;
            if drain.taken < TURN_MAX
                && !is_late
                && let Some(trigger) = self.take(drain.queue)
            {
                self.drain = Some(Drain { taken: drain.taken + 1, ..drain });
                return Next::Take(trigger);
            }

            if drain.queue == MESH {
                let since_ms = self.mesh_backlog_since_ms.unwrap_or(now_ms);
                self.mesh_backlog_since_ms = (!self.queues[MESH].is_empty()).then_some(since_ms);
            }
            drain = Drain { queue: drain.queue + 1, taken: 0, ..drain };
        }

        let is_late = is_protected && now_ms >= drain.began_ms + DRAIN_MAX_MS;
        if self.is_drained() || is_late || drain.rounds + 1 == ROUNDS_MAX {
            self.drain = None;
            return Next::EndDrain;
        }

        self.drain = Some(Drain { rounds: drain.rounds + 1, queue: DURABLE, ..drain });
        if is_protected {
            self.look_ahead(now_ms);
        }
        Next::EndRound
    }

    fn take(&mut self, queue: usize) -> Option<Trigger> {
        let trigger = self.queues[queue].pop_front()?;
        if queue == MESH {
            self.overtaken = self.overtaken.saturating_sub(1);
            self.mesh_delay.note_taken();
        } else if queue == CALLS {
            self.calls_delay.note_taken();
        }
        Some(trigger)
    }

    /// Takes the heartbeats that wait behind a lasting backlog.
    fn look_ahead(&mut self, now_ms: u64) {
        if self.mesh_backlog_since_ms.is_none_or(|since_ms| now_ms < since_ms + OVERTAKE_AFTER_MS) {
            return;
        }

        let mesh = &mut self.queues[MESH];
        while self.overtaken < OVERTAKEN_MAX.min(mesh.len()) {
            match message_of(&mesh[self.overtaken]) {
                Some(message) if intake::overtakes(message) => self.early.extend(mesh.remove(self.overtaken)),
                Some(message) if intake::is_dropped(message, self.overtaken) => drop(mesh.remove(self.overtaken)),
                _ => self.overtaken += 1,
            }
        }
    }

    fn measure_load(&mut self, now_ms: u64, apps_ms: u64) {
        let mesh_ms = self.mesh_delay.measure(now_ms, self.queues[MESH].len());
        let calls_ms = self.calls_delay.measure(now_ms, self.queues[CALLS].len());
        self.overload.observe(now_ms, mesh_ms.max(calls_ms).max(apps_ms));
    }
}

fn message_of(trigger: &Trigger) -> Option<&Message> {
    match trigger {
        Trigger::Received { message: PeerMessage::Message(message), .. } => Some(message),
        _ => None,
    }
}

impl World {
    /// Lets each unit of a machine's work take `unit_us` from now on, also after a restart.
    pub fn slow_down(&mut self, machine: usize, unit_us: u64, bug: Option<IntakeBug>) {
        let peer = self.slow_peers.entry(machine).or_default();
        // Time must pass in every step, because the brain may ask for its next one at once.
        peer.unit_us = unit_us.max(1);
        peer.bug = bug;
    }

    /// Whether a daemon has fallen so far behind that its API would refuse new work.
    pub fn is_overloaded(&self, machine: usize) -> bool {
        let target = &self.machines[machine];
        let daemon = self.slow_peers.get(&machine).map(|peer| &peer.daemon);
        target.is_up()
            && daemon.is_some_and(|daemon| daemon.process == target.process && daemon.overload.is_overloaded())
    }

    /// Passes a trigger to a running brain and performs its actions. A slow peer queues the trigger instead.
    pub(super) fn react(&mut self, machine: usize, trigger: Trigger) {
        let target = &mut self.machines[machine];
        let now = target.now(self.now_us);
        let process = target.process;
        let Some(brain) = target.brain.as_mut() else { return };
        let Some(SlowPeer { daemon, .. }) = self.slow_peers.get_mut(&machine) else {
            let actions = brain.react(now, trigger);
            self.perform(machine, actions);
            return self.arm(machine);
        };

        if daemon.process != process {
            *daemon = Daemon { process, ..Daemon::default() };
        }
        match trigger {
            // Every drain ends with a check of the deadline.
            Trigger::Woke => {}
            Trigger::Committed { .. } | Trigger::Stored { .. } => daemon.queues[DURABLE].push_back(trigger),
            Trigger::Received { .. } | Trigger::Link { .. } => daemon.queues[MESH].push_back(trigger),
            Trigger::Request { .. } => daemon.queues[CALLS].push_back(trigger),
            _ => daemon.queues[EVENTS].push_back(trigger),
        }
        if !std::mem::replace(&mut daemon.is_busy, true) {
            self.schedule(self.now_us, SimEvent::Serve { machine, process });
        }
    }

    /// Lets a slow peer begin its next step.
    pub(super) fn serve(&mut self, machine: usize, process: u64) {
        let target = &mut self.machines[machine];
        let now = target.now(self.now_us);
        if target.process != process {
            return;
        }
        if target.paused {
            return self.schedule(self.now_us + PAUSED_US, SimEvent::Serve { machine, process });
        }
        let (Some(brain), Some(peer)) = (target.brain.as_mut(), self.slow_peers.get_mut(&machine)) else { return };
        let daemon = &mut peer.daemon;
        let is_due = brain.next_deadline().is_some_and(|due_ms| due_ms <= now.ms);

        // Between two drains, the driver performs the actions, measures its load, and may fall idle.
        if daemon.drain.is_none() {
            if !daemon.actions.is_empty() {
                let actions = std::mem::take(&mut daemon.actions);
                self.perform(machine, actions);
                return self.schedule(self.now_us, SimEvent::Serve { machine, process });
            }
            daemon.measure_load(now.ms, brain.view(now).reconciliation_delay_ms());
            if daemon.is_drained() && !is_due {
                daemon.is_busy = false;
                return self.arm(machine);
            }
        }

        let mut units = 0;
        let mut ready = Vec::new();
        match daemon.next(now.ms, peer.bug != Some(IntakeBug::IgnoreBacklog)) {
            Next::Take(mut trigger) => {
                // The ledger may have changed while the message was queued.
                if let Trigger::Received { message: PeerMessage::Message(message), verified, .. } = &mut trigger {
                    *verified = brain.holds_all_of(message) || brain.is_news(message) && self.signer.verify(message);
                }
                let records = match message_of(&trigger) {
                    Some(message @ Message::Frame(frame)) if brain.is_news(message) => frame.entries.len(),
                    _ => 0,
                };
                let actions = brain.react_queued(now, trigger);
                units = 1 + records + actions.len();
                daemon.actions.extend(actions);
            }
            Next::EndRound => ready = std::mem::take(&mut daemon.actions),
            Next::EndDrain if is_due => {
                let actions = brain.react(now, Trigger::Woke);
                units = 1 + actions.len();
                daemon.actions.extend(actions);
            }
            Next::EndDrain => {}
        }

        let done_us = self.now_us + units as u64 * peer.unit_us;
        self.perform(machine, ready);
        self.schedule(done_us, SimEvent::Serve { machine, process });
    }
}
