//! Collects the metrics that belong to no namespace: those of the cluster, this machine and the peer's components.

use std::sync::PoisonError;

use rialto_locks::node_id;
use rialto_node_base::instruments;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::resources::{CPU_MILLIS, MEMORY_BYTES};
use rialto_protocol::view::monitoring::OwnMachine;
use rialto_protocol::{Brain, Now};

use super::catalog as metric;
use super::scrape::Scrape;
use crate::Api;
use crate::cluster::disk;
use crate::http::error::Problem;

/// The names of the first DNS response codes.
const DNS_CODES: [&str; 6] = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"];

/// Starts a scrape with these metrics.
pub(super) async fn collect(api: &Api) -> Result<Scrape, Problem> {
    let me = api.me;
    let state = api.handle.read(move |brain, now| (of_brain(brain, now, me), brain.view(now).own_machine()));
    let (mut scrape, own) = state.await.ok_or_else(Problem::going_down)?;
    if let Some(own) = own {
        collect_machine(&mut scrape, api, &own).await;
    }
    collect_locks(&mut scrape, api).await?;
    collect_instruments(&mut scrape);
    api.requests.collect(&mut scrape);
    scrape.add(&metric::PEER_DELAY, &[], api.handle.delay().as_secs_f64());
    scrape.add_flag(&metric::PEER_OVERLOADED, &[], api.handle.is_overloaded());
    scrape.add(&metric::AUDIT_WRITE_FAILURES, &[], api.audit.write_failures() as f64);
    scrape.add(&metric::AUDIT_DROPPED, &[], api.audit.dropped() as f64);
    for (kind, count) in api.refused.lock().unwrap_or_else(PoisonError::into_inner).iter() {
        scrape.add(&metric::REFUSED, &[kind], *count as f64);
    }
    api.metered.figures().into_iter().for_each(|sample| scrape.add_sample(sample));
    Ok(scrape)
}

fn of_brain(brain: &Brain, now: Now, me: PeerId) -> Scrape {
    let mut scrape = Scrape::default();
    let status = brain.view(now).status();
    scrape.add(&metric::MACHINES_ALIVE, &[], status.machines_alive.into());
    scrape.add(&metric::MACHINES_KNOWN, &[], status.machines_known.into());
    scrape.add(&metric::TASKS, &["running"], status.tasks_running.into());
    scrape.add(&metric::TASKS, &["pending"], status.tasks_pending.into());
    scrape.add(&metric::HELD_BACK, &[], status.holding_back.into());
    if let Some(backup) = brain.view(now).cluster_backup() {
        backup.last.iter().for_each(|last| scrape.add(&metric::CLUSTER_BACKUP_AGE, &[], last.age_seconds as f64));
        scrape.add_flag(&metric::CLUSTER_BACKUP_FAILED, &[], backup.error.is_some());
        scrape.add_flag(&metric::CLUSTER_BACKUP_OVERDUE, &[], backup.overdue);
    }
    scrape.add_flag(&metric::UPGRADE_STOPPED, &[], rialto_operations::upgrade::failure(&brain.view(now)).is_some());
    for address in brain.view(now).floating_addresses() {
        let holds = brain.view(now).floating_holder(address) == Some(me);
        scrape.add_flag(&metric::MACHINE_FLOATING_ADDRESS, &[&status.machine, &address.to_string()], holds);
    }
    let (records, bytes) = brain.held();
    scrape.add(&metric::LEDGER_RECORDS, &[], records as f64);
    scrape.add(&metric::LEDGER_BYTES, &[], bytes as f64);
    let (eager, lazy) = brain.eager_and_lazy();
    scrape.add(&metric::LINKS, &["eager"], eager as f64);
    scrape.add(&metric::LINKS, &["lazy"], lazy as f64);
    scrape.add_histogram(&metric::SCHEDULING_DELAY, &[], brain.scheduling_delays());
    scrape.add_histogram(&metric::AUCTION_DURATION, &[], brain.auction_durations());
    scrape
}

async fn collect_machine(scrape: &mut Scrape, api: &Api, own: &OwnMachine) {
    let name = own.machine.name.as_str();
    scrape.add(&metric::MACHINE_INFO, &[name, &api.me.hex(), &own.machine.version], 1.0);
    for (resource, amount) in &own.capacity.0 {
        scrape.add(&metric::MACHINE_CAPACITY, &[name, resource], *amount as f64);
        scrape.add(&metric::MACHINE_ALLOCATED, &[name, resource], own.allocated.get(resource) as f64);
    }
    for resource in [CPU_MILLIS, MEMORY_BYTES] {
        scrape.add(&metric::MACHINE_SPARE_ALLOCATED, &[name, resource], own.spare_allocated.get(resource) as f64);
        scrape.add(&metric::MACHINE_SPARE_FREE, &[name, resource], own.spare_free.get(resource) as f64);
    }
    scrape.add(&metric::MACHINE_EVICTIONS, &[name], own.evictions as f64);
    scrape.add(&metric::MACHINE_OOM_KILLS, &[name], own.oom_kills as f64);
    scrape.add_flag(&metric::MACHINE_DRAINING, &[name], own.machine.draining);
    let is_full = disk::fault(api).await.is_some();
    scrape.add_flag(&metric::MACHINE_DISK_FULL, &[name], is_full);
}

/// Reads only what the replica has published, so that a replica that hangs cannot block the scrape.
async fn collect_locks(scrape: &mut Scrape, api: &Api) -> Result<(), Problem> {
    // The channel closes when the replica stops.
    let group = api.locks.as_ref().filter(|group| group.changes().has_changed().is_ok());
    let voter = group.map(|group| (group.told(), *group.integrity().borrow())).filter(|(status, _)| status.votes());
    scrape.add_flag(&metric::LOCKS_UP, &[], group.is_some());
    scrape.add_flag(&metric::LOCKS_IS_VOTER, &[], voter.is_some());
    let Some((status, integrity)) = voter else { return Ok(()) };
    let live: Vec<PeerId> = api.read_unconfined(|view| view.live_members()).await?;
    let alive = live.iter().filter(|peer| status.voters.contains(&node_id(&peer.0))).count();
    scrape.add_flag(&metric::LOCKS_HAS_LEADER, &[], status.leader != 0);
    scrape.add_flag(&metric::LOCKS_IS_LEADER, &[], status.leader == status.node);
    scrape.add(&metric::LOCKS_VOTERS, &[], status.voters.len() as f64);
    scrape.add(&metric::LOCKS_VOTERS_ALIVE, &[], alive as f64);
    scrape.add(&metric::LOCKS_TERM, &[], status.term as f64);
    scrape.add_flag(&metric::LOCKS_DIVERGED, &[], integrity.diverged || integrity.disputed);
    Ok(())
}

fn collect_instruments(scrape: &mut Scrape) {
    scrape.add_histogram(&metric::COMMIT_DURATION, &[], instruments::COMMITS.durations());
    scrape.add_histogram(&metric::PULL_DURATION, &[], instruments::PULLS.durations());
    scrape.add(&metric::PULL_FAILURES, &[], instruments::PULLS.failures() as f64);
    scrape.add_histogram(&metric::DNS_FORWARD_DURATION, &[], instruments::DNS_FORWARDS.durations());
    scrape.add(&metric::DNS_FORWARD_FAILURES, &[], instruments::DNS_FORWARDS.failures() as f64);
    scrape.add(&metric::DNS_DROPPED, &["rate_limit"], instruments::DNS_RATE_LIMITED.get() as f64);
    scrape.add(&metric::DNS_DROPPED, &["overload"], instruments::DNS_OVERLOADED.get() as f64);
    let mut responses = instruments::DNS_RESPONSES.iter().map(instruments::Counter::get);
    for (code, count) in DNS_CODES.into_iter().zip(responses.by_ref()) {
        scrape.add(&metric::DNS_RESPONSES, &[code], count as f64);
    }
    scrape.add(&metric::DNS_RESPONSES, &["other"], responses.sum::<u64>() as f64);
}
