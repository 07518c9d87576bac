//! Performs the brain's actions in order.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use rialto_protocol::base::ids::{AppId, ClaimId, PeerId};
use rialto_protocol::ledger::clock_report::clock_report_to_sign;
use rialto_protocol::model::TaskSpec;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::model::place::PlaceFact;
use rialto_protocol::wire::{Message, PeerMessage};
use rialto_protocol::{Action, Trigger};

use super::{Driver, Ended, clock};
use crate::store::Job;
use crate::updates::Scope;

/// Converts an [`Action::Changed`] into the scope that watchers must read again.
fn scope(apps: &[AppId], machines: bool) -> Scope {
    match machines {
        true => Scope::Everything,
        false => Scope::Apps(apps.iter().map(|app| qualify(&app.namespace, &app.name)).collect()),
    }
}

impl Driver {
    /// Performs the queued actions in order. An immediate result (a signed clock report, a probe) goes straight back to the
    /// brain, and the actions from that are queued last. Such a result must not reconcile apps: that takes long enough for
    /// the next probe to come due, so this loop would go on while the heartbeats that it probes for wait unread.
    ///
    /// The store gets its jobs last and together, so that it writes them as one batch.
    pub(super) fn perform(&mut self) -> Result<(), Ended> {
        let mut actions = VecDeque::from(std::mem::take(&mut self.actions));
        let mut jobs = Vec::new();
        let mut result = Ok(());

        while let Some(action) = actions.pop_front() {
            match action {
                // Other peers.
                Action::Send { to, message } => self.send(to, message),
                Action::Links { peers } => self.ports.network.links(peers),
                Action::Members { peers } => self.ports.network.members(peers),
                Action::ProbeLink { peer } => {
                    let is_unacknowledged = self.ports.network.is_unacknowledged(peer);
                    let probed = Trigger::LinkProbed { peer, is_unacknowledged };
                    actions.extend(self.brain.react_queued(clock::now(), probed));
                }
                Action::Prove { id, peer, address, is_older } => self.prove(id, peer, address, is_older),

                // The store and the key.
                Action::Commit { commit, drafts, local } => jobs.push(Job::Commit { commit, drafts, local }),
                Action::Store { ops, token } => jobs.push(Job::Store { ops, token }),
                Action::SignVitals { vitals } => {
                    let signature = (self.ports.sign)(&clock_report_to_sign(&self.ports.me, &vitals));
                    let signed = Trigger::VitalsSigned { counter: vitals.counter, signature };
                    actions.extend(self.brain.react_queued(clock::now(), signed));
                }
                Action::Retire { reason } => {
                    result = Err(Ended::Retired(reason));
                    break;
                }

                // Tasks.
                Action::Prepare { job, spec } => self.prepare(job, spec),
                Action::Discard { job } => self.ports.tasks.discard(job),
                Action::Start { claim, spec } => self.start_task(claim, spec),
                Action::Resize { claim, cpu_millis, limits } => self.ports.tasks.resize(claim, cpu_millis, limits),
                Action::AwaitRequests { claim, ports } => self.await_requests(claim, ports),
                Action::Stop { claim, grace_ms } => {
                    // Stopping a task must also work on a full disk.
                    self.writer.note_deletion();
                    self.ports.tasks.stop(claim, grace_ms);
                }
                Action::Forget { claim } => self.ports.tasks.forget(claim),
                Action::Meter { claim } => self.readings.news.add_claim(claim),

                // The lock group.
                Action::Acquire { claim, need } => self.ports.leases.acquire(claim, need),
                Action::Release { claim } => self.ports.leases.release(claim),
                Action::Rights { request } => self.ports.leases.rights(request),
                Action::Permits { request } => self.ports.leases.permits(request),
                Action::LockTraffic { allowed } => self.ports.network.lock_traffic(allowed),

                // Volumes.
                Action::Transfer { id, transfer } => self.ports.network.transfer(id, transfer),
                Action::Copy { volume, order } => self.ports.network.order_copy(volume, *order),

                // Clients and operators.
                Action::Reply { request, reply } => self.pending.answer(request, reply),
                Action::Changed { apps, machines } => {
                    self.changes.note(scope(&apps, machines));
                    self.readings.news.add_apps(apps);
                }
                Action::Note { note } => {
                    tracing::debug!(kind = note.what, subject = %note.subject, "{}", note.text);
                    let now = clock::now();
                    self.liveness_log.observe(&note, now.ms);
                    self.ports.events.push(note, now.wall);
                }
                Action::Report { peer, what } => self.ports.counters.count(what.name(), peer),
            }
        }

        self.writer.write_together(jobs);
        result
    }

    /// Sends a message. A frame is packed if its receiver reads that encoding.
    fn send(&self, to: PeerId, message: PeerMessage) {
        match message {
            PeerMessage::Message(Message::Frame(frame)) if self.brain.reads_packed_frames(&to) => {
                self.ports.network.send_packed(to, frame);
            }
            message => self.ports.network.send(to, message),
        }
    }

    /// A start is no event, so it gets a line of its own. The line has an event's fields, so that one search finds both.
    fn start_task(&mut self, claim: ClaimId, spec: Arc<TaskSpec>) {
        tracing::debug!(
            kind = "starting",
            subject = %qualify(&spec.task.app.namespace, &spec.task.to_string()),
            "attempt {}",
            spec.attempt
        );
        self.ports.tasks.start(claim, spec);
    }

    fn prepare(&mut self, job: ClaimId, spec: Arc<TaskSpec>) {
        let pending = self.ports.tasks.prepare(job, spec);
        self.awaited.push(Box::pin(async move {
            let result = match pending {
                Some(pending) => pending.await.ok()?,
                None => Ok(()),
            };
            Some(Trigger::Prepared { job, result })
        }));
    }

    fn prove(&mut self, id: u64, peer: PeerId, address: SocketAddr, is_older: bool) {
        let Some(pending) = self.ports.network.prove(peer, address, is_older) else { return };
        self.awaited.push(Box::pin(async move {
            let outcome = pending.await.ok()?;
            Some(Trigger::Place(Box::new(PlaceFact::Proof { id, outcome })))
        }));
    }

    fn await_requests(&mut self, claim: ClaimId, ports: Vec<u16>) {
        let pending = self.ports.tasks.await_requests(claim, ports);
        self.awaited.push(Box::pin(async move {
            if let Some(pending) = pending {
                pending.await.ok()?;
            }
            Some(Trigger::RequestsEnded(claim))
        }));
    }
}
