//! The simulated cluster of a forecast. Its network and its disks never fail, and a machine that is lost stays off.

mod perform;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;

use rialto_protocol::base::ids::{ClaimId, ClusterId, MoveId, PeerId};
use rialto_protocol::effect::{Reply, RequestError};
use rialto_protocol::event::Request;
use rialto_protocol::model::TaskSpec;
use rialto_protocol::model::volume_move::Transfer;
use rialto_protocol::wire::PeerMessage;
use rialto_protocol::{Brain, Event, FORGET_AFTER_MS, Input, Trigger};

use crate::engine::copies::BlockVolumes;
use crate::engine::disk::Completion;
use crate::engine::executor::ContainerStep;
use crate::engine::leases::LockGroup;
use crate::engine::machine::{Machine, Requester};
use crate::engine::network::Network;
use crate::engine::queue::Queue;
use crate::engine::rng::SimRng;
use crate::engine::signing::Signer;
use crate::engine::{Driver, EngineEvent, Leases, Links, Preparation, Runtime};

/// A scheduled event. `process` is the daemon run that it is meant for.
#[derive(Debug)]
enum Due {
    Engine(EngineEvent),
    /// A message arrives.
    Message {
        from: usize,
        to: usize,
        process: u64,
        message: PeerMessage,
    },
    /// A step of a volume move ends.
    Transfer {
        machine: usize,
        process: u64,
        id: MoveId,
        transfer: Transfer,
    },
}

/// The whole state of a forecast's simulation.
#[derive(Debug)]
pub struct World {
    pub now_us: u64,
    pub machines: Vec<Machine>,
    pub signer: Signer,
    pub minority_hold_ms: Option<u64>,
    pub locks: LockGroup,
    pub blocks: BlockVolumes,
    /// The replies to [`World::ask`].
    pub answers: VecDeque<Result<Reply, RequestError>>,
    /// How a brain broke its contract with the driver. No event is processed after that.
    pub failure: Option<String>,
    queue: Queue<Due>,
    at: BTreeMap<PeerId, usize>,
    network: Network,
    rng: SimRng,
    cluster: ClusterId,
    cancelled_moves: BTreeSet<MoveId>,
}

impl World {
    /// Creates a world of these machines, which are members of `cluster` or will join it.
    pub fn of(seed: u64, machines: Vec<Machine>, cluster: ClusterId) -> Self {
        let mut rng = SimRng::new(seed, "world");
        let at = machines.iter().enumerate().map(|(at, machine)| (machine.id, at)).collect();

        Self {
            now_us: 1_000_000,
            machines,
            signer: Signer::new(rng.bytes()),
            minority_hold_ms: None,
            locks: LockGroup::default(),
            blocks: BlockVolumes::default(),
            answers: VecDeque::new(),
            failure: None,
            queue: Queue::default(),
            at,
            network: Network::new(seed),
            rng,
            cluster,
            cancelled_moves: BTreeSet::new(),
        }
    }

    /// Processes events up to and including `until_ms`.
    pub fn run_until(&mut self, until_ms: u64) {
        let until_us = until_ms * 1000;
        while self.failure.is_none()
            && let Some((at_us, due)) = self.queue.pop(until_us)
        {
            self.now_us = at_us;
            match due {
                Due::Engine(event) => self.handle(event),
                Due::Message { from, to, process, message } => self.deliver(from, to, process, message),
                Due::Transfer { machine, process, id, transfer } => self.end_transfer(machine, process, id, transfer),
            }
        }

        self.now_us = self.now_us.max(until_us);
    }

    /// Sends a client's request to a brain.
    pub fn ask(&mut self, machine: usize, request: Request) {
        self.request(machine, Requester::Outside { ticket: 0, change: None }, request);
    }

    /// Starts a member's daemon. It shares the ledger of `other`, whose daemon must have just started.
    pub fn start_like(&mut self, machine: usize, other: Option<usize>) {
        let target = &mut self.machines[machine];
        if target.is_up() || target.dead || !target.joined {
            return;
        }

        target.process += 1;
        let process = target.process;
        let now = target.now(self.now_us);
        let config = target.config(self.cluster, self.minority_hold_ms, FORGET_AFTER_MS);
        let restored = target.disk.restore();
        let (brain, actions) = match other.and_then(|other| self.machines[other].brain.as_ref()) {
            Some(other) => other.boot_beside(config, restored.local, now),
            None => Brain::boot(config, restored, now),
        };
        self.machines[machine].brain = Some(brain);
        self.perform(machine, actions);

        if let Some(setting) = self.machines[machine].overflow {
            self.request(machine, Requester::Driver, Request::SetOverflow(setting));
        }
        self.request(machine, Requester::Driver, Request::Describe(self.machines[machine].description()));
        self.finish_start(machine, process);
    }

    /// Cuts a machine's power.
    pub fn power_off(&mut self, machine: usize) {
        let target = &mut self.machines[machine];
        let was_up = target.is_up();
        target.kill_daemon();

        let kept = self.rng.below(target.disk.pending() as u64 + 1);
        target.disk.crash(kept as usize);
        target.boot += 1;
        target.executor.power_off();

        if was_up {
            self.hang_up(machine, true);
        }
    }

    fn react(&mut self, machine: usize, trigger: Trigger) {
        let target = &mut self.machines[machine];
        let now = target.now(self.now_us);
        let Some(brain) = &mut target.brain else { return };

        let actions = brain.react(now, trigger);
        self.perform(machine, actions);
        self.arm(machine);
    }
}

impl Driver for World {
    type Attacker = Infallible;

    fn now_us(&self) -> u64 {
        self.now_us
    }

    fn cluster(&self) -> ClusterId {
        self.cluster
    }

    fn rng(&mut self) -> &mut SimRng {
        &mut self.rng
    }

    fn machines(&self) -> &[Machine] {
        &self.machines
    }

    fn machines_mut(&mut self) -> &mut [Machine] {
        &mut self.machines
    }

    fn network(&self) -> &Network {
        &self.network
    }

    fn network_mut(&mut self) -> &mut Network {
        &mut self.network
    }

    fn locks(&self) -> &LockGroup {
        &self.locks
    }

    fn locks_mut(&mut self) -> &mut LockGroup {
        &mut self.locks
    }

    fn blocks(&self) -> &BlockVolumes {
        &self.blocks
    }

    fn blocks_mut(&mut self) -> &mut BlockVolumes {
        &mut self.blocks
    }

    fn machine_of(&self, peer: &PeerId) -> Option<usize> {
        self.at.get(peer).copied()
    }

    fn schedule(&mut self, at_us: u64, event: EngineEvent) {
        self.queue.push(at_us.max(self.now_us), Due::Engine(event));
    }

    fn start(&mut self, machine: usize) {
        self.start_like(machine, None);
    }

    fn feed(&mut self, machine: usize, event: Event) {
        self.react(machine, event.into());
    }

    fn tell(&mut self, machine: usize, input: Input) {
        self.react(machine, input.into());
    }

    fn durable(&mut self, machine: usize, process: u64, number: u64) {
        if self.machines[machine].process != process {
            return;
        }

        for transaction in self.machines[machine].disk.flush(number) {
            match transaction.then {
                Completion::Nothing => {}
                Completion::Committed { commit, signatures } => {
                    self.feed(machine, Event::Committed { commit, signatures })
                }
                Completion::Stored { token } => self.feed(machine, Event::Stored { token }),
            }
        }
    }

    fn start_container(&mut self, machine: usize, claim: ClaimId, spec: Arc<TaskSpec>) {
        let todo = self.create_container(machine, claim, &spec);
        if todo.made
            && let Some(until_ms) = self.machines[machine].keepers.until_of(&claim)
        {
            self.lease_until(machine, claim, until_ms);
        }

        self.container_todo(machine, claim, todo);
    }

    fn container_moves(&mut self, machine: usize, boot: u64, claim: ClaimId, step: ContainerStep) {
        let target = &mut self.machines[machine];
        if target.boot != boot {
            return;
        }

        let wall = target.wall(self.now_us);
        let todo = match step {
            ContainerStep::Run => target.executor.run(claim, wall),
            ContainerStep::Check { health } => target.executor.check(claim, health),
            ContainerStep::Expire { until_ms, kill } => target.executor.expire(claim, until_ms, kill),
            ContainerStep::End { code } => {
                if let Some(report) = target.executor.end(claim, code, wall) {
                    self.feed_soon(machine, 300, Event::Task { claim, report });
                }
                return;
            }
        };
        self.container_todo(machine, claim, todo);
    }

    fn brain_failed(&mut self, text: String) {
        self.failure.get_or_insert(format!("brain: {text}"));
    }
}
