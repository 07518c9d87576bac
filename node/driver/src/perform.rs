//! Performs the brain's effects in order.

use std::collections::VecDeque;
use std::net::SocketAddr;

use rialto_protocol::base::ids::{AppId, ClaimId, PeerId};
use rialto_protocol::ledger::clock_report::clock_report_to_sign;
use rialto_protocol::model::namespace::qualify;
use rialto_protocol::model::place::PlaceFact;
use rialto_protocol::wire::Message;
use rialto_protocol::{Effect, Event, Input, Output};

use super::{Driver, Ended, clock};
use crate::store::Job;
use crate::updates::Scope;

/// Converts a change effect into the scope that watchers must read again.
fn scope(apps: Vec<AppId>, machines: bool) -> Scope {
    match machines {
        true => Scope::Everything,
        false => Scope::Apps(apps.iter().map(|app| qualify(&app.namespace, &app.name)).collect()),
    }
}

impl Driver {
    /// Performs the queued effects in order. An immediate result (a signed clock report, a probe) goes straight back to the
    /// brain, and the effects from that are queued last.
    ///
    /// The store gets its jobs last and together, so that it writes them as one batch.
    pub(super) fn perform(&mut self) -> Result<(), Ended> {
        let (mut outputs, mut jobs) = (VecDeque::from(std::mem::take(&mut self.outputs)), Vec::new());
        let mut result = Ok(());
        while let Some(output) = outputs.pop_front() {
            let effect = match output.into_effect() {
                Ok(effect) => effect,
                Err(newer) => {
                    match *newer {
                        Output::Copy { volume, order } => self.ports.network.order_copy(volume, *order),
                        Output::Peer { to, message } => self.ports.network.send_newer(to, message),
                        Output::AwaitRequests { claim, ports } => self.await_requests(claim, ports),
                        Output::Resize { claim, cpu_millis, limits } => {
                            self.ports.tasks.resize(claim, cpu_millis, limits)
                        }
                        Output::ProbeLink { peer } => {
                            let is_unacknowledged = self.ports.network.is_unacknowledged(peer);
                            outputs
                                .extend(self.brain.step(clock::now(), Input::LinkProbed { peer, is_unacknowledged }));
                        }
                        Output::Prove { id, peer, address, is_older } => self.prove(id, peer, address, is_older),
                        // The output may hold a secret, so the log does not show it.
                        _ => tracing::error!("the driver has no port for an output of the brain"),
                    }
                    continue;
                }
            };
            match effect {
                Effect::Send { to, message: Message::Frame(frame) } if self.brain.reads_packed_frames(&to) => {
                    self.ports.network.send_packed(to, frame);
                }
                Effect::Send { to, message } => self.ports.network.send(to, message),
                Effect::Commit { commit, drafts, local } => jobs.push(Job::Commit { commit, drafts, local }),
                Effect::Store { ops, token } => jobs.push(Job::Store { ops, token }),
                Effect::SignVitals { vitals } => {
                    let signature = (self.ports.sign)(&clock_report_to_sign(&self.ports.me, &vitals));
                    let signed = Event::VitalsSigned { counter: vitals.counter, signature };
                    outputs.extend(self.brain.step(clock::now(), signed.into()));
                }
                Effect::Links { peers } => self.ports.network.links(peers),
                Effect::Members { peers } => self.ports.network.members(peers),
                Effect::Prepare { job, spec } => {
                    let pending = self.ports.tasks.prepare(job, spec);
                    self.awaited.push(Box::pin(async move {
                        let result = match pending {
                            Some(pending) => pending.await.ok()?,
                            None => Ok(()),
                        };
                        Some(Event::Prepared { job, result }.into())
                    }));
                }
                Effect::Discard { job } => self.ports.tasks.discard(job),
                Effect::Start { claim, spec } => self.ports.tasks.start(claim, spec),
                Effect::Stop { claim, grace_ms } => {
                    self.writer.note_deletion();
                    self.ports.tasks.stop(claim, grace_ms);
                }
                Effect::Acquire { claim, need } => self.ports.leases.acquire(claim, need),
                Effect::Release { claim } => self.ports.leases.release(claim),
                Effect::Rights { request } => self.ports.leases.rights(request),
                Effect::Permits { request } => self.ports.leases.permits(request),
                Effect::Transfer { id, transfer } => self.ports.network.transfer(id, transfer),
                Effect::LockTraffic { allowed } => self.ports.network.lock_traffic(allowed),
                Effect::Forget { claim } => self.ports.tasks.forget(claim),
                Effect::Reply { request, reply } => self.pending.answer(request, reply),
                Effect::Report { peer, what } => self.ports.counters.count(what.name(), peer),
                Effect::Changed { apps, machines } => self.changes.note(scope(apps, machines)),
                Effect::Note { note } => {
                    tracing::debug!(kind = note.what, subject = %note.subject, "{}", note.text);
                    self.ports.events.push(note, clock::now().wall);
                }
                Effect::Retire { reason } => {
                    result = Err(Ended::Retired(reason));
                    break;
                }
            }
        }
        self.writer.write_together(jobs);
        result
    }

    fn prove(&mut self, id: u64, peer: PeerId, address: SocketAddr, is_older: bool) {
        let Some(pending) = self.ports.network.prove(peer, address, is_older) else { return };
        self.awaited.push(Box::pin(async move {
            let outcome = pending.await.ok()?;
            Some(Input::Place(Box::new(PlaceFact::Proof { id, outcome })))
        }));
    }

    fn await_requests(&mut self, claim: ClaimId, ports: Vec<u16>) {
        let pending = self.ports.tasks.await_requests(claim, ports);
        self.awaited.push(Box::pin(async move {
            if let Some(pending) = pending {
                pending.await.ok()?;
            }
            Some(Input::RequestsEnded(claim))
        }));
    }
}
