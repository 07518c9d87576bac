//! Bundles: the claims of one award to a framework, stored in one record.
//!
//! A framework can run thousands of short tasks a second. A record and a tombstone for each would exceed the machine's
//! write budget. A bundle states the common fields once, and its key is reused after its claims are dropped.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::base::codec::{decode, encode};
use crate::base::ids::ClaimId;
use crate::model::{Claim, ClaimState, Health, PortBinding, Resources};

/// The maximum number of claims in a bundle. Every change of one rewrites all.
#[doc(hidden)]
pub const BUNDLE_CLAIMS_MAX: usize = 16;

/// The value of a `bundle` record that is not empty: its first claim, and the differences of the others.
#[derive(Serialize, Deserialize)]
struct Bundle(Claim, Vec<Row>);

/// A claim's id, slot, submission, state, start, end, exit code, and its other fields unless they equal the first's.
#[derive(Serialize, Deserialize)]
struct Row(ClaimId, String, u64, ClaimState, Option<u64>, Option<u64>, Option<i32>, Option<Box<Rest>>);

/// The fields that often are the same for all claims of an award.
#[derive(PartialEq, Serialize, Deserialize)]
struct Rest(
    Resources,
    Vec<ClaimId>,
    Vec<PortBinding>,
    Option<Ipv4Addr>,
    Option<String>,
    Health,
    bool,
    Option<String>,
    u64,
    i32,
);

impl Rest {
    fn of(claim: &Claim) -> Self {
        Self(
            claim.need.clone(),
            claim.takes_over.clone(),
            claim.ports.clone(),
            claim.address,
            claim.image_digest.clone(),
            claim.health,
            claim.oom_killed,
            claim.reason.clone(),
            claim.accepted_at,
            claim.priority,
        )
    }

    fn onto(self, claim: Claim) -> Claim {
        let Rest(need, takes_over, ports, address, image_digest, health, oom_killed, reason, accepted_at, priority) =
            self;
        Claim {
            need,
            takes_over,
            ports,
            address,
            image_digest,
            health,
            oom_killed,
            reason,
            accepted_at,
            priority,
            ..claim
        }
    }
}

/// Encodes claims of one award.
#[doc(hidden)]
pub fn encode_bundle(claims: &[&Claim]) -> Vec<u8> {
    let Some((first, others)) = claims.split_first() else { return Vec::new() };
    let common = Rest::of(first);
    let row = |claim: &&Claim| {
        let rest = Some(Rest::of(claim)).filter(|rest| *rest != common).map(Box::new);
        let Claim { id, submission, state, started_at, ended_at, exit_code, .. } = **claim;
        Row(id, claim.task.slot.clone(), submission, state, started_at, ended_at, exit_code, rest)
    };
    encode(&Bundle(Claim::clone(first), others.iter().map(row).collect()))
}

/// Decodes the value of a `bundle` record. Returns `None` if it is invalid.
pub fn decode_bundle(value: &[u8]) -> Option<Vec<Claim>> {
    if value.is_empty() {
        return Some(Vec::new());
    }
    let Bundle(first, rows) = decode(value).ok()?;
    if !first.task.app.is_framework() || rows.len() >= BUNDLE_CLAIMS_MAX {
        return None;
    }
    let mut claims = vec![first];
    for Row(id, slot, submission, state, started_at, ended_at, exit_code, rest) in rows {
        let mut claim = Claim { id, submission, state, started_at, ended_at, exit_code, ..claims[0].clone() };
        claim.task.slot = slot;
        claims.push(match rest {
            Some(rest) => rest.onto(claim),
            None => claim,
        });
    }
    Some(claims)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::{AppId, TaskId};

    #[test]
    fn a_bundle_keeps_every_claim_and_is_smaller_than_its_claims() {
        let claim = |number: u8| Claim {
            id: ClaimId([number; 16]),
            task: TaskId {
                app: AppId::of_framework("default", "jobs"),
                service: "work".into(),
                slot: number.to_string(),
            },
            submission: number.into(),
            need: Resources::of(100, 1 << 20),
            ..Claim::default()
        };
        let mut claims: Vec<Claim> = (0..BUNDLE_CLAIMS_MAX as u8).map(claim).collect();
        claims[3] = Claim { state: ClaimState::Exited, exit_code: Some(137), oom_killed: true, ..claim(3) };
        claims[4] = Claim { address: Some(Ipv4Addr::LOCALHOST), reason: Some("slow".into()), priority: 4, ..claim(4) };
        let value = encode_bundle(&claims.iter().collect::<Vec<_>>());
        assert!(value.len() * 4 < encode(&claims).len(), "{} bytes", value.len());
        assert_eq!(decode_bundle(&value), Some(claims));
        assert_eq!(decode_bundle(&encode_bundle(&[])), Some(Vec::new()));
        assert_eq!(decode_bundle(&value[..value.len() - 1]), None);
    }
}
