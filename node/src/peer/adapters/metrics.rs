//! Collects the mesh and process metrics for `/metrics`.

use std::time::Duration;

use nix::sys::resource::{UsageWho, getrusage};
use rialto_node_api::{Metric, MetricSource, metric_catalog as metric};
use rialto_node_mesh::Mesh;

/// The source of the metrics that do not come from the brain.
pub struct NodeMetrics(pub Mesh);

impl MetricSource for NodeMetrics {
    fn figures(&self) -> Vec<Metric> {
        let (sent, received) = self.0.traffic();
        let (connections, peers) = self.0.connections();
        let mut figures = vec![
            metric::LINK_DROPPED.sample(&[], self.0.counters().dropped as f64),
            metric::MESH_CONNECTIONS.sample(&[], connections as f64),
            metric::MESH_PEERS.sample(&[], peers as f64),
        ];
        for (way, flows) in [("sent", &sent), ("received", &received)] {
            for flow in flows.iter().filter(|flow| flow.messages > 0) {
                figures.push(metric::LINK_MESSAGES.sample(&[way, flow.kind], flow.messages as f64));
                figures.push(metric::LINK_BYTES.sample(&[way, flow.kind], flow.bytes as f64));
            }
        }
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
        figures.push(metric::PROCESS_CPU.sample(&[], time.iter().sum()));
    }
    let pages = std::fs::read_to_string("/proc/self/statm").ok();
    if let Some(pages) = pages.and_then(|line| line.split(' ').nth(1)?.parse::<u64>().ok()) {
        let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE).ok().flatten().unwrap_or(4096);
        figures.push(metric::PROCESS_MEMORY.sample(&[], (pages * page as u64) as f64));
    }
    figures
}
