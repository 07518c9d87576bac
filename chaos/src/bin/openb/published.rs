//! Reads the published results that a replay is compared with.

use std::path::Path;

/// The result of one policy that has a complete view of the cluster.
#[derive(Clone, Debug)]
pub struct Published {
    pub policy: String,
    pub mean: f64,
    pub stdev: f64,
}

/// Returns the published rows for a task file, selected by its name. The list is empty if its directory has no results
/// file.
pub fn published(tasks: &Path) -> Vec<Published> {
    let (Some(folder), Some(workload)) = (tasks.parent(), tasks.file_stem().and_then(|stem| stem.to_str())) else {
        return Vec::new();
    };
    let text = std::fs::read_to_string(folder.join("published_at_full_load.csv")).unwrap_or_default();
    let row = |line: &str| {
        let fields: Vec<&str> = line.split(',').map(str::trim).collect();
        let [of, policy, _seeds, mean, stdev] = fields[..] else { return None };
        let policy = policy.split_once('-').map_or(policy, |(_, name)| name).to_string();
        (of == workload).then_some(Published { policy, mean: mean.parse().ok()?, stdev: stdev.parse().ok()? })
    };
    text.lines().filter_map(row).collect()
}
