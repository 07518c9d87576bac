//! Applies the records that describe machines, and those that admit and remove them.

use std::sync::Arc;

use super::State;
use super::applied::Applied;
use super::apply::{Value, app_of_change, checked, refused, typed, unreadable};
use crate::base::codec::{decode, encode};
use crate::base::ids::{ClusterId, PeerId};
use crate::brain::context::{Context, Urgency};
use crate::effect::BadInput;
use crate::ledger::index::{Admission, DecodedValue, Departure, Image};
use crate::ledger::record::{Kind, Record};
use crate::model::listeners::Listeners;
use crate::model::place::Place;

impl State {
    pub(super) fn read_machine(&mut self, cx: &mut Context, owner: PeerId, value: Value<'_>) -> Option<Applied> {
        let machine = match value.reading(Kind::MACHINE) {
            DecodedValue::Machine(machine) => machine,
            DecodedValue::Gone => return None,
            _ => return unreadable(cx, owner),
        };
        let (life, has_new_addresses) = (machine.life, self.addresses(&owner) != machine.addresses);
        self.index.machine(owner, machine);
        Some(Applied::Machine { owner, life, has_new_addresses })
    }

    pub(super) fn read_listeners(&mut self, cx: &mut Context, owner: PeerId, value: Option<&[u8]>) -> Option<Applied> {
        let all = Arc::make_mut(&mut self.index.listeners);
        match typed::<Listeners>(cx, owner, value) {
            Some(listeners) => all.insert(owner, listeners.bounded()),
            None => all.remove(&owner),
        };
        Some(Applied::Listeners)
    }

    pub(super) fn read_place(&mut self, cx: &mut Context, owner: PeerId, value: Option<&[u8]>) -> Option<Applied> {
        match checked(cx, owner, value, |_: &Place| true)? {
            Some(place) => drop(self.index.places.insert(owner, Arc::new(place.bounded()))),
            None => drop(self.index.places.remove(&owner)),
        }
        Some(Applied::Place)
    }

    pub(super) fn read_overflow(&mut self, cx: &mut Context, owner: PeerId, value: Option<&[u8]>) -> Option<Applied> {
        match checked(cx, owner, value, |_| true)? {
            Some(setting) => Arc::make_mut(&mut self.index.overflows).insert(owner, setting),
            None => Arc::make_mut(&mut self.index.overflows).remove(&owner),
        };
        Some(Applied::Overflow)
    }

    pub(super) fn read_image(
        &mut self,
        cx: &mut Context,
        owner: PeerId,
        name: &str,
        value: Option<&[u8]>,
    ) -> Option<Applied> {
        let is_added = value.is_some() && !self.index.departed.contains_key(&owner);
        if is_added {
            let image: Image = typed(cx, owner, value)?;
            self.index.images.entry(name.to_string()).or_default().insert(owner, image);
        } else if let Some(machines) = self.index.images.get_mut(name) {
            machines.remove(&owner);
            if machines.is_empty() {
                self.index.images.remove(name);
            }
        }
        Some(Applied::Image { is_added })
    }

    pub(super) fn read_admission(&mut self, cx: &mut Context, owner: PeerId, value: Option<&[u8]>) -> Option<Applied> {
        let admission: Admission = typed(cx, owner, value)?;
        if !self.counts(cx, owner, &admission) {
            return refused(cx, owner, BadInput::Unadmitted);
        }
        let peer = admission.peer;
        self.index.admission(owner, admission);
        Some(Applied::Admission { peer, is_new: self.ledger.admit(peer) })
    }

    /// Whether an admission makes its peer a member. Either an admitted peer wrote it, or it is the founder's own and
    /// the cluster id proves that.
    pub(super) fn counts(&self, cx: &Context, owner: PeerId, admission: &Admission) -> bool {
        is_valid_admission(cx, &owner, admission) && (admission.peer == owner || self.ledger.is_admitted(&owner))
    }

    /// Applies the removal of a peer. If its key was stolen, its records after the given sequence number are discarded.
    pub(super) fn read_departure(&mut self, cx: &mut Context, owner: PeerId, value: Option<&[u8]>) -> Option<Applied> {
        let departure: Departure = typed(cx, owner, value)?;
        let (peer, mut discarded) = (departure.peer, Vec::new());
        // Images can no longer be fetched from that machine.
        self.index.images.retain(|_, machines| {
            machines.remove(&peer);
            !machines.is_empty()
        });
        if let Some(last) = self.index.departure(&departure) {
            for one in self.ledger.cut(&peer, last) {
                cx.store(one.deletion());
                if one.record.key.kind == Kind::CHANGE
                    && let Some(app) = one.record.value.as_deref().and_then(app_of_change)
                {
                    self.index.no_change(&app, peer, &one.record.key);
                }
                discarded.push(one.record.key.clone());
            }
            cx.store_all(self.ledger.numbers(&peer));
        }
        Some(Applied::Departure { by: owner, peer, discarded })
    }

    /// Writes the founder's own admission, once.
    pub(in crate::brain) fn found(&mut self, cx: &mut Context) {
        let Some(nonce) = cx.config().founding else { return };
        if self.ledger.is_admitted(&cx.me()) {
            return;
        }
        let admission = Admission {
            peer: cx.me(),
            cluster: cx.config().cluster,
            invitation: None,
            nonce: Some(nonce),
            at: cx.now().wall,
        };
        cx.write(Kind::ADMISSION, &cx.me().hex(), Some(encode(&admission)), Urgency::Now);
        self.ledger.admit(cx.me());
        self.index.admission(cx.me(), admission);
    }
}

/// Whether an admission is valid, provided that `owner` is a member. Only the founder may admit itself.
fn is_valid_admission(cx: &Context, owner: &PeerId, admission: &Admission) -> bool {
    let is_proved = match &admission.nonce {
        Some(nonce) => admission.peer == *owner && ClusterId::of_founder(owner, nonce) == cx.config().cluster,
        None => admission.peer != *owner,
    };
    admission.cluster == cx.config().cluster && is_proved
}

/// Whether a record leaves all memberships intact. An admission record is permanent. An invalid one could only
/// overwrite a valid one, which peers that start or join later would then miss.
pub(in crate::brain) fn preserves_admissions(cx: &Context, record: &Record) -> bool {
    let is_valid = |value: &[u8]| {
        let admission = decode::<Admission>(value);
        admission.is_ok_and(|one| *record.key.id == *one.peer.hex() && is_valid_admission(cx, &record.owner, &one))
    };
    record.key.kind != Kind::ADMISSION || record.value.as_deref().is_some_and(is_valid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::brain::env::Env;
    use crate::brain::test_support::founder;

    #[test]
    fn images_of_a_removed_machine_are_dropped() {
        let (Env { mut cx, mut state, .. }, gone) = (founder().env, PeerId([9; 32]));
        let (me, image) = (cx.me(), encode(&Image { digest: "sha256:01".into(), bytes: 1, at: 1, layers: Vec::new() }));
        state.read_image(&mut cx, gone, "web:1", Some(&image));
        assert!(state.index.image("web:1").is_some());
        state.read_departure(&mut cx, me, Some(&encode(&Departure { peer: gone, last: None })));
        assert_eq!(state.index.image("web:1"), None);
        state.read_image(&mut cx, gone, "web:1", Some(&image));
        assert_eq!(state.index.image("web:1"), None, "a record that arrives after the removal is ignored");
    }
}
