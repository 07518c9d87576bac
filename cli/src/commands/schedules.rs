//! `rialto job ls`: lists the scheduled services.

use rialto_client::Client;
use rialto_protocol::api::{ErrorCode, ScheduleRow};

use crate::args::Format;
use crate::exit::{Exit, Failure};
use crate::human;
use crate::listing::{self, Listing};
use crate::name::Name;
use crate::output::{Output, one_line, report};

pub async fn list(client: &Client, out: Output, name: Option<&str>, all_namespaces: bool) -> Result<(), Failure> {
    let name = name.map(Name::of);
    if let Some(name) = name {
        name.check(&client.app(name.app).await?.data)?;
    }
    let answers = match listing::query(client, all_namespaces, Client::schedules).await {
        // A peer of protocol 3 lacks the route. The list of apps fails if the namespace is what was not found.
        Err(error) if error.code() == Some(ErrorCode::NotFound) && client.apps().await.is_ok() => {
            return Err(Failure::new(Exit::Refused, "this peer's version cannot list schedules").hint("upgrade it"));
        }
        answers => answers?,
    };
    let mut listing = Listing::default();
    for (namespace, answer) in answers {
        let mut rows = answer.data.schedules;
        rows.retain(|row| name.is_none_or(|name| name.app == row.app && name.means(&row.service)));
        listing.add(namespace.as_deref(), rows, cells);
    }
    let header = ["JOB", "SCHEDULE", "RUNNING", "LAST RUN", "RESULT", "NEXT RUN"];
    listing.print(out, &header, &[], "no schedules; add `x-rialto.schedule` to a service")?;

    // Most who type this command look for their runs.
    if out.format == Format::Table {
        report("list the current and earlier runs with `rialto job ls --since 7d`");
    }
    Ok(())
}

fn cells(row: &ScheduleRow) -> Vec<String> {
    let zone = if row.time_zone == "UTC" { String::new() } else { format!(" ({})", row.time_zone) };
    let last = row.last_run.as_ref().and_then(|run| run.ended_at.as_deref());
    let result = row.last_run.as_ref().map(|run| match &run.reason {
        _ if run.succeeded => "succeeded".into(),
        _ if run.cancelled => "cancelled".into(),
        Some(reason) => format!("failed ({})", one_line(reason)),
        None => "failed".into(),
    });
    let next = row.next_run.as_deref().map(human::time);
    vec![
        format!("{}.{}", row.app, row.service),
        one_line(&format!("{}{zone}", row.cron)),
        row.running.to_string(),
        last.map_or("-".into(), human::time),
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
            cells(&row).join("|"),
            "shop.report|@hourly (Asia/Tokyo)|0|1970-01-01T00:00:00Z|failed (exit code 3)|1970-01-01T01:00:00Z"
        );

        row.last_run.as_mut().unwrap().cancelled = true;
        assert_eq!(cells(&row)[4], "cancelled");

        (row.stopped, row.last_run, row.next_run) = (true, None, None);
        assert_eq!(cells(&row)[3..], ["-", "-", "stopped"]);
    }
}
