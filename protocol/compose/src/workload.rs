//! Parses the workload kind: `deploy.mode`, and `count`, `parallelism`, `retries` and `deadline` of `x-rialto`.

use super::extension::duration;
use super::parse::{Reader, join};
use super::quantity::shown;
use super::suggest;
use super::tree::Entry;
use crate::model::limits::REPLICAS_MAX;
use crate::model::{Mode, Restart, ServiceSpec};

use std::collections::BTreeMap;

/// Parses `deploy.mode`. A job without an explicit restart policy gets `on-failure`.
pub fn mode(reader: &mut Reader, entry: Entry, path: &str, service: &mut ServiceSpec, has_restart: bool) {
    let read = |text: &str| match text {
        "replicated" => Ok((Mode::Replicated, false)),
        "global" => Ok((Mode::Global, false)),
        "replicated-job" => Ok((Mode::Replicated, true)),
        "global-job" => Ok((Mode::Global, true)),
        other => Err(suggest::none_of(other, &["replicated", "global", "replicated-job", "global-job"])),
    };
    let place = entry.value.place;
    let Some((mode, job)) = reader.value(&entry.value, path, read) else { return };
    service.mode = mode;
    if job {
        service.set_stated_job(true);
    }
    match (job, service.restart) {
        (true, Restart::Always | Restart::UnlessStopped) if has_restart => {
            reader.error(place, path, "a job runs to completion; set restart to no or on-failure");
        }
        (true, Restart::Always | Restart::UnlessStopped) => service.restart = Restart::OnFailure,
        _ => {}
    }
}

/// Parses the batch keys of `x-rialto`. With any of them, `restart` defaults to `no`.
pub fn batch(
    reader: &mut Reader,
    level: &mut BTreeMap<&'static str, Entry>,
    path: &str,
    service: &mut ServiceSpec,
    has_restart: bool,
) {
    let number = |text: &str| text.parse::<u32>().map_err(|_| format!("invalid number '{}'", shown(text)));
    let mut ends = false;
    if let Some(entry) = level.remove("count") {
        let read = |text: &str| match text.parse::<u32>() {
            Ok(count @ 1..=REPLICAS_MAX) => Ok(count),
            _ => Err(format!("invalid number of tasks '{}'; expected 1 to {REPLICAS_MAX}", shown(text))),
        };
        service.replicas = reader.value(&entry.value, &join(path, "count"), read).unwrap_or(1);
        ends = true;
    }
    if let Some(entry) = level.remove("parallelism") {
        let most = reader.value(&entry.value, &join(path, "parallelism"), number);
        service.batch.parallelism = most.unwrap_or(0);
        ends = true;
    }
    if let Some(entry) = level.remove("retries") {
        service.batch.retries = reader.value(&entry.value, &join(path, "retries"), number);
        ends = true;
    }
    if let Some(entry) = level.remove("deadline") {
        service.batch.deadline_ms = reader.value(&entry.value, &join(path, "deadline"), duration);
        ends = true;
    }
    if ends {
        service.set_stated_job(true);
    }
    // A job mode has already set `restart`.
    if !has_restart && service.restart == Restart::Always && (ends || service.schedule.is_some()) {
        service.restart = Restart::No;
    }
}
