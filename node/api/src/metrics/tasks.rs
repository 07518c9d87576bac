//! Collects the metrics of this machine's tasks, and their sums for each namespace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rialto_node_executor::{Usage, UsageSample};
use rialto_protocol::base::ids::{ClaimId, TaskId};
use rialto_protocol::model::health::Health;
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use rialto_protocol::model::{Claim, ClaimState, Resources};
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;

/// The maximum number of one namespace's tasks on a machine that get their own series.
const TASKS_MAX: usize = 1_000;
/// How old a framework's task must be to get its own series, in ms. A framework may start thousands of short tasks, each
/// with a new name.
const FRAMEWORK_TASK_AGE_MS: u64 = 60_000;
/// How long a measurement is reused, so that the cost does not grow with the number of requests.
const REUSE: Duration = Duration::from_secs(1);

/// Each running task's usage, and its average CPU use in millicores since the previous measurement.
pub type Measured = BTreeMap<ClaimId, (Usage, u64)>;

/// The measurement of the last scrape.
#[derive(Default)]
pub struct LastMeasurement(Mutex<Option<(Instant, UsageSample, Arc<Measured>)>>);

impl LastMeasurement {
    /// Returns a recent measurement, or reads the tasks' cgroups now.
    pub(super) async fn refresh(&self, api: &Api) -> Arc<Measured> {
        let mut last = self.0.lock().await;
        let earlier = match last.take() {
            Some((at, sample, measured)) if at.elapsed() < REUSE => {
                return last.insert((at, sample, measured)).2.clone();
            }
            Some((_, sample, _)) => sample,
            None => UsageSample::new(Vec::new()),
        };
        let sample = UsageSample::new(api.containers.usage().await);
        let measured = sample.since(&earlier).map(|(usage, millis)| {
            // A task without an earlier sample gets the average since its start.
            (usage.claim, (usage.clone(), millis.unwrap_or(usage.cpu_us / usage.ran_ms.max(1))))
        });
        let measured: Arc<Measured> = Arc::new(measured.collect());
        *last = Some((Instant::now(), sample, measured.clone()));
        measured
    }
}

/// Adds the metrics of one namespace's claims, each of which comes with its number of restarts. `wall` is the time in ms
/// since the Unix epoch.
pub fn collect(scrape: &mut Scrape, namespace: &str, claims: &[(u32, Arc<Claim>)], measured: &Measured, wall: u64) {
    let mut used = Resources::of(0, 0);
    let mut tasks: BTreeMap<&TaskId, (u32, &Claim)> = BTreeMap::new();
    for (restarts, claim) in claims.iter().map(|(restarts, claim)| (*restarts, claim.as_ref())) {
        if let Some((usage, millis)) = measured.get(&claim.id) {
            used.add(&Resources::of(*millis, usage.memory_bytes));
        }
        // During an update, two attempts of a task can share a machine. The newest one that runs represents it.
        let rank = |claim: &Claim| (claim.state == ClaimState::Running, claim.attempt);
        let chosen = tasks.entry(&claim.task).or_insert((restarts, claim));
        if rank(claim) > rank(chosen.1) {
            *chosen = (restarts, claim);
        }
    }
    for (resource, amount) in &used.0 {
        scrape.add(&metric::NAMESPACE_USED, &[resource, namespace], *amount as f64);
    }
    let is_reported = |(_, claim): &(u32, &Claim)| {
        !claim.task.app.is_framework() || wall.saturating_sub(claim.accepted_at) >= FRAMEWORK_TASK_AGE_MS
    };
    let mut omitted = tasks.len();
    for (restarts, claim) in tasks.into_values().filter(is_reported).take(TASKS_MAX) {
        collect_task(scrape, claim, restarts, measured.get(&claim.id).map(|(usage, _)| usage));
        omitted -= 1;
    }
    scrape.add(&metric::TASKS_OMITTED, &[namespace], omitted as f64);
}

fn collect_task(scrape: &mut Scrape, claim: &Claim, restarts: u32, usage: Option<&Usage>) {
    let (task, name) = (&claim.task, claim.task.to_string());
    let labels = [task.app.namespace.as_str(), task.app.name.as_str(), task.service.as_str(), name.as_str()];
    let is_running = claim.state == ClaimState::Running;
    scrape.add_flag(&metric::TASK_RUNNING, &labels, is_running);
    if is_running && matches!(claim.health, Health::Healthy | Health::Unhealthy) {
        scrape.add_flag(&metric::TASK_HEALTHY, &labels, claim.health == Health::Healthy);
    }
    scrape.add(&metric::TASK_RESTARTS, &labels, restarts.into());
    if claim.state.has_ended() {
        return;
    }
    if claim.need.is_spare() {
        scrape.add_flag(&metric::TASK_SPARE, &labels, true);
    }
    let need = claim.need.as_ordinary();
    scrape.add(&metric::TASK_CPU_RESERVED, &labels, need.get(CPU_MILLIS) as f64 / 1e3);
    scrape.add(&metric::TASK_MEMORY_RESERVED, &labels, need.get(MEMORY_BYTES) as f64);
    let Some(usage) = usage else { return };
    // Each value is divided by the last column.
    let values = [
        (&metric::TASK_CPU, Some(usage.cpu_us), 1e6),
        (&metric::TASK_CPU_LIMIT, usage.cpu_limit_millis, 1e3),
        (&metric::TASK_MEMORY, Some(usage.memory_bytes), 1.0),
        (&metric::TASK_MEMORY_LIMIT, usage.memory_limit_bytes, 1.0),
        (&metric::TASK_RECEIVED, usage.network.map(|(received, _)| received), 1.0),
        (&metric::TASK_SENT, usage.network.map(|(_, sent)| sent), 1.0),
        (&metric::TASK_READ, Some(usage.read_bytes), 1.0),
        (&metric::TASK_WRITTEN, Some(usage.written_bytes), 1.0),
        (&metric::TASK_PROCESSES, Some(usage.pids), 1.0),
    ];
    for (metric, value, per_unit) in values {
        if let Some(value) = value {
            scrape.add(metric, &labels, value as f64 / per_unit);
        }
    }
}
