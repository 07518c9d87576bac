//! Renders deploy progress as a tree of services and their unready tasks, each with its machine, state and reason.

use rialto_protocol::api::{PullRow, TaskRow};

use super::progress::ServiceProgress;
use crate::commands::ps::state;
use crate::human;
use crate::namespace::in_suggestions;
use crate::output::one_line;

/// The maximum number of notes below the tree.
const REMARKS_MAX: usize = 3;

/// Returns the lines of the tree. Tasks are omitted to fit into `height`; services never are.
pub fn tree(
    app: &str,
    services: &[ServiceProgress<'_>],
    pulls: &[PullRow],
    remarks: &[String],
    height: usize,
) -> Vec<String> {
    let remarks: Vec<String> =
        remarks.iter().take(REMARKS_MAX).map(|remark| format!("note: {}", in_suggestions(&one_line(remark)))).collect();
    let free_lines = height.saturating_sub(1 + services.len() + remarks.len());
    let most = tasks_each(services, free_lines);
    let last = services.len().saturating_sub(1);
    let mut lines = vec![app.to_string()];
    for (at, service) in services.iter().enumerate() {
        let (branch, trunk) = if at == last { ("└─", "  ") } else { ("├─", "│ ") };
        lines.push(format!("{branch} {}", service.counts()));
        let count = service.waiting.len();
        // "and 1 more" would take as much space as the task itself.
        let listed = if most > 0 && count == most + 1 { count } else { most.min(count) };
        let tasks = service.waiting.iter().take(listed).map(|row| task(app, row, service.image, pulls));
        lines.extend(tasks.map(|task| format!("{trunk}     {task}")));
        if most > 0 && count > listed {
            lines.push(format!("{trunk}     and {} more", count - listed));
        }
    }
    lines.extend(remarks);
    lines
}

/// Returns how many tasks each service can list within `free_lines` lines, allowing one line for "and N more".
fn tasks_each(services: &[ServiceProgress<'_>], free_lines: usize) -> usize {
    let lines = |most: &usize| -> usize {
        let of = |service: &ServiceProgress<'_>| service.waiting.len().min(most + 1);
        services.iter().map(of).sum()
    };
    (1..=free_lines).rev().find(|most| lines(most) <= free_lines).unwrap_or(0)
}

/// Formats one task: `web.2 on m3: pulling nginx, 12 MiB of 48 MiB`.
fn task(app: &str, row: &TaskRow, image: &str, pulls: &[PullRow]) -> String {
    let name = row.task.strip_prefix(app).and_then(|rest| rest.strip_prefix('.')).unwrap_or(&row.task);
    let place = row.machine.as_ref().map(|machine| format!(" on {machine}")).unwrap_or_default();
    let is_its = |pull: &&PullRow| Some(&pull.machine) == row.machine.as_ref() && pull.image == image;
    let begins = matches!(row.state.as_str(), "accepted" | "starting");
    let stands = match pulls.iter().find(is_its).filter(|_| begins) {
        Some(pull) => pulling(pull),
        None => state(row),
    };
    let reason = row.reason.as_ref().map(|reason| format!(": {}", in_suggestions(reason))).unwrap_or_default();
    one_line(&human::reasons(&format!("{name}{place}: {stands}{reason}")))
}

fn pulling(pull: &PullRow) -> String {
    match (pull.bytes, pull.bytes_total) {
        (_, 0) => format!("pulling {}", pull.image),
        (bytes, total) if bytes >= total => format!("unpacking {}", pull.image),
        (bytes, total) => format!("pulling {}, {} of {}", pull.image, human::bytes(bytes), human::bytes(total)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::slice::from_ref;

    fn row(slot: &str, state: &str, machine: Option<&str>, reason: Option<&str>) -> TaskRow {
        let row = serde_json::json!({
            "task": format!("shop.web.{slot}"), "app": "shop", "service": "web", "slot": slot, "machine": machine,
            "state": state, "address": null, "ports": [], "attempt": 1, "started_at": null, "exit_code": null,
            "reason": reason,
        });
        serde_json::from_value(row).unwrap()
    }

    #[test]
    fn unready_tasks_show_their_machine_and_reason() {
        let rows = [
            row("2", "starting", Some("m2"), None),
            row("3", "pending", None, Some("no machine has 64 GiB free")),
            row("4", "starting", Some("m3"), None),
        ];
        let of = |name, running, waiting| ServiceProgress {
            is_done: false,
            name,
            image: "nginx",
            running,
            outdated: 0,
            wanted: 4,
            sleeps: false,
            waiting,
        };
        let services = [of("db", 4, vec![]), of("web", 1, rows.iter().collect())];
        let pull = PullRow { machine: "m2".into(), image: "nginx".into(), bytes: 12 << 20, bytes_total: 48 << 20 };
        let remarks = ["holding back 1 replacement".to_string()];
        let whole = "\
shop
├─ db 4/4
└─ web 1/4
       web.2 on m2: pulling nginx, 12 MiB of 48 MiB
       web.3: pending: no machine has 64 GiB free
       web.4 on m3: starting
note: holding back 1 replacement";
        assert_eq!(tree("shop", &services, from_ref(&pull), &remarks, 23).join("\n"), whole);
        // With less space, the omitted tasks are counted.
        let short = tree("shop", &services, from_ref(&pull), &remarks, 6);
        assert_eq!(short[3..5], ["       web.2 on m2: pulling nginx, 12 MiB of 48 MiB", "       and 2 more"]);
        assert_eq!(short.len(), 6);
        assert_eq!(tree("shop", &services, from_ref(&pull), &remarks, 2).len(), 4);
    }

    #[test]
    fn an_image_is_pulled_and_then_unpacked() {
        let pull = |bytes, bytes_total| PullRow { machine: "m2".into(), image: "nginx".into(), bytes, bytes_total };
        assert_eq!(pulling(&pull(0, 0)), "pulling nginx");
        assert_eq!(pulling(&pull(7, 7)), "unpacking nginx");
    }
}
