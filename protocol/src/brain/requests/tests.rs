//! Tests of the size limits on changes.

use super::*;
use crate::brain::test_support::{app, founder};
use crate::ledger::record::{Proof, Record, RecordKey, SCHEMA, Signature};

#[test]
fn peer_at_its_storage_quota_accepts_only_removals() {
    let mut brain = founder();
    let (shop, scale) = (app("shop"), Edit::Replicas { service: None, replicas: 2, at: 0 });
    assert_eq!(fits(&brain.env, &shop, &scale), Ok(()));
    // The keys share one string, so the records count as 256 MiB but use 2 MiB of memory.
    let id: Arc<str> = "x".repeat(2 << 20).into();
    for kind in 100..228 {
        let key = RecordKey { kind: Kind(kind), id: id.clone() };
        let record = Record { owner: brain.env.cx.me(), key, seq: kind.into(), stamp: 0, schema: SCHEMA, value: None };
        let proof = Proof { prev: 0, path: Vec::new(), signature: Signature([0; 64]) };
        brain.ledger_mut().restore(Arc::new(Stored::new(Arc::new(record), proof)));
    }
    assert!(matches!(fits(&brain.env, &shop, &scale), Err(RequestError::Invalid(_))));
    assert_eq!(fits(&brain.env, &shop, &Edit::Delete), Ok(()));
}
