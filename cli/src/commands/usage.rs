//! `rialto usage`: compares each namespace's allocation with its measured use and its quota.

use std::collections::BTreeSet;

use rialto_client::Client;
use rialto_protocol::api::{ClusterUsage, UsageRow, listed};
use rialto_protocol::model::resources::{CPU_MILLIS, DISK_BYTES, MEMORY_BYTES};

use crate::exit::Failure;
use crate::output::{Output, one_line, report};
use crate::{amounts, table};

const HEADER: [&str; 10] =
    ["NAMESPACE", "RESOURCE", "ALLOCATED", "SPARE", "USED", "GUARANTEED", "LIMIT", "SHARE", "WEIGHT", "PENDING"];
/// The resources that are shown for every namespace. They and disk space are measured.
const MEASURED: [&str; 2] = [CPU_MILLIS, MEMORY_BYTES];

pub async fn usage(client: &Client, out: Output) -> Result<(), Failure> {
    let usage = client.usage().await?.data;
    if !usage.unanswered.is_empty() {
        let machines = one_line(&listed(usage.unanswered.iter().cloned()));
        report(format!("no measurement from {machines}; the tasks and volumes there are missing from the use"));
    }
    out.data(&usage, || format(&usage))
}

fn format(usage: &ClusterUsage) -> String {
    let rows: Vec<Vec<String>> = usage.namespaces.iter().flat_map(|row| lines(usage, row)).collect();
    table::table(&HEADER, &["SPARE"], &rows)
}

/// One line for each resource of a namespace.
fn lines(usage: &ClusterUsage, row: &UsageRow) -> Vec<Vec<String>> {
    let named =
        [&row.allocated, &row.used, &row.guaranteed, &row.limit].into_iter().flat_map(|amounts| amounts.0.keys());
    let others: BTreeSet<&str> = named.map(String::as_str).filter(|name| !MEASURED.contains(name)).collect();
    let line = |name: &str| {
        let cell = |amount: Option<u64>| amount.map_or("-".into(), |amount| amounts::show_one(name, amount).1);
        let (allocated, capacity) = (row.allocated.get(name), usage.capacity.get(name));
        let limit = row.limit.0.get(name).copied();
        let spare = row.spare.get(name);
        let share = if capacity == 0 { 0.0 } else { 100.0 * allocated.saturating_sub(spare) as f64 / capacity as f64 };
        let is_dominant = row.dominant_resource.as_deref() == Some(name);
        let once = |text: String| if name == CPU_MILLIS { text } else { String::new() };
        vec![
            row.namespace.clone(),
            amounts::show_one(name, 0).0.into(),
            cell(Some(allocated)),
            if spare > 0 { cell(Some(spare)) } else { String::new() },
            cell((MEASURED.contains(&name) || name == DISK_BYTES).then(|| row.used.get(name))),
            cell(row.guaranteed.0.get(name).copied()),
            cell(limit) + if row.hard && limit.is_some() { " (hard)" } else { "" },
            format!("{share:.1}%{}", if is_dominant { "*" } else { "" }),
            once(row.weight.to_string()),
            once(row.pending_tasks.to_string()),
        ]
    };
    MEASURED.into_iter().chain(others).map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_resource_of_a_namespace_has_a_line() {
        let usage = serde_json::json!({
            "capacity": {"cpu_millis": 16_000, "memory_bytes": 64u64 << 30, "gpu_milli": 4_000},
            "namespaces": [{
                "namespace": "lab", "allocated": {"cpu_millis": 4_000, "memory_bytes": 8u64 << 30, "gpu_milli": 2_000},
                "used": {"cpu_millis": 1_250, "memory_bytes": 3u64 << 30, "disk_bytes": 5u64 << 30},
                "guaranteed": {"cpu_millis": 6_000},
                "limit": {"gpu_milli": 2_000}, "hard": true, "weight": 2, "share": 0.5,
                "dominant_resource": "gpu_milli", "pending_tasks": 3,
            }],
        });
        let expected = "\
NAMESPACE  RESOURCE  ALLOCATED  USED   GUARANTEED  LIMIT     SHARE   WEIGHT  PENDING
lab        cpus      4          1.25   6           -         25.0%   2       3
lab        memory    8 GiB      3 GiB  -           -         12.5%
lab        disk      0 B        5 GiB  -           -         0.0%
lab        gpus      2          -      -           2 (hard)  50.0%*
";
        assert_eq!(format(&serde_json::from_value(usage).unwrap()), expected);
    }
}
