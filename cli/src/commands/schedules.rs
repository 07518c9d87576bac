//! `rialto job ls`: lists the scheduled services.

use jiff::Timestamp;
use rialto_client::Client;
use rialto_protocol::api::{ErrorCode, ScheduleRow};

use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::{Output, one_line, report};
use crate::{human, table};

pub async fn list(client: &Client, out: Output, name: Option<&str>) -> Result<(), Failure> {
    let name = name.map(Name::of);
    if let Some(name) = name {
        name.check(&client.app(name.app).await?.data)?;
    }
    let answer = match client.schedules().await {
        // A peer of protocol 3 lacks the route. The list of apps fails if the namespace is what was not found.
        Err(error) if error.code() == Some(ErrorCode::NotFound) && client.apps().await.is_ok() => {
            return Err(Failure::new(Exit::Refused, "this peer's version cannot list schedules").hint("upgrade it"));
        }
        answer => answer?,
    };
    let (now, mut rows) = (answer.as_of, answer.data.schedules);
    rows.retain(|row| name.is_none_or(|name| name.app == row.app && name.means(&row.service)));
    if rows.is_empty() {
        report("no schedules; add `x-rialto.schedule` to a service");
        return out.data(&rows, String::new);
    }
    let header = ["JOB", "SCHEDULE", "RUNNING", "LAST RUN", "RESULT", "NEXT RUN"];
    out.data(&rows, || table::table(&header, &[], &rows.iter().map(|row| cells(row, now)).collect::<Vec<_>>()))
}

/// `now` is the peer's clock in Unix milliseconds.
fn cells(row: &ScheduleRow, now: u64) -> Vec<String> {
    let zone = if row.time_zone == "UTC" { String::new() } else { format!(" ({})", row.time_zone) };
    let ago = row.last_run.as_ref().and_then(|run| human::age(run.ended_at.as_ref()?, now));
    let result = row.last_run.as_ref().map(|run| match &run.reason {
        _ if run.succeeded => "succeeded".into(),
        Some(reason) => format!("failed ({})", one_line(reason)),
        None => "failed".into(),
    });
    let next = row.next_run.as_ref().and_then(|at| at.parse::<Timestamp>().ok()).map(|at| {
        let left = u64::try_from(at.as_millisecond()).unwrap_or(0).saturating_sub(now);
        format!("{at} (in {})", human::seconds(left.div_ceil(1000)))
    });
    vec![
        format!("{}.{}", row.app, row.service),
        one_line(&format!("{}{zone}", row.cron)),
        row.running.to_string(),
        ago.map_or("-".into(), |ago| format!("{ago} ago")),
        result.unwrap_or("-".into()),
        next.unwrap_or(if row.stopped { "stopped" } else { "-" }.into()),
    ]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_row_shows_the_last_result_and_the_next_run() {
        let mut row: ScheduleRow = serde_json::from_value(json!({
            "app": "shop", "service": "report", "cron": "@hourly", "time_zone": "Asia/Tokyo", "stopped": false,
            "running": 0, "next_run": "1970-01-01T01:00:00.000Z",
            "last_run": {"task": "t", "succeeded": false, "reason": "exit code 3", "ended_at": "1970-01-01T00:00:00Z"},
        }))
        .unwrap();
        assert_eq!(
            cells(&row, 600_000).join("|"),
            "shop.report|@hourly (Asia/Tokyo)|0|10m ago|failed (exit code 3)|1970-01-01T01:00:00Z (in 50m)"
        );
        (row.stopped, row.last_run, row.next_run) = (true, None, None);
        assert_eq!(cells(&row, 0)[3..], ["-", "-", "stopped"]);
    }
}
