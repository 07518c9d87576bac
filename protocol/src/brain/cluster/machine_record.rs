//! This machine's own record in the ledger, and the requests that change it: describe and drain.

use std::sync::Arc;

use crate::base::codec::encode;
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::effect::{Reply, RequestError};
use crate::event::Description;
use crate::ledger::record::Kind;
use crate::model::Machine;

impl Brain {
    pub(in crate::brain) fn drain(&mut self, request: u64, on: bool) -> Result<(), RequestError> {
        let Some(mut machine) = self.own_machine() else {
            return Err(RequestError::Invalid("this machine has not registered itself yet; try again shortly".into()));
        };
        if machine.draining != on || machine.switched_off {
            (machine.draining, machine.switched_off) = (on, false);
            self.write_machine(machine);
        }
        self.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    pub(in crate::brain) fn describe(&mut self, request: u64, description: Description) -> Result<(), RequestError> {
        self.resources.set_range(description.network);
        self.dirty.mark_subnets();
        let held = self.state.index().machines.get(&self.cx.me()).map(Arc::as_ref);
        let machine = Machine {
            name: description.name,
            addresses: description.addresses,
            labels: description.labels,
            label_overrides: Default::default(),
            capacity: description.capacity,
            allows: description.allows,
            protocol: self.cx.protocol(),
            version: description.version,
            life: held.map_or(1, |held| held.life),
            life_since: held.map_or(self.cx.now().wall, |held| held.life_since),
            draining: held.is_some_and(|held| held.draining),
            switched_off: held.is_some_and(|held| held.switched_off),
            restarting_until: None,
            executor: description.executor,
            // The subnet step of the same tick corrects this if necessary.
            network: held.and_then(|held| held.network).filter(|_| description.network.is_some()),
        };
        let machine = super::machine_labels::carry_over(held, machine);
        if held == Some(&machine) && !self.must_prove_skip() {
            self.take_description(&machine);
        } else {
            self.write_machine(machine);
        }
        self.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    /// A copy of this machine's record, for the caller to modify and write back.
    pub(in crate::brain) fn own_machine(&self) -> Option<Machine> {
        self.state.index().machines.get(&self.cx.me()).map(|machine| Machine::clone(machine))
    }

    pub(in crate::brain) fn write_machine(&mut self, machine: Machine) {
        let value = encode(&machine);
        self.take_description(&machine);
        self.write_and_read(Kind::MACHINE, "", Some(value), Urgency::Now);
    }
}
