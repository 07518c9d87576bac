//! A model of the brains: it creates the volume, fails over, moves copies and restarts their processes.

use std::collections::{BTreeMap, BTreeSet};

use rialto_node_mirror::Input;
use rialto_node_mirror::store::BLOCK;
use rialto_protocol::model::copies::{CopyOrder, Intent, Member};
use rialto_protocol::model::register::Register;

use crate::world::{Event, MACHINES, ProcessEvent, machine_of, peer};
use crate::{Fault, Settings, Verdict, World};

const INTERVAL_MS: u64 = 200;

pub(crate) struct Brain {
    /// The machines that have a copy.
    pub members: BTreeSet<usize>,
    /// The copy that a move will delete.
    pub retiring: Option<usize>,
    pub size: u64,
    pub scrub_since: u64,
    /// Orders that replace the sensible ones until a time.
    pub overrides: BTreeMap<usize, Override>,
}

pub(crate) struct Override {
    pub until: u64,
    pub intent: Intent,
    /// A copy that the order omits.
    pub omits: Option<usize>,
}

impl Brain {
    pub fn new(settings: &Settings) -> Self {
        let members = (0..settings.copies).collect();
        Self { members, retiring: None, size: settings.blocks * BLOCK, scrub_since: 0, overrides: BTreeMap::new() }
    }
}

impl World {
    /// Gives a machine another intent for a time. With `omits`, its order also lacks one of the other copies.
    pub fn order(&mut self, machine: usize, ms: u64, intent: Intent, omits: Option<usize>) {
        self.brain.overrides.insert(machine, Override { until: self.now + ms, intent, omits });
    }

    /// The newest epoch in the copies' reports.
    pub fn epoch(&self) -> u64 {
        self.newest().map_or(0, |register| register.epoch)
    }

    fn newest(&self) -> Option<&Register> {
        let known = self.machines.iter().filter_map(|machine| machine.report.register.as_ref());
        known.max_by_key(|register| (register.epoch, register.version))
    }

    /// Acts as the operator who promotes a copy that has data.
    pub(crate) fn accept_loss(&mut self) {
        if let Some(machine) = self.brain.members.iter().copied().find(|machine| self.report(*machine).is_formatted) {
            let intent = Intent::Promote { epoch: self.epoch(), patience_ms: 0, accept_data_loss: true };
            self.order(machine, 5_000, intent, None);
        }
    }

    pub(crate) fn steer(&mut self) -> Verdict {
        self.schedule(INTERVAL_MS, Event::Brain);
        let now = self.now;
        self.brain.overrides.retain(|_, order| now < order.until);
        self.brain.retiring.take_if(|machine| !self.brain.members.contains(machine));
        for machine in 0..MACHINES {
            if !self.brain.members.contains(&machine) {
                continue;
            }
            self.replace_failed_disk(machine);
            let order = self.order_for(machine);
            if order != self.machines[machine].order {
                self.trace(|| format!("{machine} is ordered {:?} with {} others", order.intent, order.others.len()));
                self.machines[machine].order = order.clone();
                self.tell(machine, 0, ProcessEvent::Input(Input::Order(order)));
            }
            let state = &self.machines[machine];
            if state.process.is_none() && now >= state.down_until && state.order.intent != Intent::Stop {
                self.start(machine)?;
            }
        }
        Ok(())
    }

    fn order_for(&self, machine: usize) -> CopyOrder {
        let (intent, omits) = match self.brain.overrides.get(&machine) {
            Some(order) => (order.intent, order.omits),
            None => self.decide(machine),
        };
        let mut order = CopyOrder::default();
        (order.size, order.min_copies, order.scrub_since) =
            (self.brain.size, self.settings.min_copies, self.brain.scrub_since);
        let others = self.brain.members.iter().filter(|other| **other != machine && Some(**other) != omits);
        (order.others, order.intent) = (others.map(|other| (peer(*other), Member::default())).collect(), intent);
        order
    }

    /// Returns the sensible intent, and the copy that the primary should remove.
    fn decide(&self, machine: usize) -> (Intent, Option<usize>) {
        let is_up =
            |machine: usize| self.machines[machine].process.is_some() && !self.suffers(Fault::Isolation, machine);
        let members = || self.brain.members.iter().copied();
        if self.history.mounts.is_empty() && !members().any(|member| self.report(member).is_formatted) {
            let is_creator = members().find(|member| is_up(*member)) == Some(machine);
            return (if is_creator { Intent::Create } else { Intent::Keep }, None);
        }
        let Some(register) = self.newest() else { return (Intent::Keep, None) };
        let (epoch, primary) = (register.epoch, machine_of(register.primary));
        let can_serve = |machine: usize| {
            let report = self.report(machine);
            is_up(machine) && report.is_formatted && report.fault.is_none() && register.in_sync.contains(&peer(machine))
        };
        if !can_serve(primary) {
            let is_candidate = members().find(|member| can_serve(*member)) == Some(machine);
            let promote = Intent::Promote { epoch, patience_ms: 3_000, accept_data_loss: false };
            return (if is_candidate { promote } else { Intent::Keep }, None);
        }
        let staying = || members().filter(|member| Some(*member) != self.brain.retiring);
        let Some(retiring) = self.brain.retiring.filter(|_| staying().all(can_serve)) else {
            return (Intent::Keep, None);
        };
        // A real brain knows no more than the records, but this one must not destroy the last in-sync copy by mistake.
        let is_removed = self.written.last() == Some(register)
            && register.group == self.group
            && !register.in_sync.contains(&peer(retiring));
        match staying().next() {
            Some(to) if machine == primary && machine == retiring => (Intent::HandOver { epoch, to: peer(to) }, None),
            _ if machine == primary => (Intent::Keep, Some(retiring)),
            _ if machine == retiring && is_removed => (Intent::Delete { is_last: false }, None),
            _ => (Intent::Keep, None),
        }
    }
}
