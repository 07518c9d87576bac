//! `size --framework`: a framework that submits short tasks in batches, and acknowledges their events.

use std::sync::Arc;

use rialto_protocol::event::Request;
use rialto_protocol::framework::{Call, NamedTask};
use rialto_protocol::model::{Restart, ServiceSpec};
use rialto_sim::size::LargeCluster;
use rialto_sim::size::initial_state::service;

/// The peer to which the framework is connected.
const PEER: usize = 0;
/// The intervals between submissions and between acknowledgements, in ms.
const SUBMIT_MS: u64 = 100;
const ACK_MS: u64 = 1_000;

pub struct Framework {
    name: &'static str,
    epoch: u64,
    template: Arc<ServiceSpec>,
    queued: Vec<NamedTask>,
    submit_ms: u64,
    ack_ms: u64,
}

impl Framework {
    pub fn open(cluster: &mut LargeCluster, name: &'static str) -> Self {
        let call = Call::Open { failover_ms: 3_600_000, priority: None, epoch: None, driver: None };
        cluster.ask(PEER, Request::Framework { name: name.into(), call });
        cluster.run_for(2_000);
        let listing = cluster.brain(PEER).view(cluster.now()).framework(name).expect("the framework is open");
        let template = Arc::new(ServiceSpec { restart: Restart::No, ports: Vec::new(), ..service(0) });
        Self { name, epoch: listing.summary.epoch, template, queued: Vec::new(), submit_ms: 0, ack_ms: 0 }
    }

    pub fn queue(&mut self, number: u64) {
        let mut task = NamedTask::default();
        (task.id, task.template) = (format!("t{number}"), Some(self.template.clone()));
        task.command = vec!["convert".into(), format!("input/{number}")];
        self.queued.push(task);
    }

    /// Makes the calls that are due.
    pub fn poll(&mut self, cluster: &mut LargeCluster) {
        let (now_ms, epoch, mut calls) = (cluster.now_ms(), self.epoch, Vec::new());
        if self.submit_ms <= now_ms && !self.queued.is_empty() {
            self.submit_ms = now_ms + SUBMIT_MS;
            calls.push(Call::Submit { epoch, tasks: std::mem::take(&mut self.queued) });
        }
        if self.ack_ms <= now_ms {
            self.ack_ms = now_ms + ACK_MS;
            let listing = cluster.brain(PEER).view(cluster.now()).framework(self.name);
            calls.extend(listing.ok().map(|listing| Call::Ack { epoch, cursor: listing.summary.cursor }));
        }
        calls.into_iter().for_each(|call| cluster.ask(PEER, Request::Framework { name: self.name.into(), call }));
    }
}
