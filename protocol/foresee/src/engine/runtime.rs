//! The part of a simulated daemon that no fault changes: its timer, its requests, and the delays of its reports.

use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::event::Request;
use rialto_protocol::ledger::store_op::StoreOp;
use rialto_protocol::model::volume_move::Transfer;
use rialto_protocol::view::View;
use rialto_protocol::{Brain, Event};

use super::disk::Completion;
use super::executor::{ContainerStep, Todo};
use super::machine::Requester;
use super::network::Network;
use super::{Copies, Driver, EngineEvent, Joining, Leases, Links, Transactions};

/// A brain that requests more wake-ups than this within one millisecond is spinning.
const SPINS_MAX: u32 = 1_000;

/// Routes events to the brains and to the models around them.
pub trait Runtime: Driver {
    /// Performs an event that is due.
    fn handle(&mut self, event: EngineEvent) {
        match event {
            EngineEvent::Keep { machine, process, claim, due_ms } => self.keep(machine, process, claim, due_ms),
            EngineEvent::Asked { machine, process, claim, number, ask } => {
                self.asked(machine, process, claim, number, ask);
            }
            EngineEvent::Answered { machine, process, claim, number, answer } => {
                self.lease_answered(machine, process, claim, number, answer);
            }
            EngineEvent::Transaction { request, reply_to } => self.serve_transaction(request, reply_to),
            EngineEvent::Copies => self.step_copies(),
            EngineEvent::Wake { machine, process, due_ms } => self.wake(machine, process, due_ms),
            EngineEvent::Durable { machine, process, number } => self.durable(machine, process, number),
            EngineEvent::Feed { machine, process, event } => {
                if self.machines()[machine].process == process {
                    self.feed(machine, event);
                }
            }
            EngineEvent::Tell { machine, process, input } => {
                if self.machines()[machine].process == process {
                    self.tell(machine, *input);
                }
            }
            EngineEvent::Container { machine, boot, claim, course } => {
                self.container_moves(machine, boot, claim, course)
            }
            EngineEvent::Measure { machine, process } => self.measure(machine, process),
            EngineEvent::Hello { newcomer } => self.hello(newcomer),
            EngineEvent::Admit { newcomer, introducer, secret_hash, invitation } => {
                self.admit(newcomer, introducer, secret_hash, invitation);
            }
            EngineEvent::Start { machine } => self.start(machine),
            EngineEvent::Dial { pair } => self.consider(pair),
            EngineEvent::Dialed { pair, epoch } => self.dialed(pair, epoch),
            EngineEvent::Noticed { pair, side } => self.noticed(pair, side),
            EngineEvent::Unwanted { pair, epoch } => self.unwanted(pair, epoch),
        }
    }

    /// The view of a running brain.
    fn view(&self, machine: usize) -> Option<View<'_>> {
        let target = &self.machines()[machine];
        target.brain.as_ref().map(|brain| brain.view(target.now(self.now_us())))
    }

    /// Tells a brain that has just started about its copies and containers, and dials its links.
    fn finish_start(&mut self, machine: usize, process: u64) {
        self.adopt_copies(machine);
        let mut at_us = self.now_us();
        for (claim, report) in self.machines()[machine].executor.found() {
            at_us += self.rng().between(100, 3_000);
            self.schedule(at_us, EngineEvent::Feed { machine, process, event: Event::Task { claim, report } });
        }
        at_us += self.rng().between(100, 3_000);
        self.schedule(at_us, EngineEvent::Feed { machine, process, event: Event::TasksFound });
        self.schedule(at_us + 1_000, EngineEvent::Measure { machine, process });
        self.arm(machine);
        for other in 0..self.machines().len() {
            if self.is_wanted(Network::pair(machine, other)) {
                self.consider_soon(machine, other);
            }
        }
    }

    fn request(&mut self, machine: usize, requester: Requester, request: Request) {
        let target = &mut self.machines_mut()[machine];
        if !target.is_up() {
            return;
        }
        target.next_request += 1;
        let id = target.next_request;
        target.asked.insert(id, requester);
        self.feed(machine, Event::Request { id, request });
    }

    fn wake(&mut self, machine: usize, process: u64, due_ms: u64) {
        let now_us = self.now_us();
        let target = &mut self.machines_mut()[machine];
        if target.process != process || target.armed != Some(due_ms) || target.paused {
            return;
        }
        target.armed = None;
        let now_ms = target.now(now_us).ms;
        let due = target.brain.as_ref().and_then(Brain::next_deadline);
        match due {
            Some(due) if due <= now_ms => self.feed(machine, Event::Woke),
            _ => self.arm(machine),
        }
    }

    /// Schedules a wake-up if the brain's deadline is earlier than the scheduled one.
    fn arm(&mut self, machine: usize) {
        let now_us = self.now_us();
        let target = &mut self.machines_mut()[machine];
        let Some(due) = target.brain.as_ref().and_then(Brain::next_deadline) else { return };
        if target.paused || target.armed.is_some_and(|armed| armed <= due) {
            return;
        }
        let now_ms = target.now(now_us).ms;
        target.spins = if due <= now_ms { target.spins + 1 } else { 0 };
        if target.spins > SPINS_MAX {
            let text = format!(
                "m{machine} is spinning: it keeps requesting a wake-up at {due} ms, and the time is {now_ms} ms"
            );
            self.brain_failed(text);
            return;
        }
        target.armed = Some(due);
        let process = target.process;
        let at_us = target.world_us(due);
        self.schedule(at_us, EngineEvent::Wake { machine, process, due_ms: due });
    }

    fn feed_soon(&mut self, machine: usize, mean_us: u64, event: Event) {
        let process = self.machines()[machine].process;
        let at_us = self.now_us() + 1 + self.rng().exponential(mean_us);
        self.schedule(at_us, EngineEvent::Feed { machine, process, event });
    }

    /// Queues a transaction on a machine's disk. One that nobody waits for is written late.
    fn write(&mut self, machine: usize, ops: Vec<StoreOp>, then: Completion) {
        let (low_us, high_us) = if matches!(then, Completion::Nothing) { (1_000, 1_000_000) } else { (100, 5_000) };
        let target = &mut self.machines_mut()[machine];
        let process = target.process;
        let number = target.disk.write(ops, then);

        let at_us = self.now_us() + self.rng().between(low_us, high_us);
        self.schedule(at_us, EngineEvent::Durable { machine, process, number });
    }

    /// Draws the duration of a step of a volume move, in µs.
    fn draw_transfer_us(&mut self, transfer: &Transfer) -> u64 {
        let mean_us = match transfer {
            Transfer::Copy { is_last: true, .. } => 300_000,
            Transfer::Copy { .. } => 1_000_000,
            Transfer::Check { .. } | Transfer::Delete { .. } | Transfer::Cancel => 100_000,
        };
        self.rng().exponential(mean_us)
    }

    /// Schedules what an executor call has left to do.
    fn container_todo(&mut self, machine: usize, claim: ClaimId, todo: Todo) {
        if let Some(report) = todo.report {
            // An executor reports in order. If the next check's report overtook this one, the task would never be healthy.
            let checks = todo.later.iter().filter(|(_, step)| matches!(step, ContainerStep::Check { .. }));
            let delay_us =
                checks.fold(1 + self.rng().exponential(300), |delay_us, (after_us, _)| delay_us.min(*after_us));
            let process = self.machines()[machine].process;
            self.schedule(
                self.now_us() + delay_us,
                EngineEvent::Feed { machine, process, event: Event::Task { claim, report } },
            );
        }
        for (after_us, course) in todo.later {
            let boot = self.machines()[machine].boot;
            self.schedule(self.now_us() + after_us, EngineEvent::Container { machine, boot, claim, course });
        }
    }

    /// Reports a machine's load, images and disk, as the daemon does every few seconds.
    fn measure(&mut self, machine: usize, process: u64) {
        if self.machines()[machine].process != process {
            return;
        }
        let load_millis = 50 * self.machines()[machine].executor.live.len() as u64;
        let images = self.machines()[machine].images.clone();
        let disk_full = self.machines()[machine].short;
        self.feed(machine, Event::Measured { load_millis, images, disk_full });
        let next = self.now_us() + self.rng().between(4_500_000, 5_500_000);
        self.schedule(next, EngineEvent::Measure { machine, process });
    }

    /// Deduplicates the identical state of all brains, which saves memory in large worlds.
    fn share(&mut self) {
        let mut brains = self.machines_mut().iter_mut().filter_map(|machine| machine.brain.as_mut());
        if let Some(first) = brains.next() {
            brains.for_each(|brain| brain.share(first));
        }
    }
}

impl<T: Driver> Runtime for T {}
