//! `rialto status`: shows a summary of the cluster.

mod paths;

use rialto_client::Client;
use rialto_operations::forecast::StandingForecast;
use rialto_protocol::api::{Envelope, SpareStatus, TypedStatus};
use rialto_protocol::model::app::NAMESPACE;
use serde::Serialize;

use super::watch;
use crate::args;
use crate::exit::Failure;
use crate::output::Output;
use crate::{human, table};

/// The most backups of volumes that are listed, and the most drills.
const BACKUPS_MAX: usize = 20;
/// The most risks of the standing forecast that are listed.
const RISKS_MAX: usize = 10;

/// The JSON output.
#[derive(Serialize)]
struct WithForecast<'a> {
    #[serde(flatten)]
    status: &'a TypedStatus,
    #[serde(skip_serializing_if = "Option::is_none")]
    forecast: Option<&'a StandingForecast>,
}

pub async fn status(client: &Client, out: Output, status: &args::Status) -> Result<(), Failure> {
    let show = async || {
        let answer = client.typed_status().await?;
        // An older peer has no forecast.
        let forecast = client.forecast().await.ok().map(|forecast| forecast.data);
        watch::clear(out, status.watch)?;
        let data = WithForecast { status: &answer.data, forecast: forecast.as_ref() };
        let json = Envelope { as_of: answer.as_of, members_seen: answer.members_seen, data };
        out.data(&json, || shown(&answer, forecast.as_ref()))
    };
    watch::repeat(client, status.watch, show).await
}

fn shown(answer: &Envelope<TypedStatus>, forecast: Option<&StandingForecast>) -> String {
    let TypedStatus { status, hold, backup, .. } = &answer.data;
    let mut pairs = vec![
        ("cluster", status.cluster_id.clone()),
        ("peer", format!("{} (rialtod {})", status.machine, status.version)),
        ("machines", format!("{} alive of {} known", status.machines_alive, status.machines_known)),
        ("tasks", format!("{} running, {} pending", status.tasks_running, status.tasks_pending)),
    ];
    pairs.extend(answer.data.spare.map(|SpareStatus { running, pending, evicted, .. }| {
        ("spare tasks", format!("{running} running, {pending} pending, {evicted} evicted in the last hour"))
    }));
    if let count @ 1.. = answer.data.services_sleeping {
        pairs.push(("services", format!("{count} sleeping")));
    }
    pairs.extend(forecast.into_iter().flat_map(|forecast| super::forecast::lines(forecast, RISKS_MAX)));
    pairs.extend(answer.data.pools.iter().map(|pool| ("pool", super::pool::summary(pool))));
    pairs.extend(paths::lines(&answer.data));
    pairs.extend(backup.iter().map(|backup| ("backup", format!("cluster: {}", super::backups::summary(backup)))));
    let backups = super::volume_backups::worst_first(&answer.data.volume_backups);
    pairs.extend(backups.iter().take(BACKUPS_MAX).map(|backup| {
        let namespace = if backup.namespace == NAMESPACE { String::new() } else { format!(" in {}", backup.namespace) };
        ("backup", format!("volume {}{namespace}: {}", backup.volume, super::volume_backups::summary(backup)))
    }));
    if backups.len() > BACKUPS_MAX {
        pairs.push(("backup", format!("{} more volumes; see `rialto volume ls`", backups.len() - BACKUPS_MAX)));
    }
    pairs.extend(answer.data.drills.iter().take(BACKUPS_MAX).map(|drill| {
        let namespace = if drill.namespace == NAMESPACE { String::new() } else { format!(" in {}", drill.namespace) };
        ("drill", format!("{}{namespace}: {}", drill.app, super::app_backups::summary(drill)))
    }));
    // The warning about held replacements has its own label.
    pairs.extend(status.warnings.iter().enumerate().map(|(index, warning)| match hold {
        Some(hold) if hold.index == index => ("holding back", hold.detail.clone()),
        _ => ("warning", warning.clone()),
    }));
    let refused: Vec<String> = status.refused.iter().filter_map(|(kind, count)| refusals(kind, *count)).collect();
    if !refused.is_empty() {
        pairs.push(("refused", refused.join(", ")));
    }
    table::pairs(&pairs)
}

/// Describes one counter of rejected input. The JSON and the metrics have them all.
fn refusals(kind: &str, count: u64) -> Option<String> {
    let (noun, fault) = match kind {
        // These count what this peer could not send to one that was down or starting, which is no refusal.
        "mesh_dropped" | "mesh_unsupported" => return None,
        "signature" => ("message", "with a wrong signature"),
        "malformed" | "unreadable" | "mesh_malformed" => ("message", "with unreadable contents"),
        "unadmitted" => ("message", "from an unknown machine"),
        "inapplicable" => ("change", "that did not fit the app"),
        "overflow" => ("message", "for a full queue"),
        "over_budget" => ("message", "from a machine that wrote too fast"),
        "usurped" => ("message", "from a machine that does not manage the app"),
        "mesh_unknown" => ("message", "from a newer version"),
        "mesh_strangers" => ("connection", "without an invitation"),
        "mesh_hello_refused" => ("connection", "with an invalid invitation"),
        "mesh_handshakes_failed" => ("connection", "with a failed handshake"),
        "mesh_streams_refused" => ("request", "beyond the limit for one machine"),
        _ => return Some(format!("{} ({})", human::count(count, "message"), human::words(kind))),
    };
    Some(format!("{} {fault}", human::count(count, noun)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use rialto_protocol::api::{LinkRow, Status};
    use std::collections::BTreeMap;

    #[test]
    fn the_status_is_said_in_pairs() {
        let status = Status {
            cluster_id: "00ff00ff00ff00ff00ff00ff00ff00ff".into(),
            machine: "m1".into(),
            version: "0.1.0".into(),
            machines_alive: 1,
            machines_known: 3,
            tasks_running: 2,
            tasks_pending: 4,
            holding_back: 4,
            holding_back_ms: Some(43_210),
            warnings: vec![
                "holding back 4 replacements for 44 s: sees 1 of 3; `rialto machine unfreeze` goes now".into(),
                "DNS: 127.0.0.1:7453 is taken".into(),
            ],
            refused: BTreeMap::from([
                ("signature".into(), 2),
                ("malformed".into(), 1),
                ("mesh_dropped".into(), 111),
                ("mesh_unsupported".into(), 3),
            ]),
            subnet: Some("10.208.4.0/22".into()),
            links: vec![LinkRow {
                machine: "m2".into(),
                subnet: "10.208.8.0/22".into(),
                path: "vxlan".into(),
                via: "192.0.2.2".into(),
                encrypted: false,
            }],
        };
        let parsed = |data| Envelope { as_of: 0, members_seen: 1, data: serde_json::from_value(data).unwrap() };
        let mut response = serde_json::to_value(status).unwrap();
        let released = shown(&parsed(response.clone()), None);
        insta::assert_snapshot!(released);

        // With the typed field, the text of the warning does not matter.
        let detail = "4 replacements for 44 s: sees 1 of 3; `rialto machine unfreeze` goes now";
        response["hold"] = serde_json::json!({ "index": 0, "detail": detail });
        response["warnings"][0] = "reworded".into();
        assert_eq!(shown(&parsed(response), None), released);
    }
}
