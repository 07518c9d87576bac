//! Collects the mesh and process metrics for `/metrics`.

use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};

use crate::api::{Metric, MetricSource};
use crate::mesh::{Flow, Mesh};

/// The source of the metrics that do not come from the brain.
pub struct NodeMetrics(pub Mesh);

impl MetricSource for NodeMetrics {
    fn figures(&self) -> Vec<Metric> {
        let (sent, received) = self.0.traffic();
        let (connections, peers) = self.0.connections();
        let counted = self.0.counters();
        let both = || [("sent", &sent), ("received", &received)];
        let flows = |name, help, number: fn(&Flow) -> u64| {
            both().into_iter().flat_map(move |(way, flows)| {
                let used = flows.iter().filter(|flow| flow.messages > 0);
                used.map(move |flow| Metric::counter(name, help, number(flow)).of("way", way).of("kind", flow.kind))
            })
        };
        let messages =
            flows("rialto_link_messages", "Messages on peer links, by direction and kind", |flow| flow.messages);
        let bytes = flows(
            "rialto_link_bytes",
            "Bytes of messages on peer links before encryption, by direction and kind",
            |flow| flow.bytes,
        );
        let dropped = "Messages dropped because a queue was full or the peer was unreachable";
        let mut figures: Vec<Metric> = messages.collect();
        figures.extend(bytes);
        figures.push(Metric::counter("rialto_link_dropped", dropped, counted.dropped));
        figures.push(Metric::gauge("rialto_mesh_connections", "Open connections to other peers", connections as u64));
        figures.push(Metric::gauge("rialto_mesh_peers", "Connected peers", peers as u64));
        figures.extend(of_process());
        figures
    }
}

/// Collects the standard Prometheus process metrics.
fn of_process() -> Vec<Metric> {
    let mut figures = Vec::new();
    if let Ok(usage) = getrusage(UsageWho::RUSAGE_SELF) {
        let time = [usage.user_time(), usage.system_time()];
        let time = time.map(|time| Duration::new(time.tv_sec() as u64, time.tv_usec() as u32 * 1000).as_secs_f64());
        let counter = Metric::counter("process_cpu_seconds", "Total user and system CPU time in seconds", 0);
        figures.push(Metric { value: time.iter().sum(), ..counter });
    }
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    if let Some(pages) = pages.and_then(|line| line.split(' ').nth(1)?.parse::<u64>().ok()) {
        let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE).ok().flatten().unwrap_or(4096);
        figures.push(Metric::gauge(
            "process_resident_memory_bytes",
            "Resident memory size in bytes",
            pages * page as u64,
        ));
    }
    figures
}
