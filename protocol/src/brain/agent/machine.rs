//! Takes over this machine's description, and derives whether the machine accepts tasks.

use super::Agent;
use crate::base::codec::encode;
use crate::base::ids::AppId;
use crate::brain::context::Urgency;
use crate::brain::env::{Env, Signal};
use crate::brain::rules;
use crate::ledger::record::Kind;
use crate::model::{Executor, Machine};
use crate::wire::market::{DeclineReason, full};

impl Agent {
    pub(in crate::brain) fn write_machine(&mut self, env: &mut Env, machine: Machine) {
        let value = encode(&machine);
        self.take_description(env, &machine);
        env.write_and_apply(Kind::MACHINE, "", Some(value), Urgency::Now);
    }

    /// Applies the machine record to the bidder.
    pub(in crate::brain) fn take_description(&mut self, env: &mut Env, machine: &Machine) {
        self.bidder.describe(machine);
        env.signal(Signal::Described);
        self.null = machine.executor == Executor::Null;
        self.no_executor = match &machine.executor {
            Executor::None(reason) => Some(reason.clone()),
            _ => None,
        };
        self.update_availability(machine.draining);
        if machine.draining {
            self.return_spare_rights(env);
        }
    }

    pub(super) fn update_availability(&mut self, draining: bool) {
        self.bidder.closed = self.obstacle(draining);
    }

    /// Why this machine refuses a service's tasks. A drain does not refuse those that [`rules::ignores_drain`] names.
    pub(super) fn closed_to(&self, env: &Env, app: &AppId, service: &str) -> Option<DeclineReason> {
        let closed = self.bidder.closed.clone()?;
        let spec = env.state.desired_service(app, service).filter(|_| closed == DeclineReason::Draining);
        let is_exempt = spec.is_some_and(|spec| rules::ignores_drain(env, app, &env.cx.me(), spec));
        if is_exempt { self.obstacle(false) } else { Some(closed) }
    }

    fn obstacle(&self, draining: bool) -> Option<DeclineReason> {
        if let Some(reason) = &self.no_executor {
            Some(DeclineReason::NoExecutor(reason.clone()))
        } else if draining {
            Some(DeclineReason::Draining)
        } else if !self.found {
            Some(DeclineReason::NoExecutor("still recovering its tasks after a restart".into()))
        } else if self.task_range.is_some() && self.bidder.subnet.is_none() {
            Some(DeclineReason::NoExecutor("no subnet is available for its tasks".into()))
        } else if !self.strays.is_empty() {
            Some(DeclineReason::NoExecutor("still stopping the tasks of its previous identity".into()))
        } else {
            self.disk_full.then(|| DeclineReason::Full(full::DISK.into()))
        }
    }

    /// Notes the disk's free space for the next clock report. Only the first measurement causes a report.
    pub(in crate::brain) fn free_space_measured(&mut self, env: &mut Env, bytes: u64) {
        if self.disk_free.replace(bytes).is_none() {
            env.signal(Signal::DiskChanged);
        }
    }

    pub(in crate::brain) fn volume_space_measured(&mut self, bytes: u64) {
        self.volume_disk_free = Some(bytes);
    }

    pub(crate) fn volume_disk_free(&self) -> Option<u64> {
        self.volume_disk_free
    }

    pub(crate) fn disk_free(&self) -> Option<u64> {
        self.disk_free
    }

    pub(in crate::brain) fn measured(&mut self, env: &mut Env, load_millis: u64, images: Vec<String>, disk_full: bool) {
        self.bidder.load_millis = load_millis;
        self.images = images.into_iter().collect();
        if std::mem::replace(&mut self.disk_full, disk_full) != disk_full {
            env.signal(Signal::DiskChanged);
            self.update_availability(drains(env));
            // Work that was declined while the disk was full may fit now.
            self.capacity_freed |= !disk_full;
            env.dirty.mark_capacity();
        }
        if disk_full {
            self.stop_for_disk_space(env);
        }
    }
}

pub(super) fn drains(env: &Env) -> bool {
    env.state.is_draining(&env.cx.me())
}
