//! `rialto job ls --since` and `rialto usage --since`: the runs and the reserved hours of the last 30 days.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use rialto_client::{Client, Error};
use rialto_operations::audit::DAY_MS;
use rialto_operations::history::{
    HistoryGap, Hours, HoursRow, RETENTION_DAYS, RUNS_MAX, RunHistoryQuery, RunHistoryRow,
};
use serde::Serialize;

use crate::args::HoursBy;
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::human::{self, Moment};
use crate::listing::{self, Listing};
use crate::name::Name;
use crate::output::{Output, one_line, report};
use crate::table;

const RUNS_HEADER: [&str; 9] = ["RUN", "USER", "STATE", "QUEUE", "TASKS", "REQUESTED", "WAITED", "TOOK", "REASON"];

pub async fn runs(
    client: &Client,
    out: Output,
    name: Option<&str>,
    all_namespaces: bool,
    since: Moment,
    user: Option<String>,
) -> Result<(), Failure> {
    let name = name.map(Name::of);
    let mut query = RunHistoryQuery::default();
    query.since = Some(start_of(since));
    query.app = name.map(|name| name.app.into());
    query.service = name.and_then(|name| name.service).map(String::from);
    query.user = user;
    query.limit = Some(RUNS_MAX);

    let ask = async |client: &Client| all_pages(client, query.clone()).await;
    let answers = listing::query(client, all_namespaces, ask).await.map_err(failure)?;

    let mut listing = Listing::default();
    let mut gaps = BTreeSet::new();
    for (namespace, (mut rows, more_gaps)) in answers {
        rows.retain(|row| name.is_none_or(|name| name.slot.is_none() || name.whole == row.run));
        listing.add(namespace.as_deref(), rows, run_cells);
        gaps.extend(more_gaps);
    }
    listing.print(out, &RUNS_HEADER, &["QUEUE", "REASON"], "no runs were found")?;
    require_complete("runs", &gaps)
}

/// The runs of one namespace. The latest and the open ones come last, where a terminal shows them.
async fn all_pages(
    client: &Client,
    mut query: RunHistoryQuery,
) -> Result<(Vec<RunHistoryRow>, Vec<HistoryGap>), Error> {
    let mut rows = Vec::new();
    let mut gaps = Vec::new();
    let mut seen = BTreeSet::new();
    loop {
        let page = client.run_history(&query).await?.data;

        // A later page may have an earlier result of a run that was retried.
        rows.extend(page.runs.into_iter().filter(|row| seen.insert((row.run.clone(), row.serial.clone()))));
        gaps.extend(page.gaps);
        if page.next.is_none() {
            rows.reverse();
            return Ok((rows, gaps));
        }
        query.before = page.next;
    }
}

fn run_cells(row: &RunHistoryRow) -> Vec<String> {
    let span = |ms: Option<u64>| ms.map_or("-".into(), |ms| human::seconds(ms / 1_000));
    let failed = if row.failed > 0 { format!(", {} failed", row.failed) } else { String::new() };
    vec![
        row.run.clone(),
        row.user.clone().unwrap_or("-".into()),
        row.state.clone(),
        row.queue_position.map(|place| place.to_string()).unwrap_or_default(),
        format!("{}/{}{failed}", row.succeeded, row.tasks),
        row.requested_at.as_deref().map_or("-".into(), human::time),
        span(row.waited_ms),
        span(row.duration_ms),
        row.reason.clone().unwrap_or_default(),
    ]
}

/// The hours of a user, of a namespace, or of a user in a namespace.
#[derive(Serialize)]
struct Sum {
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<String>,
    /// It is empty if the user is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    user: Option<String>,
    #[serde(flatten)]
    hours: Hours,
}

pub async fn hours(client: &Client, out: Output, since: Moment, by: Option<HoursBy>) -> Result<(), Failure> {
    let found = client.hours(Some(start_of(since))).await.map_err(failure)?.data;
    let sums = sum_up(found.rows, by);
    if sums.is_empty() && found.gaps.is_empty() {
        report("no task has reserved anything in this time");
    }

    let json = serde_json::json!({"since": found.since, "rows": sums, "gaps": found.gaps});
    out.data(&json, || if sums.is_empty() { String::new() } else { hours_table(&sums) })?;
    require_complete("hours", &found.gaps)
}

fn sum_up(rows: Vec<HoursRow>, by: Option<HoursBy>) -> Vec<Sum> {
    let mut sums: BTreeMap<(Option<String>, Option<String>), Hours> = BTreeMap::new();
    for row in rows {
        let namespace = (by != Some(HoursBy::User)).then_some(row.namespace);
        let user = (by != Some(HoursBy::Namespace)).then_some(row.user.unwrap_or_default());
        sums.entry((namespace, user)).or_default().add_scaled(row.hours, 1.0);
    }
    sums.into_iter().map(|((namespace, user), hours)| Sum { namespace, user, hours }).collect()
}

fn hours_table(sums: &[Sum]) -> String {
    let cells = |sum: &Sum| {
        let user = sum.user.as_deref().map(|user| if user.is_empty() { "-" } else { user });
        vec![
            sum.namespace.clone().unwrap_or_default(),
            user.unwrap_or_default().to_string(),
            format!("{:.3}", sum.hours.cpu_hours),
            format!("{:.3}", sum.hours.memory_gib_hours),
            format!("{:.3}", sum.hours.gpu_hours),
        ]
    };
    let rows: Vec<Vec<String>> = sums.iter().map(cells).collect();
    table::table(&["NAMESPACE", "USER", "CPU-HOURS", "GIB-HOURS", "GPU-HOURS"], &["NAMESPACE", "USER"], &rows)
}

/// Converts `--since` to Unix milliseconds, and warns if the history does not reach that far.
fn start_of(since: Moment) -> u64 {
    let now = Timestamp::now().as_millisecond().unsigned_abs();
    let start = since.ms(now);
    if now.saturating_sub(start) > u64::from(RETENTION_DAYS) * DAY_MS {
        report(format!("warning: the history has only the last {RETENTION_DAYS} days"));
    }
    start
}

/// Reports the gaps, and fails if there are any. A script must not take a part of the history for all of it.
fn require_complete<'a>(what: &str, gaps: impl IntoIterator<Item = &'a HistoryGap>) -> Result<(), Failure> {
    let mut result = Ok(());
    for gap in gaps {
        report(one_line(&format!("{what} of the machine {} may be missing, because {}", gap.machine, gap.reason)));
        result = Err(Failure::new(Exit::Failed, format!("the {what} may be incomplete")));
    }
    result
}

fn failure(error: Error) -> Failure {
    needing_upgrade(error, "this peer's version keeps no history", "upgrade it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_with_a_gap_fails() {
        let gaps = [HistoryGap::new("m2", "it did not answer")];
        assert_eq!(require_complete("hours", &gaps).map_err(|failure| failure.exit), Err(Exit::Failed));
        assert_eq!(require_complete("hours", &gaps[..0]), Ok(()));
    }

    #[test]
    fn hours_are_summed_by_user_or_by_namespace() {
        let row = |namespace: &str, user: Option<&str>| {
            let row = serde_json::json!({
                "namespace": namespace, "user": user, "cpu_hours": 1.5, "memory_gib_hours": 4.0, "gpu_hours": 0.0,
            });
            serde_json::from_value::<HoursRow>(row).unwrap()
        };
        let rows = vec![row("lab", Some("ada")), row("lab", None), row("shop", Some("ada"))];
        let by_user = "\
USER  CPU-HOURS  GIB-HOURS  GPU-HOURS
-     1.500      4.000      0.000
ada   3.000      8.000      0.000
";
        assert_eq!(hours_table(&sum_up(rows.clone(), Some(HoursBy::User))), by_user);

        let by_namespace = sum_up(rows.clone(), Some(HoursBy::Namespace));
        assert_eq!(by_namespace.iter().map(|sum| sum.hours.cpu_hours).collect::<Vec<_>>(), [3.0, 1.5]);
        assert_eq!(sum_up(rows, None).len(), 3);
    }
}
