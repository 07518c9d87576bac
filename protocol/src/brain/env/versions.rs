//! Protocol versions in a cluster that is upgraded one peer at a time.
//!
//! A feature that older peers would misread is refused until every member supports it. Its first use writes a
//! [`ProtocolFloor`], and from then on older peers cannot join.
//!
//! # Invariants
//!
//! - A feature that older peers would misread goes through this module, which refuses it until every member supports
//!   it. `wire/features.rs` lists those of apps.

use super::Env;
use crate::base::codec::encode;
use crate::brain::context::Urgency;
use crate::effect::RequestError;
use crate::ledger::floor::ProtocolFloor;
use crate::ledger::record::Kind;

impl Env {
    /// Allows a feature that needs `protocol` if every member supports that version, and keeps older peers from joining
    /// afterwards. Call it after all other checks of a request. `feature` is the subject of the error message.
    pub(in crate::brain) fn require_protocol(&mut self, protocol: u32, feature: &str) -> Result<(), RequestError> {
        self.check_protocol(protocol, feature)?;
        self.raise_floor(protocol, feature);
        Ok(())
    }

    /// Like [`Env::require_protocol`], but writes nothing.
    pub(in crate::brain) fn check_protocol(&self, protocol: u32, feature: &str) -> Result<(), RequestError> {
        self.state.older_members_refusal(protocol, feature).map_or(Ok(()), |refusal| Err(RequestError::Denied(refusal)))
    }

    /// Keeps peers below `protocol` from joining. The caller has checked that every member supports it.
    pub(in crate::brain) fn raise_floor(&mut self, protocol: u32, feature: &str) {
        if self.state.floor().is_none_or(|floor| floor.protocol < protocol) {
            let floor = ProtocolFloor { protocol, feature: feature.into() };
            self.write_and_apply(Kind::FLOOR, "", Some(encode(&floor)), Urgency::Now);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::base::ids::PeerId;
    use crate::brain::Brain;
    use crate::brain::test_support::{founder, machine};
    use crate::ledger::index::Departure;
    use crate::model::Machine;
    use crate::wire::PROTOCOL;

    fn add(brain: &mut Brain, number: u8, protocol: u32) -> PeerId {
        let peer = PeerId([number; 32]);
        brain.index_mut().machine(peer, Arc::new(Machine { name: format!("m{number}"), protocol, ..machine(0) }));
        peer
    }

    #[test]
    fn a_feature_waits_for_older_members_and_then_excludes_older_peers() {
        let mut brain = founder();
        let (upgraded, removed) = (add(&mut brain, 2, PROTOCOL - 1), add(&mut brain, 3, PROTOCOL - 1));
        add(&mut brain, 4, PROTOCOL);
        let refusal = brain.env.require_protocol(PROTOCOL, "the feature").unwrap_err().to_string();
        assert!(refusal.starts_with("the feature needs") && refusal.contains("on m2, m3, or"), "{refusal}");
        assert_eq!(brain.view(brain.now()).protocol_refusal(PROTOCOL - 1), None, "a refusal sets no floor");

        add(&mut brain, 2, PROTOCOL);
        brain.index_mut().departure(&Departure { peer: removed, last: None });
        assert!(brain.env.state.supports(&upgraded, PROTOCOL));
        assert_eq!(brain.env.require_protocol(PROTOCOL, "the feature"), Ok(()));
        let view = brain.view(brain.now());
        assert!(view.protocol_refusal(PROTOCOL - 1).unwrap().contains("the feature"));
        assert_eq!(view.protocol_refusal(PROTOCOL), None);
    }

    #[test]
    fn status_names_an_older_peer_that_joined_during_a_partition() {
        let mut brain = founder();
        brain.env.require_protocol(PROTOCOL, "the feature").unwrap();
        add(&mut brain, 2, PROTOCOL - 1);
        let warnings = brain.view(brain.now()).status().warnings;
        assert!(warnings.iter().any(|warning| warning.contains("upgrade rialtod on m2")), "{warnings:?}");
    }
}
