//! Adds up the counters of the running processes and of those that have ended.

use std::sync::Arc;
use std::time::Instant;

use super::link::Link;
use crate::counters::Counters;

#[derive(Default)]
pub(super) struct Totals {
    pub links: Vec<Arc<Link>>,
    /// The sum of the ended processes, and the time of the last end.
    ended: Option<(Counters, Instant)>,
}

impl Totals {
    /// Keeps the last counters of a process that has ended.
    pub fn end(&mut self, link: &Arc<Link>) {
        let Some(at) = self.links.iter().position(|other| Arc::ptr_eq(other, link)) else { return };
        let mut sum = self.ended();
        add(&mut sum, &self.links.remove(at).counters.borrow());
        self.ended = Some((sum, Instant::now()));
    }

    pub fn sum(&mut self) -> Option<Counters> {
        self.links.first()?;
        let mut sum = Counters::default();
        self.links.iter().for_each(|link| add(&mut sum, &link.counters.borrow()));
        if let Some((ended, _)) = &mut self.ended {
            ended.routes.retain(|id, _| sum.routes.contains_key(id));
            ended.services.retain(|key, service| {
                let Some(running) = sum.services.get(key) else { return false };
                service.revisions.retain(|revision, _| running.revisions.contains_key(revision));
                true
            });
        }
        add(&mut sum, &self.ended());
        Some(sum)
    }

    /// What the ended processes contribute now. Their last requests may have lasted until the end.
    fn ended(&self) -> Counters {
        let Some((mut ended, at)) = self.ended.clone() else { return Counters::default() };
        let since_ms = at.elapsed().as_millis() as u64;
        (ended.uptime_ms, ended.connections) = (ended.uptime_ms.saturating_add(since_ms), 0);
        for service in ended.services.values_mut() {
            (service.open, service.held, service.idle_ms) = (0, 0, Some(since_ms));
        }
        ended
    }
}

fn add(sum: &mut Counters, more: &Counters) {
    let grow = |sum: &mut u64, more: u64| *sum = sum.saturating_add(more);
    sum.uptime_ms = sum.uptime_ms.max(more.uptime_ms);
    grow(&mut sum.unrouted, more.unrouted);
    grow(&mut sum.connections, more.connections);
    for (id, more) in &more.routes {
        let sum = sum.routes.entry(id.clone()).or_default();
        sum.responses.iter_mut().zip(more.responses).for_each(|(sum, more)| grow(sum, more));
        sum.latency.iter_mut().zip(more.latency).for_each(|(sum, more)| grow(sum, more));
        grow(&mut sum.latency_micros, more.latency_micros);
    }
    for (key, more) in &more.services {
        let sum = sum.services.entry(key.clone()).or_default();
        grow(&mut sum.requests, more.requests);
        grow(&mut sum.open, more.open);
        grow(&mut sum.held, more.held);
        grow(&mut sum.busy_ms, more.busy_ms);
        sum.idle_ms = sum.idle_ms.into_iter().chain(more.idle_ms).min();
        for (revision, more) in &more.revisions {
            let sum = sum.revisions.entry(revision.clone()).or_default();
            grow(&mut sum.requests, more.requests);
            grow(&mut sum.errors, more.errors);
        }
    }
}
