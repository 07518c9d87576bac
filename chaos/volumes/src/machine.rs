//! The process of one copy: it starts, feeds the state machine, carries out its outputs, and dies.

use rialto_node_mirror::store::{self, BLOCK, Error, Layout, Store};
use rialto_node_mirror::{InjectedBug, Input, Mirror, Output};
use rialto_protocol::Now;
use rialto_protocol::model::copies::{CopyOrder, CopyReport, Role};

use crate::disk::SimDisk;
use crate::tasks::Front;
use crate::world::{ProcessEvent, describe, machine_of, peer};
use crate::{Fault, Verdict, World};

#[derive(Default)]
pub(crate) struct Machine {
    pub disk: SimDisk,
    pub process: Option<Process>,
    /// Identifies the current process.
    pub starts: u64,
    pub down_until: u64,
    /// The fault that follows when the disk's countdown ends, and its duration.
    pub crash: Option<(Fault, u64)>,
    pub order: CopyOrder,
    pub report: CopyReport,
}

pub(crate) struct Process {
    pub mirror: Mirror<SimDisk>,
    pub front: Front,
    /// What has happened while the process is paused.
    deferred: Vec<ProcessEvent>,
}

impl World {
    pub(crate) fn start(&mut self, machine: usize) -> Verdict {
        let (disk, random) = (self.machines[machine].disk.clone(), self.draw(0..u64::MAX));
        let size = self.machines[machine].order.size.max(BLOCK);
        let store = match Store::open(disk.clone(), self.store_bug()) {
            Err(Error::Missing) => Store::create(disk.clone(), Layout::SMALL, size, &[], self.store_bug()),
            opened => opened,
        };
        match store.and_then(|store| Mirror::open(peer(machine), store, random, self.clock(machine), self.settings.bug))
        {
            Ok(mirror) => {
                self.trace(|| format!("{machine} starts"));
                self.machines[machine].starts += 1;
                self.machines[machine].process =
                    Some(Process { mirror, front: Front::default(), deferred: Vec::new() });
                self.tell(machine, 1, ProcessEvent::Tick);
                self.input(machine, Input::Order(self.machines[machine].order.clone()))
            }
            Err(_) if disk.has_crashed() => {
                self.end_process(machine, Fault::PowerLoss, 0);
                Ok(())
            }
            Err(Error::Full) => Ok(()),
            Err(error) => Err(format!("the copy of machine {machine} does not open: {error}")),
        }
    }

    pub(crate) fn store_bug(&self) -> Option<store::Bug> {
        if let Some(InjectedBug::Store(bug)) = self.settings.bug { Some(bug) } else { None }
    }

    /// The machines' wall clocks disagree by minutes.
    fn clock(&self, machine: usize) -> Now {
        Now { ms: self.now, wall: self.now + [500_000, 100_000, 900_000, 300_000][machine] }
    }

    /// A killed process closes its links and leaves the page cache. A power loss does neither.
    pub(crate) fn end_process(&mut self, machine: usize, how: Fault, ms: u64) {
        self.trace(|| format!("{machine} ends by {how:?} for {ms} ms"));
        if how == Fault::Kill {
            self.links_of(machine).into_iter().for_each(|link| self.close(machine, link));
            self.machines[machine].disk.revive();
        } else {
            let seed = self.draw(0..u64::MAX);
            self.machines[machine].disk.power_loss(seed);
        }
        self.history.may_hide_flips |= !self.history.flipped.is_empty();
        let Machine { process, starts, down_until, crash, .. } = &mut self.machines[machine];
        (*process, *crash, *down_until) = (None, None, self.now + ms);
        *starts += 1;
    }

    pub(crate) fn on_process_event(&mut self, machine: usize, number: u64, event: ProcessEvent) -> Verdict {
        let pause_ms = self.fault_ms(Fault::Pause, machine);
        let Machine { process, starts, .. } = &mut self.machines[machine];
        let Some(process) = process.as_mut().filter(|_| *starts == number) else { return Ok(()) };
        if pause_ms > 0 {
            let needs_resume = process.deferred.is_empty() || matches!(event, ProcessEvent::Resume);
            process.deferred.push(event);
            if needs_resume {
                self.tell(machine, pause_ms, ProcessEvent::Resume);
            }
            return Ok(());
        }
        if !process.deferred.is_empty() {
            let events = std::mem::take(&mut process.deferred).into_iter().chain([event]);
            return events.into_iter().try_for_each(|event| self.on_process_event(machine, number, event));
        }
        match event {
            ProcessEvent::Input(input) => self.input(machine, input),
            ProcessEvent::Delivery { link, input } if self.deliver(machine, link, &input) => self.input(machine, input),
            ProcessEvent::Delivery { .. } | ProcessEvent::Resume => Ok(()),
            ProcessEvent::Tick => {
                let Some(process) = &self.machines[machine].process else { return Ok(()) };
                self.tell(machine, process.mirror.tick_ms(), ProcessEvent::Tick);
                self.input(machine, Input::Tick)?;
                self.check_waits(machine)
            }
            ProcessEvent::Sync(job) => {
                let (result, delay) = (job.run(), self.sync_delay(machine));
                self.tell(machine, delay, ProcessEvent::Input(Input::Synced(result)));
                self.notice_crash(machine);
                Ok(())
            }
            ProcessEvent::Step => self.finish_step(machine),
            ProcessEvent::Work => self.work(machine),
        }
    }

    /// A sync takes effect at some point between its start and its end.
    fn sync_delay(&mut self, machine: usize) -> u64 {
        match self.fault_ms(Fault::StuckDisk, machine) {
            0 if self.suffers(Fault::SlowDisk, machine) => self.draw(0..1_500),
            0 => self.draw(0..8),
            ms => ms,
        }
    }

    /// Ends a process whose disk has reached the point of its crash. Returns whether it has.
    fn notice_crash(&mut self, machine: usize) -> bool {
        let Machine { crash, disk, .. } = &self.machines[machine];
        let Some((how, ms)) = crash.filter(|_| disk.has_crashed()) else { return false };
        self.end_process(machine, how, ms);
        true
    }

    pub(crate) fn input(&mut self, machine: usize, input: Input) -> Verdict {
        self.limit_disk(machine);
        let (now, mut outputs) = (self.clock(machine), Vec::new());
        let full_image = self.full_image_bytes(machine);
        let Some(process) = &mut self.machines[machine].process else { return Ok(()) };
        process.front.is_killed |= matches!(input, Input::Killed);
        process.mirror.handle(now, input, &mut outputs);
        self.counts.inputs += 1;
        if let Some(before) = full_image {
            self.check_freed(machine, before)?;
        }
        if self.notice_crash(machine) {
            return Ok(());
        }
        // The report comes last, but the checks of the other outputs need it.
        if let Some(Output::Report(report)) = outputs.iter().rfind(|output| matches!(output, Output::Report(_))) {
            self.on_report(machine, report)?;
        }
        for output in outputs {
            match output {
                Output::Reply { id, result } => self.on_reply(machine, id, result)?,
                Output::Send { link, frame } => self.send(machine, link, frame)?,
                Output::Connect(other) => self.connect(machine, machine_of(other)),
                Output::Close(link) => self.close(machine, link),
                Output::Sync(job) => {
                    let delay = self.sync_delay(machine);
                    self.tell(machine, delay, ProcessEvent::Sync(job));
                }
                Output::Register { id, operation } => self.ask_register(machine, id, operation),
                Output::Step(step) => self.begin_step(machine, step)?,
                Output::Kill => {
                    self.counts.kills_of_tasks += 1;
                    let delay = self.draw(1..300);
                    self.tell(machine, delay, ProcessEvent::Input(Input::Killed));
                }
                _ => {}
            }
        }
        match self.machines[machine].report.role {
            Role::Stopped => self.end_process(machine, Fault::Kill, 0),
            Role::Deleted => {
                self.wipe(machine);
                self.brain.members.remove(&machine);
            }
            _ => {}
        }
        Ok(())
    }

    fn on_report(&mut self, machine: usize, report: &CopyReport) -> Verdict {
        self.trace(|| {
            let CopyReport { role, is_formatted, is_mounted, blocked, fault, .. } = report;
            let resyncing: Vec<_> = report.resyncing.iter().map(|(peer, percent)| (machine_of(*peer), percent)).collect();
            let register = report.register.as_ref().map(describe).unwrap_or_default();
            format!("{machine} is {role:?} whole {is_formatted} mounted {is_mounted} {register} {resyncing:?} {blocked:?} {fault:?}")
        });
        self.machines[machine].report = report.clone();
        let is_broken =
            self.machines[machine].disk.has_crashed() || self.faults.contains_key(&(Fault::StuckDisk, machine));
        match &report.fault {
            Some(rialto_protocol::model::copies::Fault::Failed(message)) if !is_broken => {
                Err(format!("the copy of machine {machine} has failed on a sound disk: {message}"))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn wipe(&mut self, machine: usize) {
        self.end_process(machine, Fault::PowerLoss, 0);
        self.machines[machine].disk = SimDisk::new();
        self.machines[machine].report = CopyReport::default();
    }
}
