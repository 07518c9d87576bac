//! The checks of this peer's background workers in `doctor`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Json;
use rialto_node_runner::{Name, Status, statuses};
use rialto_protocol::api::{Check, Doctor, Envelope};
use rialto_protocol::base::time::rfc3339;

use super::doctor::{Finding, check};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{NoOptions, Options};

/// How long a panic causes a warning although the worker has recovered.
const PANIC_WARNING_TIME: Duration = Duration::from_secs(24 * 3600);

/// `GET /v1/doctor/workers`: one check for each worker that has started.
pub async fn list(api: Shared, _: Options<NoOptions>) -> Result<Json<Envelope<Doctor>>, Problem> {
    let checks = statuses().iter().map(|(name, status)| describe(*name, status)).collect();
    api.answer_with(Doctor { checks }).await
}

/// The checks of the workers that need attention, or else one check for all.
pub(super) fn summary() -> Vec<Check> {
    let mut troubled = statuses();
    troubled.retain(|(_, status)| finding(status) != Finding::Ok);
    if troubled.is_empty() {
        return vec![check("workers", Finding::Ok, "no background work is failing")];
    }
    troubled.iter().map(|(name, status)| describe(*name, status)).collect()
}

fn finding(status: &Status) -> Finding {
    let since_panic = status.last_panic.as_ref().map(|panic| panic.at.elapsed().unwrap_or_default());
    let has_panicked = since_panic.is_some_and(|time| time < PANIC_WARNING_TIME);
    if status.failing > 0 || has_panicked { Finding::Warning } else { Finding::Ok }
}

fn describe(name: Name, status: &Status) -> Check {
    let state = match (status.running, status.failing) {
        (0, _) => "finished",
        (_, 0) => "running",
        _ => "failing",
    };
    let mut text = format!("{state}; {}", name.job());
    if let Some(at) = status.last_success {
        text += &format!("; last success at {}", time(at));
    }
    if let Some(error) = &status.last_error {
        text += &format!("; last error at {}: {}", time(error.at), error.message);
    }
    if let Some(panic) = &status.last_panic {
        text += &format!("; restarted after a panic at {}: {}; please report this bug", time(panic.at), panic.message);
    }
    check(&format!("worker {}", name.as_str()), finding(status), text)
}

fn time(at: SystemTime) -> String {
    rfc3339(at.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}
