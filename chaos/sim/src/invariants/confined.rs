//! Reads the confined runs and claims on a disk. The invariants for the ledger's claims apply to them too.

use std::collections::BTreeMap;
use std::sync::Arc;

use rialto_protocol::base::codec::decode;
use rialto_protocol::base::ids::{AppId, PeerId};
use rialto_protocol::ledger::record::{Kind, Record};
use rialto_protocol::ledger::store_op::Local;
use rialto_protocol::model::Claim;
use serde::Deserialize;

use super::{BRAIN, Invariants, settles};
use crate::World;
use crate::executor::VirtualExecutor;

/// The prefix of the local keys under which a peer stores its confined runs.
pub const KEY_PREFIX: &str = "run/";
/// The same for a machine's confined claims of jobs and frameworks.
pub const CLAIM_PREFIX: &str = "claim/";

/// A confined run on a holder's disk.
#[derive(Debug, Default, Deserialize)]
#[non_exhaustive]
pub struct StoredRun {
    /// `confined`, `published` or `expired`.
    pub stage: String,
    pub holders: Vec<PeerId>,
    pub ended_at: Option<u64>,
    pub records: Vec<Arc<Record>>,
}

/// The entry of a run on a machine's disk.
pub(crate) fn stored(world: &World, at: usize, app: &AppId) -> Option<StoredRun> {
    decode(world.machines[at].disk.local.get(&format!("{KEY_PREFIX}{app}"))?).ok()
}

/// Whether a member holds an app as an unfinished confined run. The views of most peers then lack it.
pub(super) fn is_held(world: &World, app: &AppId) -> bool {
    let mut entries = settles::honest(world).filter_map(|at| stored(world, at, app));
    entries.any(|run| run.stage == "confined" && run.ended_at.is_none())
}

/// The record IDs of the durable claims, by their machine and the key of their run.
pub(super) type ConfinedClaims = BTreeMap<(usize, String), Vec<Arc<str>>>;

impl Invariants {
    /// Checks a machine's own claims in a local value that has become durable, if that is a confined run or claim.
    pub(crate) fn local_durable(
        &mut self,
        at_ms: u64,
        by: (usize, &PeerId),
        local: &Local,
        executor: &VirtualExecutor,
    ) {
        // A deletion says nothing: it follows the claim's end, or accompanies its publication.
        if let Some((id, value)) = local.key.strip_prefix(CLAIM_PREFIX).zip(local.value.as_deref()) {
            return match decode::<Claim>(value) {
                Ok(claim) => self.claim_durable(at_ms, by, &id.into(), Some(claim), executor),
                Err(_) => self.broken(BRAIN, at_ms, format!("m{} wrote a claim that cannot be decoded", by.0)),
            };
        }
        if !local.key.starts_with(KEY_PREFIX) {
            return;
        }
        let (machine, owner) = by;
        let Ok(run) = local.value.as_deref().map_or_else(|| Ok(StoredRun::default()), decode) else {
            return self.broken(BRAIN, at_ms, format!("m{machine} wrote a run that cannot be decoded"));
        };
        let mut held = Vec::new();
        for record in run.records.iter().filter(|record| record.owner == *owner && record.key.kind == Kind::CLAIM) {
            let claim = record.value.as_deref().and_then(|value| decode::<Claim>(value).ok());
            self.claim_durable(at_ms, by, &record.key.id, claim, executor);
            held.push(record.key.id.clone());
        }
        let key = (machine, local.key.clone());
        let before = self.confined_claims.remove(&key).unwrap_or_default();
        // The claims of a published run continue in the ledger.
        for id in before.iter().filter(|id| run.stage != "published" && !held.contains(id)) {
            self.claim_durable(at_ms, by, id, None, executor);
        }
        if !held.is_empty() {
            self.confined_claims.insert(key, held);
        }
    }
}
