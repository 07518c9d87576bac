//! The clock, the queue of events and the register.

use std::collections::BTreeMap;
use std::ops::Range;

use rand_chacha::ChaCha8Rng;
use rand_chacha::rand_core::{RngCore, SeedableRng};
use rialto_node_mirror::{Input, LinkId, SyncJob};
use rialto_protocol::base::ids::{PeerId, VolumeId};
use rialto_protocol::model::copies::{CopyReport, Intent};
use rialto_protocol::model::register::{Operation, Register, RegisterRequest};

use crate::brain::Brain;
use crate::disk::SimDisk;
use crate::history::History;
use crate::machine::Machine;
use crate::network::Network;
use crate::{Fault, Settings, Verdict};

pub(crate) const MACHINES: usize = 4;

pub(crate) fn peer(machine: usize) -> PeerId {
    PeerId([machine as u8; 32])
}

pub(crate) fn machine_of(peer: PeerId) -> usize {
    peer.0[0].into()
}

/// What a run has done, so that a test can tell that it has exercised something.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    pub inputs: u64,
    pub flushes: u64,
    pub mounts: u64,
    pub swaps: u64,
    pub snapshots: u64,
    pub kills_of_tasks: u64,
    /// How often a full copy has freed blocks that the primary had discarded.
    pub frees: u64,
    /// The bytes that copies have sent each other.
    pub bytes_sent: u64,
}

/// One volume on a few machines.
pub struct World {
    pub counts: Counts,
    /// Whether the tasks send requests of their own.
    pub has_load: bool,
    pub(crate) settings: Settings,
    pub(crate) now: u64,
    pub(crate) machines: Vec<Machine>,
    pub(crate) network: Network,
    pub(crate) brain: Brain,
    pub(crate) history: History,
    /// When the last fault of each kind ends on each machine.
    pub(crate) faults: BTreeMap<(Fault, usize), u64>,
    pub(crate) stored: Option<Register>,
    pub(crate) group: u64,
    /// Every value that the register has had, oldest first. A rollback does not change this list.
    pub(crate) written: Vec<Register>,
    random: ChaCha8Rng,
    events: BTreeMap<(u64, u64), Event>,
    scheduled: u64,
}

pub(crate) enum Event {
    Brain,
    /// It is dropped if the process has ended.
    Process {
        machine: usize,
        process: u64,
        event: ProcessEvent,
    },
    Swap {
        machine: usize,
        process: u64,
        id: u64,
        operation: Operation,
        accepts_loss: bool,
    },
}

pub(crate) enum ProcessEvent {
    Input(Input),
    /// It is dropped if the link has been reset.
    Delivery {
        link: LinkId,
        input: Input,
    },
    Tick,
    Sync(SyncJob<SimDisk>),
    /// The front end finishes its step.
    Step,
    /// The tasks send their next request.
    Work,
    Resume,
}

impl World {
    pub fn new(settings: Settings) -> Self {
        let mut world = Self {
            counts: Counts::default(),
            has_load: true,
            settings,
            now: 0,
            machines: (0..MACHINES).map(|_| Machine::default()).collect(),
            network: Network::default(),
            brain: Brain::new(&settings),
            history: History::default(),
            faults: BTreeMap::new(),
            stored: None,
            group: 1,
            written: Vec::new(),
            random: ChaCha8Rng::seed_from_u64(settings.seed),
            events: BTreeMap::new(),
            scheduled: 0,
        };
        world.schedule(0, Event::Brain);
        world
    }

    pub fn now(&self) -> u64 {
        self.now
    }

    /// The last report of a machine's copy.
    pub fn report(&self, machine: usize) -> &CopyReport {
        &self.machines[machine].report
    }

    /// The machines in the in-sync set of the last swap.
    pub fn in_sync(&self) -> Vec<usize> {
        self.written.last().iter().flat_map(|register| &register.in_sync).map(|peer| machine_of(*peer)).collect()
    }

    /// The primary of the last swap, if it has mounted the volume.
    pub fn serving(&self) -> Option<usize> {
        let register = self.written.last()?;
        let machine = &self.machines[machine_of(register.primary)];
        let is_current = machine.report.register.as_ref().is_some_and(|known| known.epoch == register.epoch);
        (machine.process.is_some() && machine.report.is_mounted && is_current).then(|| machine_of(register.primary))
    }

    pub fn run(&mut self, ms: u64) -> Verdict {
        self.run_while(ms, |_| true)
    }

    /// Runs until the condition holds, and fails if that takes longer than `ms`.
    pub fn until(&mut self, ms: u64, what: &str, condition: impl Fn(&Self) -> bool) -> Verdict {
        self.run_while(ms, |world| !condition(world))?;
        if condition(self) { Ok(()) } else { Err(format!("no progress: waited {ms} ms for {what}")) }
    }

    pub(crate) fn run_while(&mut self, ms: u64, condition: impl Fn(&Self) -> bool) -> Verdict {
        let end = self.now + ms;
        while condition(self) {
            let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= end) else {
                self.now = end;
                break;
            };
            self.now = next.key().0;
            let result = match next.remove() {
                Event::Brain => self.steer(),
                Event::Process { machine, process, event } => self.on_process_event(machine, process, event),
                Event::Swap { machine, process, id, operation, accepts_loss } => {
                    self.operate(machine, process, id, operation, accepts_loss)
                }
            };
            result.map_err(|violation| format!("at {} ms: {violation}", self.now))?;
        }
        Ok(())
    }

    pub(crate) fn schedule(&mut self, delay: u64, event: Event) {
        self.scheduled += 1;
        self.events.insert((self.now + delay, self.scheduled), event);
    }

    /// Schedules an event for a machine's current process.
    pub(crate) fn tell(&mut self, machine: usize, delay: u64, event: ProcessEvent) {
        self.schedule(delay, Event::Process { machine, process: self.machines[machine].starts, event });
    }

    /// Sends an operation to the lock group.
    pub(crate) fn ask_register(&mut self, machine: usize, id: u64, operation: Operation) {
        let is_lost = operation != Operation::Read && self.suffers(Fault::LostSwaps, machine);
        if let Some(delay) = self.register_delay(machine).filter(|_| !is_lost) {
            let Machine { starts: process, order, .. } = &self.machines[machine];
            let accepts_loss = matches!(order.intent, Intent::Promote { accept_data_loss: true, .. });
            self.schedule(delay, Event::Swap { machine, process: *process, id, operation, accepts_loss });
        }
    }

    fn operate(&mut self, machine: usize, process: u64, id: u64, operation: Operation, accepts_loss: bool) -> Verdict {
        let is_lost = operation != Operation::Read && self.suffers(Fault::LostReplies, machine);
        let before = self.stored.clone();
        let reply = RegisterRequest::new(VolumeId::default(), operation).apply(&mut self.stored, self.group);
        if let Some(delay) = self.register_delay(machine).filter(|_| !is_lost) {
            let event = ProcessEvent::Input(Input::Register { id, reply });
            self.schedule(delay, Event::Process { machine, process, event });
        }
        let Some(value) = self.stored.clone().filter(|_| self.stored != before) else { return Ok(()) };
        self.trace(|| format!("{machine} swaps in {}", describe(&value)));
        self.counts.swaps += 1;
        let may_lose =
            before.is_none_or(|before| before.group != self.group || !before.in_sync.contains(&peer(machine)));
        if accepts_loss && may_lose {
            self.history.forgive(self.written.len());
        }
        self.written.push(value);
        self.check_in_sync_copies()
    }

    /// `None` means that the message is lost.
    fn register_delay(&mut self, machine: usize) -> Option<u64> {
        if self.suffers(Fault::NoQuorum, machine) {
            None
        } else if self.suffers(Fault::SlowRegister, machine) && self.chance(50) {
            self.chance(60).then(|| self.draw(100..9_000))
        } else {
            Some(self.draw(1..15))
        }
    }

    pub(crate) fn draw(&mut self, range: Range<u64>) -> u64 {
        range.start + self.random.next_u64() % (range.end - range.start)
    }

    pub(crate) fn chance(&mut self, percent: u64) -> bool {
        self.draw(0..100) < percent
    }

    pub(crate) fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.draw(0..choices.len() as u64) as usize]
    }

    pub(crate) fn trace(&self, line: impl FnOnce() -> String) {
        if self.settings.is_traced {
            println!("{:>7} {}", self.now, line());
        }
    }
}

pub(crate) fn describe(register: &Register) -> String {
    let Register { epoch, version, group, primary, in_sync, .. } = register;
    let in_sync: Vec<usize> = in_sync.iter().map(|peer| machine_of(*peer)).collect();
    format!("epoch {epoch} version {version} group {group} primary {} of {in_sync:?}", machine_of(*primary))
}
