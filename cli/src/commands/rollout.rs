//! `rialto rollout` and `rialto job`: show and control rollouts, and dispatch runs.

use rialto_client::{Client, new_change};
use rialto_protocol::api::RolloutRow;

use super::{schedules, watch};
use crate::args::{Job, Rollout, RolloutStatus};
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
    let (app, service) = parts(&target.name);
    let changed = client.order_rollout(app, service, action, new_change()).await?.data;
    report(match changed.changed {
        true => format!("rollout of {} {done}", target.name),
        false => format!("rollout of {} was already {done}", target.name),
    });
    out.data(&changed, String::new)
}

pub async fn job(client: &Client, out: Output, job: Job) -> Result<(), Failure> {
    let dispatch = match job {
        Job::Dispatch(dispatch) => dispatch,
        Job::Ls { name } => return schedules::list(client, out, name.as_deref()).await,
    };
    let (app, Some(service)) = parts(&dispatch.name) else {
        return Err(Failure::usage(format!("'{}' is not a service", dispatch.name)).hint("expected APP.SERVICE"));
    };
    let change = new_change();
    let run = rialto_protocol::steward::array::run_name(&change);
    let changed = client.dispatch(app, service, change).await?.data;
    report(format!("dispatched {app}.{service}.{run}; see `rialto logs {app}.{service}`"));
    out.data(&changed, String::new)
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

const HEADER: [&str; 6] = ["SERVICE", "STATE", "CHANGED", "FAILED", "REVISIONS", "WHY"];

fn table(rows: &[RolloutRow]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let cells = |row: &RolloutRow| {
        let state = if row.back { format!("{} (back)", row.phase) } else { row.phase.clone() };
        let short = |revision: &str| revision.get(..8).unwrap_or(revision).to_string();
        vec![
            row.service.clone(),
            state,
            format!("{}/{}", row.updated, row.total),
            row.failed.to_string(),
            format!("{} → {}", short(&row.from), short(&row.to)),
            row.reason.clone().unwrap_or_default(),
        ]
    };
    table::table(&HEADER, &[], &rows.iter().map(cells).collect::<Vec<_>>())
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
        let shown = table(&[row]);
        for word in ["web", "failed (back)", "1/6", "00112233 → ff112233", "1 of 6 tasks failed"] {
            assert!(shown.contains(word), "{word} in {shown}");
        }
        assert_eq!((parts("shop.web"), parts("shop")), (("shop", Some("web")), ("shop", None)));
    }
}
