//! `rialto machine`: adds, lists, labels, drains and removes machines.

mod add;
mod drain;
mod founding;
mod package;
mod remote;
mod rm;
mod tolerance;

use std::collections::BTreeMap;

use rialto_client::Client;
use rialto_protocol::api::{MachineLabels, MachineRow};
use rialto_protocol::model::constraint::{BUILDAH, NO_BUILDAH};
use serde::Serialize;

pub use self::add::add;
use crate::args::Machine;
use crate::exit::{Exit, Failure};
use crate::output::{Output, report};
use crate::{human, table};

/// Smaller clock offsets are not shown.
const CLOCK_OFF_MS: u64 = 1_000;

/// The number of digits shown of a machine's ID.
const ID_DIGITS: usize = 12;
/// The shortest prefix of a machine's ID that selects it.
const ID_DIGITS_MIN: usize = 6;

const HEADER: [&str; 16] = [
    "NAME",
    "ID",
    "STATE",
    "ADDRESS",
    "SITE",
    "POOL",
    "CPU FREE",
    "MEMORY FREE",
    "DISK FREE",
    "ALSO FREE",
    "AGE",
    "VERSION",
    "BUILDAH",
    "CLOCK",
    "LABELS",
    "REASON",
];

pub async fn machine(client: &Client, out: Output, machine: Machine) -> Result<(), Failure> {
    match machine {
        Machine::Add(_) => unreachable!("`perform` runs it without a client"),
        Machine::Tolerance { time, floating_address } => {
            tolerance::tolerance(client, out, time, floating_address).await
        }
        Machine::Ls => {
            let machines = client.machines().await?.data.machines;
            let pools = super::pool::of_machines(client, &machines).await;
            let shown = machines.iter().map(|row| WithSite { pool: pools.get(&row.id), ..with_site(row) });
            out.data(&shown.collect::<Vec<_>>(), || rows(&machines, &pools))
        }
        Machine::Inspect { machine } => inspect(client, out, &machine).await,
        Machine::Update { machine, label: labels, label_rm: rm } | Machine::Label { machine, labels, rm } => {
            let mut changes = MachineLabels::default();
            changes.labels.extend(rm.into_iter().map(|key| (key, None)));
            changes.labels.extend(labels.into_iter().map(|(key, value)| (key, Some(value))));
            let mut labels = client.label_machine(&machine, &changes).await?.data.labels;
            labels.remove(BUILDAH);
            out.data(&labels, || pairs(&labels).join("\n"))
        }
        Machine::Drain { machine, move_volumes, force, wait, timeout } => {
            drain::drain(client, out, &machine, move_volumes, force, wait.then_some(timeout)).await
        }
        Machine::Rm { machine, force, last, keep_tokens, yes } => {
            rm::rm(client, out, &machine, rm::Options { force, last, keep_tokens, yes }).await
        }
        Machine::Confirm { machine } => {
            let confirmed = client.confirm_machine(&machine).await?;
            report(match confirmed["changed"].as_bool() {
                Some(true) => format!("confirmed the new hardware of {machine}"),
                _ => format!("the hardware of {machine} needs no confirmation"),
            });
            out.data(&confirmed, String::new)
        }
        Machine::DeclareOff { machine, yes } => super::rights::declare_off(client, out, &machine, yes).await,
        Machine::Unfreeze => {
            let unfrozen = client.unfreeze().await?;
            match unfrozen["released"].as_u64().unwrap_or_default() {
                0 => report("no replacements were held back"),
                held => report(format!("released {}", human::count(held, "replacement"))),
            }
            out.data(&unfrozen, String::new)
        }
        Machine::Undrain { machine } => {
            client.drain(&machine, false).await?;
            report(format!("{machine} accepts tasks again"));
            Ok(())
        }
    }
}

async fn inspect(client: &Client, out: Output, name: &str) -> Result<(), Failure> {
    let machines = client.machines().await?.data.machines;
    let members = machines.iter().filter(|row| row.state != "left");
    let found: Vec<&MachineRow> = members.filter(|row| is_named(row, name)).collect();
    let row = match found[..] {
        [row] => row,
        [] => return Err(Failure::new(Exit::NotFound, format!("machine {name} not found"))),
        _ => {
            let failure = Failure::new(Exit::Refused, format!("{name} matches several machines"));
            return Err(failure.hint("give an ID from `rialto machine ls`"));
        }
    };
    let pools = super::pool::of_machines(client, &machines).await;
    out.data(&WithSite { pool: pools.get(&row.id), ..with_site(row) }, || {
        let labels = HEADER.map(str::to_lowercase);
        let cells = cells(row, Some(row.id.clone()), true, &pools);
        let filled = labels.iter().map(String::as_str).zip(cells).filter(|(_, cell)| !cell.is_empty());
        table::pairs(&filled.collect::<Vec<_>>())
    })
}

/// Whether `name` is the machine's name or the start of its ID.
pub(super) fn is_named(row: &MachineRow, name: &str) -> bool {
    row.name == name || (name.len() >= ID_DIGITS_MIN && row.id.starts_with(name))
}

/// A machine as the JSON output shows it.
#[derive(Serialize)]
pub(super) struct WithSite<'a> {
    #[serde(flatten)]
    row: &'a MachineRow,
    site: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    pool: Option<&'a String>,
}

pub(super) fn with_site(row: &MachineRow) -> WithSite<'_> {
    WithSite { row, site: row.site(), pool: None }
}

/// Formats the table. Removed machines appear only with `-o json`.
fn rows(machines: &[MachineRow], pools: &BTreeMap<String, String>) -> String {
    let members: Vec<&MachineRow> = machines.iter().filter(|row| row.state != "left").collect();
    // Show the ID of machines that share a name.
    let mut named: BTreeMap<&str, u32> = BTreeMap::new();
    members.iter().for_each(|row| *named.entry(&row.name).or_default() += 1);
    let id =
        |row: &MachineRow| (named[row.name.as_str()] > 1).then(|| row.id.chars().take(ID_DIGITS).collect::<String>());
    let has_sites = members.iter().any(|row| row.site() != members[0].site());
    table::table(
        &HEADER,
        &["ID", "SITE", "POOL", "DISK FREE", "ALSO FREE", "BUILDAH", "CLOCK", "LABELS", "REASON"],
        &members.iter().map(|row| cells(row, id(row), has_sites, pools)).collect::<Vec<_>>(),
    )
}

/// One cell for each column of [`HEADER`].
fn cells(row: &MachineRow, id: Option<String>, has_sites: bool, pools: &BTreeMap<String, String>) -> Vec<String> {
    let resources: Vec<String> =
        row.resources.iter().map(|one| format!("{} {} of {}", one.name, one.free, one.total)).collect();
    let mut labels = row.labels.clone();
    let buildah = labels.remove(BUILDAH).filter(|version| version != NO_BUILDAH);

    vec![
        row.name.clone(),
        id.unwrap_or_default(),
        row.state.clone(),
        row.address.clone().unwrap_or_else(|| "-".into()),
        if has_sites { row.site().into() } else { String::new() },
        pools.get(&row.id).cloned().unwrap_or_default(),
        format!("{} of {}", human::cores(row.cpu_millis_free), human::cores(row.cpu_millis)),
        format!("{} of {}", human::bytes(row.memory_bytes_free), human::bytes(row.memory_bytes)),
        match row.disk_bytes {
            0 => String::new(),
            all => format!("{} of {}", human::bytes(row.disk_bytes_free), human::bytes(all)),
        },
        resources.join(", "),
        human::seconds(row.age_seconds),
        row.version.clone(),
        buildah.unwrap_or_default(),
        row.clock_offset_ms.and_then(clock).unwrap_or_default(),
        pairs(&labels).join(","),
        row.reason.clone().unwrap_or_default(),
    ]
}

fn pairs(labels: &BTreeMap<String, String>) -> Vec<String> {
    labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
}

/// Formats a clock offset if it is large enough to show.
fn clock(offset_ms: i64) -> Option<String> {
    let off_ms = offset_ms.unsigned_abs();
    let off = human::seconds(off_ms / 1000);
    (off_ms >= CLOCK_OFF_MS).then(|| format!("{off} {}", if offset_ms > 0 { "ahead" } else { "behind" }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::api::ResourceRow;

    #[test]
    fn a_clock_is_named_when_it_is_off_by_a_second() {
        assert_eq!(clock(999), None);
        assert_eq!(clock(-45_200).as_deref(), Some("45s behind"));
        assert_eq!(clock(3_600_000).as_deref(), Some("60m ahead"));
        assert!(clock(i64::MIN).is_some(), "a machine may report any offset");
    }

    #[test]
    fn machines_are_a_table() {
        let counted = |name: &str, total, free| ResourceRow { name: name.into(), total, free };
        let row = MachineRow {
            name: "m1".into(),
            id: "ab".repeat(32),
            state: "alive".into(),
            address: Some("10.0.0.1:7400".into()),
            cpu_millis: 2000,
            memory_bytes: 24 << 30,
            cpu_millis_free: 1500,
            memory_bytes_free: 3 << 29,
            disk_bytes: 200 << 30,
            disk_bytes_free: 180 << 30,
            resources: vec![counted("gpu", 4, 1), counted("licence", 3, 3)],
            labels: BTreeMap::from([("rack".into(), "a".into()), ("ssd".into(), "yes".into())]),
            version: "0.1.0".into(),
            age_seconds: 8000,
            clock_offset_ms: Some(-20),
            reason: None,
            this: true,
            written: 7,
        };
        let bare = MachineRow {
            name: "m2".into(),
            state: "no-executor".into(),
            address: None,
            disk_bytes: 0,
            resources: Vec::new(),
            labels: BTreeMap::new(),
            age_seconds: 5,
            clock_offset_ms: None,
            reason: Some("not root".into()),
            this: false,
            ..row.clone()
        };
        insta::assert_snapshot!(rows(&[row.clone(), bare.clone()], &BTreeMap::new()));
        let away = MachineRow { labels: BTreeMap::from([("site".into(), "home".into())]), ..bare.clone() };
        let shown = rows(&[row.clone(), away], &BTreeMap::new());
        let sites: Vec<&str> = shown.lines().filter_map(|line| line.split_whitespace().nth(3)).collect();
        assert_eq!(sites, ["SITE", "default", "home"], "{shown}");
        let again = MachineRow { id: "cd".repeat(32), ..row.clone() };
        let removed = MachineRow { state: "left".into(), ..bare.clone() };
        let shown = rows(&[row, again, bare, removed], &BTreeMap::new());
        let ids: Vec<&str> = shown.lines().map(|line| line[4..18].trim()).collect();
        assert_eq!(ids, ["ID", "abababababab", "cdcdcdcdcdcd", ""], "{shown}");
    }
}
