//! `rialto audit`: lists the audit log, and sets its retention.

use std::collections::BTreeSet;

use jiff::Timestamp;
use rialto_client::{Client, Error};
use rialto_operations::audit::{AuditEntry, AuditQuery, AuditResult, AuditRetention, LIMIT_MAX};
use rialto_protocol::api::listed;

use crate::args::{Audit, AuditCommand};
use crate::exit::{Failure, needing_upgrade};
use crate::output::{Output, report};
use crate::{human, table};

const HEADER: [&str; 9] = ["WHEN", "USER", "FROM", "AT", "NAMESPACE", "ACTION", "TARGET", "RESULT", "DETAIL"];
const LIMIT_DEFAULT: usize = 100;

pub async fn audit(client: &Client, out: Output, audit: Audit) -> Result<(), Failure> {
    let Some(AuditCommand::Retention { days }) = audit.command else { return list(client, out, audit).await };
    let answer = match days {
        Some(days) => client.set_audit_retention(AuditRetention::new(days)).await,
        None => client.audit_retention().await,
    };
    let retention = answer.map_err(failure)?.data;
    out.data(&retention, || format!("entries are kept for {}", human::count(retention.days.into(), "day")))
}

async fn list(client: &Client, out: Output, audit: Audit) -> Result<(), Failure> {
    let (now, mut query) = (Timestamp::now().as_millisecond().unsigned_abs(), AuditQuery::default());
    (query.since, query.until) = (audit.since.map(|moment| moment.ms(now)), audit.until.map(|moment| moment.ms(now)));
    (query.user, query.app, query.action, query.result) = (audit.user, audit.app, audit.action, audit.result);
    let default = if query.since.is_some() { usize::MAX } else { LIMIT_DEFAULT };
    let wanted = audit.limit.map_or(default, |limit| limit as usize);
    let (mut entries, mut unanswered) = (Vec::new(), BTreeSet::new());
    while entries.len() < wanted {
        let limit = LIMIT_MAX.min(wanted - entries.len());
        query.limit = Some(limit);
        let page = client.audit(&query).await.map_err(failure)?.data;
        let is_last = page.entries.len() < limit;
        query.before = page.entries.first().map(|oldest| oldest.id.clone());
        unanswered.extend(page.unanswered);
        entries.extend(page.entries.into_iter().rev());
        if is_last {
            break;
        }
    }
    entries.reverse();
    out.data(&entries, || rows(&entries))?;
    if entries.is_empty() {
        report("no entries");
    } else if entries.len() == wanted && audit.limit.is_none() {
        report(format!("these are the last {wanted} entries; show more with --since or --limit"));
    }
    if !unanswered.is_empty() {
        report(format!(
            "warning: no answer from {}; the list has the copies that other machines keep",
            listed(unanswered)
        ));
    }
    Ok(())
}

/// Converts an error. An older peer lacks these routes.
fn failure(error: Error) -> Failure {
    needing_upgrade(error, "the peer has no audit log", "upgrade rialtod on every machine")
}

fn rows(entries: &[AuditEntry]) -> String {
    if entries.is_empty() {
        return String::new();
    }
    let cells = |entry: &AuditEntry| {
        let AuditEntry { user, address, machine, namespace, action, target, detail, .. } = entry.clone();
        let result = match (entry.result, entry.status) {
            (AuditResult::Failed | AuditResult::Refused, Some(status @ 400..)) => {
                format!("{} {status}", entry.result.word())
            }
            (result, _) => result.word().into(),
        };
        let began = human::time(&entry.at);
        let count = (entry.count > 1).then(|| format!("{} times", entry.count));
        let until = entry.until.as_deref().map(human::time).filter(|until| *until != began);
        let until = until.map(|until| format!("until {until}"));
        let details: Vec<String> =
            [Some(detail), count, until].into_iter().flatten().filter(|text| !text.is_empty()).collect();
        let [user, namespace] = [user, namespace].map(|name| name.unwrap_or_else(|| "-".into()));
        vec![began, user, address, machine, namespace, action, target, result, details.join(", ")]
    };
    table::table(&HEADER, &["TARGET", "DETAIL"], &entries.iter().map(cells).collect::<Vec<_>>())
}
