//! `rialto rollout`: shows and controls rollouts.

use rialto_client::{Client, new_change};
use rialto_protocol::api::{Changed, RolloutRow};
use rialto_protocol::base::ids::ChangeId;

use super::watch;
use crate::args::{Rollout, RolloutStatus};
use crate::exit::Failure;
use crate::output::{Output, report};
use crate::table;

pub async fn rollout(client: &Client, out: Output, rollout: Rollout) -> Result<(), Failure> {
    let (target, action, done) = match rollout {
        Rollout::Status(status) => {
            return watch::repeat(client, status.watch, async || show(client, out, &status).await).await;
        }
        Rollout::Pause(target) => (target, "pause", "paused"),
        Rollout::Resume(target) => (target, "resume", "resumed"),
        Rollout::Promote(target) => (target, "promote", "promoted"),
        Rollout::Rollback(target) => (target, "rollback", "rolled back"),
    };
    out.data(&order(client, &target.name, action, done, new_change()).await?, String::new)
}

/// Applies an action to the rollout of `APP` or `APP.SERVICE`. `done` is the action's past participle.
pub async fn order(client: &Client, name: &str, action: &str, done: &str, id: ChangeId) -> Result<Changed, Failure> {
    let (app, service) = parts(name);
    let changed = client.order_rollout(app, service, action, id).await?.data;
    report(match changed.changed {
        true => format!("rollout of {name} {done}"),
        false => format!("rollout of {name} was already {done}"),
    });
    Ok(changed)
}

async fn show(client: &Client, out: Output, status: &RolloutStatus) -> Result<(), Failure> {
    let name = &status.target.name;
    let (app, service) = parts(name);
    let mut rows = client.rollouts(app).await?.data.rollouts;
    rows.retain(|row| service.is_none_or(|service| row.service == service));
    watch::clear(out, status.watch)?;
    if rows.is_empty() {
        report(format!("{name} has had no rollout since it was deployed"));
    }
    out.data(&rows, || table(&rows))
}

/// The hashes `from` and `to` are left to the JSON. No command takes them, and they look like the app's revisions.
const HEADER: [&str; 5] = ["SERVICE", "STATE", "UPDATED", "FAILED", "REASON"];

fn table(rows: &[RolloutRow]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let cells = |row: &RolloutRow| {
        vec![
            row.service.clone(),
            state(row).into(),
            format!("{}/{}", row.updated, row.total),
            row.failed.to_string(),
            row.reason.clone().unwrap_or_default(),
        ]
    };
    table::table(&HEADER, &[], &rows.iter().map(cells).collect::<Vec<_>>())
}

fn state(row: &RolloutRow) -> &str {
    match (row.phase.as_str(), row.back) {
        ("going", false) => "in progress",
        ("going", true) | ("reverting", _) => "rolling back",
        ("canary", _) => "awaiting promotion",
        ("paused", true) => "rollback paused",
        ("failed", true) => "rollback failed",
        ("done", true) => "rolled back",
        (phase, _) => phase,
    }
}

/// Splits `APP` or `APP.SERVICE`.
fn parts(name: &str) -> (&str, Option<&str>) {
    match name.split_once('.') {
        Some((app, service)) => (app, Some(service)),
        None => (name, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rollout_is_a_row() {
        let row = RolloutRow {
            service: "web".into(),
            phase: "failed".into(),
            updated: 1,
            total: 6,
            failed: 1,
            back: true,
            from: "00112233445566aa".into(),
            to: "ff112233445566aa".into(),
            reason: Some("1 of 6 tasks failed".into()),
        };
        for (phase, back, shown) in
            [("going", false, "in progress"), ("done", false, "done"), ("done", true, "rolled back")]
        {
            assert_eq!(state(&RolloutRow { phase: phase.into(), back, ..row.clone() }), shown);
        }

        let shown = table(&[row]);
        for word in ["web", "rollback failed", "1/6", "1 of 6 tasks failed"] {
            assert!(shown.contains(word), "{word} in {shown}");
        }
        assert_eq!((parts("shop.web"), parts("shop")), (("shop", Some("web")), ("shop", None)));
    }
}
