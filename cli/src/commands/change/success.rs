//! Words a change that has succeeded, or whose canaries await promotion.

use std::collections::BTreeSet;
use std::time::Duration;

use rialto_protocol::api::{ChangeResult, SLEEPING, TaskRow, listed, present};
use rialto_protocol::model::{AppSpec, Mode, ServiceSpec};

use super::display::Display;
use super::{Awaited, qualified};
use crate::name::Name;
use crate::output::{one_line, report};

/// Says what runs now. The line about each name comes last, because scripts read it.
pub fn report_success(awaited: &Awaited<'_>, result: &ChangeResult, display: &Display<'_>, took: Duration) {
    report_remarks(awaited, result);
    let seconds = took.as_secs_f64();
    let (Some(spec), Some(rows)) = (&display.spec, &display.rows) else {
        return report(format!("the change has succeeded after {seconds:.1} s"));
    };

    for whole in awaited.names {
        let mut part = spec.clone();
        part.services.retain(|service, _| Name::of(whole).means(service));
        report(format!("{whole} {}", describe(&part, rows, seconds)));
    }
}

pub fn report_canaries(awaited: &Awaited<'_>, result: &ChangeResult) {
    report_remarks(awaited, result);
    for service in &result.awaits_promotion {
        let name = qualified(awaited.app(), service);
        report(format!("canaries of {name} are ready; update the other tasks with `rialto rollout promote {name}`"));
    }
}

fn report_remarks(awaited: &Awaited<'_>, result: &ChangeResult) {
    for warning in &result.warnings {
        report(format!("warning: {}", one_line(warning)));
    }
    for job in &result.running_jobs {
        let name = qualified(awaited.app(), job);
        report(format!("note: the job {name} still runs; wait for its end with `rialto wait {name}`"));
    }
}

/// Describes services whose change has succeeded, as the predicate of a sentence.
fn describe(spec: &AppSpec, rows: &[TaskRow], seconds: f64) -> String {
    let active: Vec<&ServiceSpec> = spec.services.values().filter(|one| one.replicas > 0).collect();
    let is_active = |row: &TaskRow| spec.services.get(&row.service).is_some_and(|one| one.replicas > 0);
    let current: Vec<&TaskRow> = present(rows).into_values().filter(|row| is_active(row)).collect();
    let has = |is_meant: fn(&ServiceSpec) -> bool| active.iter().any(|service| is_meant(service));
    let runs = current.iter().any(|row| row.state == "running");
    let has_exited = !current.is_empty() && current.iter().all(|row| row.done && row.exit_code == Some(0));
    let asleep: BTreeSet<&String> =
        current.iter().filter(|row| row.state == SLEEPING).map(|row| &row.service).collect();

    if !asleep.is_empty() && !runs {
        "is sleeping".into()
    } else if !asleep.is_empty() {
        format!("is running after {seconds:.1} s; sleeping: {}", listed(asleep.into_iter().cloned()))
    } else if runs || (!has_exited && has(|service| !service.is_batch() && service.mode == Mode::Replicated)) {
        format!("is running after {seconds:.1} s")
    } else if has(|service| service.schedule.is_some()) {
        "waits for its next scheduled run".into()
    } else if current.iter().any(|row| row.exit_code == Some(0)) {
        format!("has finished after {seconds:.1} s")
    } else if !current.is_empty() {
        format!("has started after {seconds:.1} s")
    } else if has(|service| service.mode == Mode::Global) {
        "has no tasks, because no machine meets its constraints".into()
    } else {
        "has no tasks, because it is scaled to 0".into()
    }
}
