//! The simulated driver, which performs each action of a brain.

use std::sync::Arc;

use rialto_foresee::engine::transactions::LockTransaction;
use rialto_foresee::engine::{Copies, EngineEvent, Joining, Leases, Links, Preparation, Runtime, Transactions};
use rialto_protocol::base::ids::{ChangeId, ClaimId, PeerId};
use rialto_protocol::effect::{BadInput, Reply, RequestError};
use rialto_protocol::ledger::clock_report::clock_report_to_sign;
use rialto_protocol::ledger::record::{Draft, Kind, Stored};
use rialto_protocol::ledger::store_op::{Local, StoreOp};
use rialto_protocol::model::Health;
use rialto_protocol::wire::{Message, PeerMessage};
use rialto_protocol::{Action, Event, Input};

use crate::disk::{Completion, Transaction};
use crate::executor::ContainerStep;
use crate::injected_bug::InjectedBug;
use crate::invariants::stop_authority::UnauthorizedStop;
use crate::invariants::{BUDGET, OWNERS, STEWARDS, STRICT, VOLUMES};
use crate::machine::Requester;
use crate::network::Network;
use crate::world::{Response, SimEvent, World};

impl World {
    /// Performs the actions of one machine's brain, in order.
    pub(super) fn perform(&mut self, machine: usize, actions: Vec<Action>) {
        for action in actions {
            self.trace.mix_action(&action);
            if self.trace.print {
                crate::trace_format::action(&self.trace, self.now_us, &self.machines[machine].name, &action);
            }

            match action {
                // Other peers.
                Action::Send { to, message: PeerMessage::Message(message) } => self.send(machine, &to, message),
                Action::Send { to, message } => self.send_newer(machine, &to, message),
                Action::Links { peers } => self.wants(machine, peers.iter().map(|(peer, _)| *peer)),
                Action::Members { peers } => self.members(machine, peers.iter().map(|(peer, _)| *peer)),
                Action::ProbeLink { peer } => self.probe_link(machine, peer),
                Action::Prove { id, peer, address, .. } => self.prove(machine, id, peer, address),

                // The store and the key.
                Action::Commit { commit, drafts, local } => self.commit(machine, commit, drafts, local),
                Action::Store { ops, token } => self.store(machine, ops, token),
                Action::SignVitals { vitals } => {
                    let owner = self.machines[machine].id;
                    let signature = self.signer.sign(&owner, &clock_report_to_sign(&owner, &vitals));
                    self.feed_soon(machine, 50, Event::VitalsSigned { counter: vitals.counter, signature });
                }
                Action::Retire { reason } => self.retire_identity(machine, &reason),

                // Tasks.
                Action::Prepare { job, spec } => self.prepare(machine, job, &spec),
                Action::Discard { .. } => {}
                Action::Start { claim, spec } => {
                    self.check_primary(machine, &spec);
                    self.attach(machine, claim, spec);
                }
                Action::Resize { claim, cpu_millis, limits } => {
                    self.machines[machine].executor.resize(claim, cpu_millis, limits);
                }
                Action::AwaitRequests { claim, .. } => {
                    let process = self.machines[machine].process;
                    let at_us = self.now_us + self.rng.between(1, 300_000);
                    self.schedule(
                        at_us,
                        EngineEvent::Tell { machine, process, input: Input::RequestsEnded(claim).into() },
                    );
                }
                Action::Stop { claim, grace_ms } => {
                    if self.plant != Some(InjectedBug::IgnoreStops) {
                        self.detach(machine, claim);
                        let todo = self.machines[machine].executor.stop(claim, grace_ms);
                        self.container_todo(machine, claim, todo);
                    }
                }
                Action::Forget { claim } => self.machines[machine].executor.forget(claim),
                Action::Meter { claim } => {
                    if let Some(news) = self.news.get_mut(&machine) {
                        news.add_claim(claim);
                    }
                }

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
                Action::Reply { request, reply } => self.deliver_reply(machine, request, reply),
                Action::Changed { apps, machines } => {
                    self.machines[machine].cluster_changes += u64::from(machines);
                    if let Some(news) = self.news.get_mut(&machine) {
                        news.add_apps(apps);
                    }
                }
                Action::Note { .. } => {}
                Action::Report { peer, what } => self.count_bad_input(machine, peer, what),
            }
        }
    }

    /// Passes a reply to whoever made the request. Each request must get only one.
    fn deliver_reply(&mut self, machine: usize, request: u64, reply: Result<Reply, RequestError>) {
        match self.machines[machine].asked.remove(&request) {
            Some(Requester::Outside { ticket, change }) => {
                let holders = change.map(|change| self.holders(change)).unwrap_or_default();
                self.answers.push_back(Response { ticket, machine, reply, holders });
            }
            Some(Requester::Driver) => {}
            Some(requester) => self.joining_answered(machine, requester, reply),
            None => {
                let text =
                    format!("m{machine} responded to request {request}, which is unknown or already has a response");
                self.promises.broken("brain", self.now_us / 1000, text);
            }
        }
    }

    /// Counts rejected input, and passes it to the invariants unless it came from a hostile machine.
    fn count_bad_input(&mut self, machine: usize, peer: Option<PeerId>, what: BadInput) {
        *self.counts.refused.entry(what.name()).or_default() += 1;

        let from = peer.and_then(|peer| self.machine_of(&peer));
        if from.is_none_or(|from| self.machines[from].hostile.is_none()) {
            self.promises.reported(self.now_us / 1000, machine, from, what);
        }
    }

    /// Checks that a brain had cause to retire its identity, and schedules the end of its daemon.
    fn retire_identity(&mut self, machine: usize, reason: &str) {
        self.check_retirement(machine, reason);
        if !self.promises.owners.is_forked(&self.machines[machine].id) {
            let text = format!("m{machine} retired its identity although its disk was never rolled back: {reason}");
            self.promises.broken(OWNERS, self.now_us / 1000, text);
        }

        let process = self.machines[machine].process;
        self.schedule(self.now_us, SimEvent::Retired { machine, process });
    }

    /// Lists the machines whose disks hold a change, or held it until they died, whichever peer wrote it. A record that
    /// the change was garbage-collected also counts, because the peer that removed the app may have a skewed clock.
    fn holders(&self, change: ChangeId) -> Vec<usize> {
        let written = self.written(change);
        let holds = |at: &usize| written.iter().any(|change| self.machines[*at].disk.knows(change));
        (0..self.machines.len()).filter(holds).collect()
    }

    /// Returns the records of a change that are durable on their writers.
    pub(super) fn written(&self, change: ChangeId) -> &[Arc<Stored>] {
        self.changes.get(&change.hex()).map_or(&[], Vec::as_slice)
    }

    pub(super) fn send(&mut self, from: usize, to: &PeerId, message: Message) {
        self.counts.messages += 1;
        let Some(to) = self.current(to) else { return };
        let Some(twin) = self.twin_of(to) else { return self.send_to(from, to, message) };
        if matches!(message, Message::Sightings(_)) {
            self.send_to(from, twin, message.clone());
            return self.send_to(from, to, message);
        }
        let to = self.connected_twin(from, [to, twin]);
        self.send_to(from, to, message);
    }

    fn send_to(&mut self, from: usize, to: usize, message: Message) {
        self.promises.sent(self.now_us / 1000, from, &message);
        if self.machines[to].hostile.is_some() && self.network.open_both(from, to) {
            return self.hostile_receives(to, from, &message);
        }
        if let Message::Frame(frame) = &message
            && self.network.holes.contains(&frame.owner)
        {
            return;
        }
        if from == to || !(self.machines[to].is_up() || self.is_repairing(to)) || !self.network.open(from, to) {
            return;
        }
        let pair = Network::pair(from, to);
        let side = usize::from(from == pair.1);
        let standing = self.network.links.get(&pair).is_some_and(|link| link.standing && link.told[side]);
        if self.network.loses.is_some_and(|is_it| is_it(&message)) {
            (self.network.loses, self.network.lost) = (None, Some((from, to)));
            return;
        }
        // Without a link, the message needs a new connection, and a handshake needs both directions.
        if !standing && !self.network.open_both(from, to) {
            return;
        }
        let process = self.machines[to].process;
        let [first, second] = self.network.fate(self.now_us, from, to, !standing);
        if let Some(again) = second {
            self.schedule(again, SimEvent::Deliver { from, to, process, message: message.clone() });
        }
        if let Some(arrival) = first {
            self.schedule(arrival, SimEvent::Deliver { from, to, process, message });
        }
    }

    pub(super) fn deliver(&mut self, from: usize, to: usize, process: u64, message: Message) {
        let target = &self.machines[to];
        let speaks = target.members.contains(&from) && self.machines[from].members.contains(&to);
        // A sender that has since crashed has no member list, but its messages are still in flight.
        let speaks = speaks || target.members.contains(&from) && !self.machines[from].is_up();
        if target.process != process || !self.network.open(from, to) || !speaks {
            return;
        }
        let (hostile, from) = (self.machines[from].hostile.is_some(), self.machines[from].id);
        if self.is_repairing(to) {
            return self.deliver_to_repair(to, from, &message);
        }
        let target = &self.machines[to];
        let now = target.now(self.now_us);
        let listening = target.brain.as_ref().filter(|_| hostile && !target.paused);
        let unauthorized = listening.and_then(|brain| UnauthorizedStop::by(brain, now, &from, &message));
        self.feed(to, Event::Received { from, message, verified: false });
        if let (Some(unauthorized), Some(brain)) = (unauthorized, &self.machines[to].brain) {
            self.promises.judge(STEWARDS, self.now_us / 1000, unauthorized.judge(to, brain, now));
        }
    }

    fn commit(&mut self, machine: usize, commit: u64, drafts: Vec<Draft>, local: Vec<Local>) {
        self.counts.commits += 1;
        let target = &mut self.machines[machine];
        if let Some(other) = target.commit.replace(commit) {
            let text = format!("m{machine} began commit {commit} while commit {other} was in flight");
            self.promises.broken("brain", self.now_us / 1000, text);
        }
        let owner = target.id;
        let mut ops: Vec<StoreOp> = Vec::new();
        let mut signatures = Vec::with_capacity(drafts.len());
        for draft in drafts {
            let digest = draft.to_sign();
            self.trace.mix_bytes(&digest);
            let signature = self.signer.sign(&owner, &digest);
            self.promises.signed(self.now_us / 1000, machine, &owner, &draft, &signature);
            signatures.push(signature);
            let (_, stored) = draft.seal(signature);
            ops.extend(stored.into_iter().map(StoreOp::Put));
        }
        ops.extend(local.into_iter().map(StoreOp::Local));
        if self.plant == Some(InjectedBug::ForgetCommits) && commit.is_multiple_of(16) {
            ops.clear();
        }
        self.write(machine, ops, Completion::Committed { commit, signatures });
    }

    fn store(&mut self, machine: usize, ops: Vec<StoreOp>, token: Option<u64>) {
        let then = token.map_or(Completion::Nothing, |token| Completion::Stored { token });
        let now_ms = self.now_us / 1000;
        self.promises.volumes.heard(now_ms, machine, &ops);
        let result = self.promises.budget.heard(now_ms, machine, self.machines[machine].process, &ops);
        self.promises.judge(BUDGET, now_ms, result);
        self.write(machine, ops, then);
    }

    pub(super) fn durable(&mut self, machine: usize, process: u64, number: u64) {
        if self.machines[machine].process != process {
            return;
        }
        if self.machines[machine].full && self.machines[machine].disk.is_pending(number) {
            return self.write_failed(machine);
        }
        let done = self.machines[machine].disk.flush(number);
        self.arrived(machine, &done);
        for transaction in done {
            match transaction.then {
                Completion::Nothing => {}
                Completion::Committed { commit, signatures } => {
                    self.machines[machine].commit = None;
                    self.feed(machine, Event::Committed { commit, signatures });
                }
                Completion::Stored { token } => self.feed(machine, Event::Stored { token }),
            }
        }
    }

    /// Passes newly durable transactions to the invariants.
    pub(super) fn arrived(&mut self, machine: usize, transactions: &[Transaction]) {
        let now_ms = self.now_us / 1000;
        let owner = self.machines[machine].id;
        for transaction in transactions {
            let own = matches!(transaction.then, Completion::Committed { .. });
            for op in &transaction.ops {
                if let StoreOp::Put(stored) = op
                    && own
                {
                    if stored.record.key.kind == Kind::CHANGE {
                        self.changes.entry(stored.record.key.id.to_string()).or_default().push(Arc::clone(stored));
                    }
                    self.promises.durable(now_ms, machine, &owner, stored, &self.machines[machine].executor);
                }
                if let StoreOp::Local(local) = op {
                    self.promises.local_durable(now_ms, (machine, &owner), local, &self.machines[machine].executor);
                }
            }
            if own {
                let target = &self.machines[machine];
                self.promises.room(now_ms, machine, &target.capacity, &target.executor);
            }
        }
    }

    pub(super) fn start_container(
        &mut self,
        machine: usize,
        claim: ClaimId,
        spec: Arc<rialto_protocol::model::TaskSpec>,
    ) {
        let task = spec.task.clone();
        let attempt = spec.attempt;
        let todo = self.create_container(machine, claim, &spec);
        if todo.made {
            self.counts.containers += 1;
            let now_ms = self.now_us / 1000;
            self.promises.made(now_ms, machine, claim, task, attempt);
            self.check_start(machine, &spec);
            let (me, disk) = (self.machines[machine].id, &self.machines[machine].disk);
            let result = self.promises.volumes.made(now_ms, machine, me, disk, &spec);
            self.promises.judge(VOLUMES, now_ms, result);
            let result = crate::invariants::writers::made(self, machine, claim, &spec);
            self.promises.judge(crate::invariants::ONE_WRITER, now_ms, result);
            self.write_volumes(machine, &spec);
            let result = self.promises.strict.made(machine, claim, &spec);
            self.promises.judge(STRICT, now_ms, result);
            let result = self.promises.hard_limits.check(&spec.task.app.namespace, &self.machines);
            self.promises.judge(crate::invariants::HARD_LIMIT, now_ms, result);
            if let Some(until_ms) = self.machines[machine].keepers.until_of(&claim) {
                self.lease_until(machine, claim, until_ms);
            }
        }
        self.container_todo(machine, claim, todo);
    }

    /// Sets the health check result of an app's containers on one machine.
    pub fn find(&mut self, machine: usize, app: &str, health: Health) {
        let live = self.machines[machine].executor.live.iter();
        let of_app = live.filter(|(_, container)| container.spec.task.app.name == app);
        let (boot, claims) = (self.machines[machine].boot, of_app.map(|(claim, _)| *claim).collect::<Vec<_>>());
        claims
            .into_iter()
            .for_each(|claim| self.container_moves(machine, boot, claim, ContainerStep::Check { health }));
    }

    pub(super) fn container_moves(&mut self, machine: usize, boot: u64, claim: ClaimId, course: ContainerStep) {
        let wall = self.machines[machine].wall(self.now_us);
        let target = &mut self.machines[machine];
        if target.boot != boot {
            return;
        }
        match course {
            ContainerStep::Run => {
                let todo = target.executor.run(claim, wall);
                self.container_todo(machine, claim, todo);
            }
            ContainerStep::Check { health } => {
                let todo = target.executor.check(claim, health);
                self.container_todo(machine, claim, todo);
            }
            ContainerStep::Expire { until_ms, kill } => {
                let todo = target.executor.expire(claim, until_ms, kill);
                self.container_todo(machine, claim, todo);
            }
            ContainerStep::End { code } => {
                let container = target.executor.live.get(&claim);
                if container.is_some_and(|container| container.is_interrupted_by(code)) {
                    self.promises.history.interrupted(claim);
                }
                let spec = container.map(|container| container.spec.clone());
                if let Some(report) = target.executor.end(claim, code, wall) {
                    spec.iter().for_each(|spec| self.write_volumes(machine, spec));
                    self.promises.history.ended(claim, self.now_us / 1000, code);
                    self.promises.strict.gone(&claim);
                    self.feed_soon(machine, 300, Event::Task { claim, report });
                }
            }
        }
    }
}
