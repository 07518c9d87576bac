//! The single runs that their stewards have evicted.
//!
//! A busy cluster has hundreds of thousands of them, so the index holds only a hash of each name.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::base::ids::{AppId, PeerId, ring};

/// The value of an `eviction` record: the namespace, name and generation of each run. Its key is random.
#[derive(Debug, Serialize, Deserialize)]
pub struct Eviction {
    runs: Vec<(String, String, u32)>,
}

impl Eviction {
    pub fn of(runs: &[AppId]) -> Self {
        Self { runs: runs.iter().map(|app| (app.namespace.clone(), app.name.clone(), app.generation)).collect() }
    }

    /// The runs. A deployed app or a framework cannot be evicted, so it is left out.
    pub fn into_runs(self) -> Vec<AppId> {
        let apps = self.runs.into_iter().map(|(namespace, name, generation)| AppId { namespace, name, generation });
        apps.filter(|app| app.is_drawn() && !app.is_framework()).collect()
    }
}

/// The hash of a run's namespace and name, and its generation.
type Fingerprint = (u64, u32);

fn hash_of(namespace: &str, name: &str) -> u64 {
    ring(blake3::Hasher::new().update(namespace.as_bytes()).update(b"/").update(name.as_bytes()).finalize().as_bytes())
}

fn fingerprint(app: &AppId) -> Fingerprint {
    (hash_of(&app.namespace, &app.name), app.generation)
}

/// The runs in all eviction records.
#[derive(Clone, Debug, Default)]
pub struct Evictions {
    records: BTreeMap<(PeerId, String), Vec<Fingerprint>>,
    /// The number of records that name each run. Two stewards may evict the same one.
    runs: BTreeMap<Fingerprint, u32>,
}

impl Evictions {
    /// Replaces the runs of one record.
    pub fn set(&mut self, owner: PeerId, id: &str, runs: &[AppId]) {
        let key = (owner, id.to_string());
        for run in self.records.remove(&key).unwrap_or_default() {
            if let Some(count) = self.runs.remove(&run).filter(|count| *count > 1) {
                self.runs.insert(run, count - 1);
            }
        }
        if !runs.is_empty() {
            let runs: Vec<Fingerprint> = runs.iter().map(fingerprint).collect();
            runs.iter().for_each(|run| *self.runs.entry(*run).or_default() += 1);
            self.records.insert(key, runs);
        }
    }

    pub fn contains(&self, app: &AppId) -> bool {
        !self.runs.is_empty() && self.runs.contains_key(&fingerprint(app))
    }

    /// Whether any evicted run has this name.
    pub fn has_name(&self, namespace: &str, name: &str) -> bool {
        let hash = hash_of(namespace, name);
        self.runs.range((hash, 0)..=(hash, u32::MAX)).next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::ChangeId;

    #[test]
    fn only_single_runs_are_evicted_and_each_record_counts() {
        let app = |generation| AppId { namespace: "default".into(), name: "run".into(), generation };
        let run = app(AppId::draw_generation(&ChangeId([1; 16])));
        let runs = Eviction::of(&[app(1), run.clone(), AppId::of_framework("default", "run")]).into_runs();
        assert_eq!(runs, std::slice::from_ref(&run));
        let (mut evictions, stewards) = (Evictions::default(), [PeerId([1; 32]), PeerId([2; 32])]);
        stewards.iter().for_each(|steward| evictions.set(*steward, "a", &runs));
        assert!(!evictions.contains(&app(run.generation + 1)) && !evictions.has_name("other", "run"));
        for steward in stewards {
            assert!(evictions.contains(&run) && evictions.has_name("default", "run"));
            evictions.set(steward, "a", &[]);
        }
        assert!(!evictions.contains(&run) && evictions.records.is_empty());
    }
}
