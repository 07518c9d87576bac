//! Machines that are taken out for good, and what they leave behind.

use std::sync::Arc;

use crate::base::codec::{decode, encode};
use crate::base::ids::{ChangeId, PeerId};
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::effect::{Reply, RequestError};
use crate::ledger::ChangeValue;
use crate::ledger::index::{Admission, Departure};
use crate::ledger::record::{Kind, Stored};
use crate::membership::State;

impl Brain {
    /// Takes a machine out for good. `last`: its key was stolen, and what it wrote after that number counts for nobody.
    pub(in crate::brain) fn depart(
        &mut self,
        request: u64,
        peer: PeerId,
        force: bool,
        last: Option<u64>,
    ) -> Result<(), RequestError> {
        let name = self.state.machine_name(&peer);
        if peer == self.cx.me() {
            return Err(RequestError::Invalid(format!("{name} cannot remove itself: ask another machine")));
        }
        // One that was drained and has said goodbye is as good as gone, though it is not held for down yet.
        let machine = self.state.index().machines.get(&peer);
        let is_done = machine.is_some_and(|machine| machine.draining && machine.restarting_until.is_some());
        if !force && !is_done && self.cluster.members.state(&peer) <= State::Suspect {
            return Err(RequestError::Denied(format!("{name} is up: drain it and stop its peer first, or force it")));
        }
        if last.is_some_and(|last| self.is_let_in_by(&self.cx.me(), &peer, last)) {
            return Err(RequestError::Invalid(format!("{name} let this machine in after that: ask another machine")));
        }
        let mut going = vec![(peer, last)];
        while let Some((peer, last)) = going.pop() {
            going.extend(last.into_iter().flat_map(|last| self.inherit(&peer, last)));
            let (name, value) = (self.state.machine_name(&peer), encode(&Departure { peer, last }));
            self.read_own(Kind::DEPARTURE, &peer.hex(), Some(&value));
            self.cx.write(Kind::DEPARTURE, &peer.hex(), Some(value), Urgency::Now);
            self.note("left", name.clone(), format!("machine {name} is a member no more"));
        }
        self.cx.reply_when_durable(request, Reply::Done);
        Ok(())
    }

    /// Whether a machine is a member by what another wrote after a number.
    fn is_let_in_by(&self, member: &PeerId, by: &PeerId, last: u64) -> bool {
        let chain = self.state.chain_of(member).unwrap_or_default();
        chain.iter().any(|one| one.record.owner == *by && one.record.seq > last)
    }

    /// What is to become of the records that a stolen key wrote after a number. Others have built upon its changes of apps,
    /// which are nothing without them: these stay, as changes of this peer that say whose they were, for people to look
    /// through. Whom it let in goes as it does, and is given back.
    fn inherit(&mut self, peer: &PeerId, last: u64) -> Vec<(PeerId, Option<u64>)> {
        let theirs = self.state.ledger().owner(peer).into_iter().flat_map(|owner| owner.records());
        let cut: Vec<Arc<Stored>> = theirs.filter(|one| one.record.seq > last).cloned().collect();
        let name = self.state.machine_name(peer);
        let mut going = Vec::new();
        for one in cut {
            let (key, Some(value)) = (&one.record.key, one.record.value.as_deref()) else { continue };
            if key.kind == Kind::ADMISSION
                && let Ok(admission) = decode::<Admission>(value)
            {
                // Another may have let it in, too: one who is not there by the same hand.
                let mut others = self.state.ledger().owners().filter(|owner| owner.id != *peer && owner.admitted);
                let is_ours = others.any(|owner| owner.holds_key(key) && !self.is_let_in_by(&owner.id, peer, last));
                going.extend((!is_ours).then_some((admission.peer, Some(0))));
            }
            if key.kind == Kind::CHANGE
                && let Ok(mut change) = decode::<ChangeValue>(value)
            {
                change.summary = format!("{} (written by {name}, whose key was stolen)", change.summary);
                let mut key = key.clone();
                if self.state.ledger().get(&self.cx.me(), &key).is_some() {
                    // One request was sent to both, and each made a change of it.
                    key.id = ChangeId(self.cx.draw16()).hex().into();
                }
                self.state.record_change(&change.app, self.cx.me(), key.clone());
                self.cx.write(Kind::CHANGE, &key.id, Some(encode(&change)), Urgency::Now);
            }
        }
        going
    }
}
