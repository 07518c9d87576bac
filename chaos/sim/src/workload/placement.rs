//! Random placement options for services: priorities, gangs, spread and anti-affinity.
//!
//! The options are always satisfiable in a settled cluster, so every task must run in the end.

use rialto_protocol::model::{Placement, ServiceSpec};

use crate::SimRng;

/// A priority that is at least ten higher may preempt. A smaller difference only affects the queue order.
const PRIORITIES: [i32; 5] = [-5, 3, 9, 20, 50];

#[derive(Debug)]
pub(super) struct PlacementOptions {
    /// A separate stream, so that the rest of the workload is the same with or without these options.
    rng: SimRng,
    /// Whether this run uses placement options.
    on: bool,
    /// Whether every machine has much more capacity than the workload needs.
    roomy: bool,
    /// The number of machines that survive the run.
    machines: u32,
}

impl PlacementOptions {
    pub fn draw(mut rng: SimRng, machines: usize, roomy: bool) -> Self {
        Self { on: rng.chance(0.5), rng, roomy, machines: machines as u32 }
    }

    /// Gives a service the highest priority, so that it is never preempted.
    pub fn protect(&self, service: &mut ServiceSpec) {
        if self.on {
            service.priority = PRIORITIES[PRIORITIES.len() - 1];
        }
    }

    /// Draws placement options for long-running services. Returns whether the app may be scaled freely.
    pub fn of_service(&mut self, services: &mut [(&str, ServiceSpec)]) -> bool {
        if !self.on {
            return true;
        }
        let rng = &mut self.rng;
        services.iter_mut().for_each(|(_, service)| rank(rng, service));
        let Some((_, web)) = services.first_mut() else { return true };
        if rng.chance(0.3) {
            web.placement = Placement { spread: vec!["rack".into()], ..Placement::default() };
        }
        let most = rng.between(1, 3) as u32;
        if rng.chance(0.2) {
            web.placement.max_per_machine = most;
            web.replicas = web.replicas.min((most * self.machines / 2).max(1));
            return false;
        }
        let third = self.machines / 3;
        if services.len() > 1 && self.roomy && third > 0 && rng.chance(0.5) {
            services.iter_mut().for_each(|(_, service)| service.replicas = service.replicas.min(third));
            services[0].1.placement.apart_from = vec![services[1].0.into()];
            return false;
        }
        true
    }

    /// Draws a batch's priority and whether it is a gang.
    pub fn of_batch(&mut self, batch: &mut ServiceSpec) {
        if self.on {
            let rng = &mut self.rng;
            rank(rng, batch);
            batch.gang = rng.chance(0.4);
            if batch.gang {
                // At least this much capacity is always free at once.
                batch.replicas = batch.replicas.min(self.machines);
            }
        }
    }
}

fn rank(rng: &mut SimRng, service: &mut ServiceSpec) {
    if rng.chance(0.5) {
        service.priority = *rng.pick(&PRIORITIES).unwrap_or(&0);
    }
}
