//! Finds the change that took the last replica from a service.

use std::collections::BTreeMap;

use automerge::{Automerge, Change, ChangeHash, ROOT, ReadDoc};

use super::{Document, read_at};

/// A service that has no replicas, and had some earlier.
#[doc(hidden)]
pub struct Emptied {
    pub service: String,
    /// The count before the change. For an autoscaled service, it is the size at that time.
    pub replicas: u32,
    /// The bytes of the change.
    pub change: Vec<u8>,
}

impl Document {
    /// The services that have lost their replicas, without sidecars. No edit writes an unchanged count, so the change is
    /// found however many others have followed it.
    #[doc(hidden)]
    pub fn emptied_services(&mut self) -> Vec<Emptied> {
        let spec = self.spec.clone();
        let empty = spec.services.iter().filter(|(_, one)| one.replicas == 0 && one.sidecar_of().is_none());
        let empty: Vec<&String> = empty.map(|(name, _)| name).collect();
        if empty.is_empty() {
            return Vec::new();
        }
        let doc = self.take_open();
        let mut by_change: BTreeMap<ChangeHash, Vec<&String>> = BTreeMap::new();
        for (hash, name) in empty.into_iter().filter_map(|name| Some((last_scaling(&doc, name)?, name))) {
            by_change.entry(hash).or_default().push(name);
        }
        let mut found = Vec::new();
        for bytes in self.changes.iter().rev().map(|bytes| bytes.to_vec()) {
            if by_change.is_empty() {
                break;
            }
            let Ok(change) = Change::from_bytes(bytes.clone()) else { continue };
            let Some(names) = by_change.remove(&change.hash()) else { continue };
            let Some(before) = read_at(&doc, change.deps()) else { continue };
            found.extend(names.into_iter().filter_map(|name| {
                let replicas = before.services.get(name)?.replicas;
                (replicas > 0).then(|| Emptied { service: name.clone(), replicas, change: bytes.clone() })
            }));
        }
        self.open = Some(Box::new(doc));
        found
    }
}

/// The change that wrote a service's current replica count.
fn last_scaling(doc: &Automerge, service: &str) -> Option<ChangeHash> {
    let (_, services) = doc.get(ROOT, "services").ok()??;
    let (_, fields) = doc.get(&services, service).ok()??;
    let (_, operation) = doc.get(&fields, "replicas").ok()??;
    doc.hash_for_opid(&operation)
}
