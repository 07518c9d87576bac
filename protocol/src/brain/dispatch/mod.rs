//! Routes inputs and changes to the components. No decision is made here.
//!
//! - `messages`: messages from other peers and from this peer to itself.
//! - `requests`: requests of clients.
//! - `records`: records that arrive, are restored or have become durable.
//! - `changes`: what a record or a component has changed.

mod changes;
mod messages;
mod records;
mod requests;

use crate::brain::{Brain, agent};
use crate::event::Event;
use crate::model::access::Scope;
pub(super) use messages::{failover_received, traffic_received};

/// The user in events about a request that names none.
const UNNAMED_USER: &str = "an administrator";

impl Brain {
    /// Passes an event to the component that handles it.
    pub(super) fn route(&mut self, event: Event) {
        match event {
            Event::Woke => {}
            Event::Link { peer, up } => {
                self.env.peers.link_changed(self.env.cx.now(), &peer, up);
                self.identity.link_changed(&peer, up);
                self.cluster.places.link_changed(peer, up);
                self.gossip.linked(&mut self.env, peer, up);
            }
            Event::Received { from, message, verified } => self.received(from, message, verified),
            Event::Committed { commit, signatures } => self.committed(commit, &signatures),
            Event::Stored { token } => self.gossip.stored(&mut self.env.cx, token),
            Event::VitalsSigned { counter, signature } => self.gossip.report_signed(&mut self.env, counter, signature),
            Event::Task { claim, report } => self.agent.reported(&mut self.env, claim, report),
            Event::Silent { claim } => self.agent.mark_silent(&claim),
            Event::Prepared { job, result } => {
                self.copies.job_finished(&mut self.env, job, result.is_ok());
                self.agent.job_finished(&mut self.env, job, result);
            }
            Event::TasksFound => self.tasks_found(),
            Event::Lease { claim, word } => self.agent.handle_lease(&mut self.env, claim, word),
            Event::Rights { namespace, result } => self.agent.handle_rights(&mut self.env, &namespace, result),
            Event::Permits { name, result } => self.agent.handle_permits(&mut self.env, &name, result),
            Event::Transfer { id, report } => {
                self.copies.handle_transfer(&self.env, id, &report);
                self.moves.handle_transfer(&mut self.env, id, report);
            }
            Event::Measured { load_millis, images, disk_full } => {
                self.agent.measured(&mut self.env, load_millis, images, disk_full)
            }
            Event::CpuMeasured { tasks } => agent::report_cpu(&mut self.env, tasks),
            Event::Request { id, request } => self.requested(id, &Scope::administrator(UNNAMED_USER), request),
        }
    }

    /// Resumes this machine's tasks once the executor has reported them, unless the daemon is unsure of its identity.
    pub(super) fn tasks_found(&mut self) {
        if !self.identity.defers_tasks() {
            self.copies.start(&mut self.env, &mut self.agent);
            self.agent.resume_tasks(&mut self.env);
            self.deliver_changes();
            self.cluster.switch_on(&mut self.env, &mut self.agent);
            self.cluster.refute_when_known(&mut self.env, &mut self.agent);
        }
    }
}
