//! Performs the actions of a forecast's brains.

use rialto_protocol::base::ids::{MoveId, PeerId, VolumeId};
use rialto_protocol::ledger::clock_report::clock_report_to_sign;
use rialto_protocol::ledger::record::Draft;
use rialto_protocol::ledger::store_op::{Local, StoreOp};
use rialto_protocol::model::place::{PlaceFact, Proof};
use rialto_protocol::model::volume_move::{Transfer, TransferReport};
use rialto_protocol::wire::PeerMessage;
use rialto_protocol::{Action, Event, Input};

use super::{Due, World};
use crate::engine::attachment::ABSENT_US;
use crate::engine::disk::Completion;
use crate::engine::machine::Requester;
use crate::engine::network::Network;
use crate::engine::transactions::LockTransaction;
use crate::engine::{Copies, Driver, EngineEvent, Joining, Leases, Links, Preparation, Runtime, Transactions};

impl World {
    /// Performs the actions of one machine's brain, in order.
    pub(super) fn perform(&mut self, machine: usize, actions: Vec<Action>) {
        for action in actions {
            match action {
                // Other peers.
                Action::Send { to, message } => self.send(machine, &to, message),
                Action::Links { peers } => self.wants(machine, peers.iter().map(|(peer, _)| *peer)),
                Action::Members { peers } => self.members(machine, peers.iter().map(|(peer, _)| *peer)),
                Action::ProbeLink { peer } => self.probe_link(machine, peer),
                Action::Prove { id, .. } => {
                    // The machines are attached to no segment.
                    let fact = PlaceFact::Proof { id, outcome: Proof::Absent };
                    self.tell_after(machine, ABSENT_US, Input::Place(Box::new(fact)));
                }

                // The store and the key.
                Action::Commit { commit, drafts, local } => self.commit(machine, commit, drafts, local),
                Action::Store { ops, token } => self.store(machine, ops, token),
                Action::SignVitals { vitals } => {
                    let owner = self.machines[machine].id;
                    let signature = self.signer.sign(&owner, &clock_report_to_sign(&owner, &vitals));
                    self.feed_soon(machine, 50, Event::VitalsSigned { counter: vitals.counter, signature });
                }
                Action::Retire { reason } => self.brain_failed(format!("m{machine} retired its identity: {reason}")),

                // Tasks.
                Action::Prepare { job, spec } => self.prepare(machine, job, &spec),
                Action::Start { claim, spec } => self.attach(machine, claim, spec),
                Action::Resize { claim, cpu_millis, limits } => {
                    self.machines[machine].executor.resize(claim, cpu_millis, limits);
                }
                Action::AwaitRequests { claim, .. } => {
                    let after_us = self.rng.between(1, 300_000);
                    self.tell_after(machine, after_us, Input::RequestsEnded(claim));
                }
                Action::Stop { claim, grace_ms } => {
                    self.detach(machine, claim);
                    let todo = self.machines[machine].executor.stop(claim, grace_ms);
                    self.container_todo(machine, claim, todo);
                }
                Action::Forget { claim } => self.machines[machine].executor.forget(claim),

                // The lock group.
                Action::Acquire { claim, need } => self.acquire(machine, claim, need),
                Action::Release { claim } => self.release(machine, claim),
                Action::Rights { request } => self.send_transaction(machine, LockTransaction::Rights(request)),
                Action::Permits { request } => self.send_transaction(machine, LockTransaction::Permits(request)),
                Action::LockTraffic { allowed } => self.machines[machine].lock_traffic = allowed,

                // Volumes.
                Action::Transfer { id, transfer } => self.begin_transfer(machine, id, transfer),
                Action::Copy { volume, order } => self.order_copy(machine, volume, *order),

                // Clients and operators.
                Action::Reply { request, reply } => match self.machines[machine].asked.remove(&request) {
                    Some(Requester::Outside { .. }) => self.answers.push_back(reply),
                    Some(Requester::Driver) => {}
                    Some(requester) => self.joining_answered(machine, requester, reply),
                    None => self.brain_failed(format!("m{machine} responded to the unknown request {request}")),
                },

                // These change no placement.
                Action::Meter { .. } => {}
                Action::Discard { .. } | Action::Changed { .. } | Action::Note { .. } | Action::Report { .. } => {}
            }
        }
    }

    fn tell_after(&mut self, machine: usize, after_us: u64, input: Input) {
        let process = self.machines[machine].process;
        self.schedule(self.now_us + after_us, EngineEvent::Tell { machine, process, input: Box::new(input) });
    }

    fn send(&mut self, from: usize, to: &PeerId, message: PeerMessage) {
        let Some(to) = self.machine_of(to) else { return };

        // Without a link, a message of the first protocol waits for a new connection.
        let mut needs_connection = false;
        if matches!(message, PeerMessage::Message(_)) {
            if from == to || !self.machines[to].is_up() {
                return;
            }
            let is_standing = self.network.links.get(&Network::pair(from, to)).is_some_and(|link| link.standing);
            needs_connection = !(is_standing && self.is_told_of_link(from, to));
        }

        let process = self.machines[to].process;
        if let [Some(arrival_us), _] = self.network.fate(self.now_us, from, to, needs_connection) {
            self.queue.push(arrival_us, Due::Message { from, to, process, message });
        }
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize, process: u64, message: PeerMessage) {
        let sender = &self.machines[from];
        let target = &self.machines[to];
        let Some(brain) = &target.brain else { return };
        if target.process != process {
            return;
        }

        let PeerMessage::Message(message) = message else {
            return self.tell(to, Input::Peer { from: sender.id, message, verified: true });
        };

        // A sender that has since lost power has no member list, but its messages are still in flight.
        if !target.members.contains(&from) || sender.is_up() && !sender.members.contains(&to) {
            return;
        }

        // Like the real driver, skip the signature check for a message that the brain already knows.
        let verified = brain.holds_all_of(&message) || brain.is_news(&message) && self.signer.verify(&message);
        self.feed(to, Event::Received { from: sender.id, message, verified });
    }

    fn commit(&mut self, machine: usize, commit: u64, drafts: Vec<Draft>, local: Vec<Local>) {
        let owner = self.machines[machine].id;
        let mut ops = Vec::new();
        let mut signatures = Vec::with_capacity(drafts.len());
        for draft in drafts {
            let signature = self.signer.sign(&owner, &draft.to_sign());
            signatures.push(signature);
            let (_, stored) = draft.seal(signature);
            ops.extend(stored.into_iter().map(StoreOp::Put));
        }
        ops.extend(local.into_iter().map(StoreOp::Local));

        self.write(machine, ops, Completion::Committed { commit, signatures });
    }

    fn store(&mut self, machine: usize, ops: Vec<StoreOp>, token: Option<u64>) {
        self.write(machine, ops, token.map_or(Completion::Nothing, |token| Completion::Stored { token }));
    }

    fn begin_transfer(&mut self, machine: usize, id: MoveId, transfer: Transfer) {
        if matches!(transfer, Transfer::Cancel) {
            self.cancelled_moves.insert(id);
            return;
        }

        let process = self.machines[machine].process;
        let at_us = self.now_us + self.draw_transfer_us(&transfer);
        self.queue.push(at_us, Due::Transfer { machine, process, id, transfer });
    }

    /// Ends a step of a move. Volumes have no content here, so only a target that is lost or unprepared fails it.
    pub(super) fn end_transfer(&mut self, machine: usize, process: u64, id: MoveId, transfer: Transfer) {
        if self.machines[machine].process != process {
            return;
        }

        let result = match transfer {
            Transfer::Copy { .. } if self.cancelled_moves.contains(&id) => return,
            Transfer::Copy { to, volumes, .. } => {
                volumes.iter().try_for_each(|volume| self.copy(machine, &to, id, volume))
            }
            Transfer::Check { .. } | Transfer::Delete { .. } | Transfer::Cancel => Ok(()),
        };
        self.feed(machine, Event::Transfer { id, report: TransferReport::Ended(result.map_err(String::from)) });
    }

    fn copy(&self, source: usize, to: &PeerId, id: MoveId, volume: &VolumeId) -> Result<(), &'static str> {
        let view = self.machine_of(to).and_then(|target| self.view(target)).ok_or("the connection was lost")?;
        view.expected_copy(&self.machines[source].id, &id, volume).map(drop).ok_or("it is not expected")
    }
}
