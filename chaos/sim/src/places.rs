//! Network segments and NAT, as far as a brain's proofs can tell. Links and messages pass as if the tunnel worked.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

pub use rialto_foresee::engine::attachment::Attachment;
use rialto_foresee::engine::attachment::{ABSENT_US, PORT};
use rialto_protocol::Input;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::place::{PlaceFact, Proof, Segment};

use crate::world::{SimEvent, World};

impl World {
    /// Reports a machine's attachment to its brain, as a daemon does when it starts. An earlier version does not.
    pub(super) fn configure_place(&mut self, machine: usize, is_earlier: bool) {
        let Some(attachment) = self.machines[machine].attachment.as_mut().filter(|_| !is_earlier) else { return };
        attachment.callers.clear();
        let (settings, segments) =
            (attachment.settings.clone(), vec![Segment::new((attachment.address, PORT).into(), 24)]);
        self.tell(
            machine,
            Input::Place(Box::new(PlaceFact::Configured { settings, segments, port: PORT, has_loopback: true })),
        );
    }

    pub(super) fn prove(&mut self, machine: usize, id: u64, peer: PeerId, address: SocketAddr) {
        let (caller, target) = (self.machines[machine].id, self.current(&peer));
        self.machines[machine].attachment.iter_mut().for_each(|attachment| attachment.proofs += 1);
        let call = target.and_then(|target| Some((target, self.source_of_call(machine, target, address.ip())?)));
        let (outcome, delay_us) = match call {
            Some((target, _)) if self.machines[target].paused => (Proof::Unsure, 10_000_000),
            Some((target, source)) => {
                let delay_us = 4 * self.network.delay();
                if let Some(attachment) = &mut self.machines[target].attachment {
                    attachment.callers.insert(caller, source);
                    let called = PlaceFact::Called(attachment.callers.clone());
                    self.report_place(target, delay_us, called);
                }
                (Proof::Answered, delay_us)
            }
            None => (Proof::Absent, ABSENT_US),
        };
        self.report_place(machine, delay_us, PlaceFact::Proof { id, outcome });
    }

    /// The address from which `target` sees a call to `address`, if the call arrives.
    fn source_of_call(&self, machine: usize, target: usize, address: IpAddr) -> Option<IpAddr> {
        let (from, to) = (self.machines[machine].attachment.as_ref()?, self.machines[target].attachment.as_ref()?);
        let source = if from.segment == to.segment && address == to.address {
            from.address
        } else {
            to.public.filter(|public| address == *public)?;
            from.public.unwrap_or(Ipv4Addr::new(198, 51, 100, from.segment))
        };
        (self.machines[target].is_up() && self.network.open_both(machine, target)).then_some(source.into())
    }

    fn report_place(&mut self, machine: usize, delay_us: u64, fact: PlaceFact) {
        let (process, fact) = (self.machines[machine].process, Box::new(fact));
        self.schedule(self.now_us + delay_us, SimEvent::Place { machine, process, fact });
    }

    pub(super) fn deliver_place(&mut self, machine: usize, process: u64, fact: Box<PlaceFact>) {
        match &self.machines[machine] {
            target if target.process != process => {}
            target if target.paused => self.report_place(machine, 100_000, *fact),
            _ => self.tell(machine, Input::Place(fact)),
        }
    }
}
