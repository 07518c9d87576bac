//! The event loop with its machines, network and clock. The seed determines everything in it.

mod distances;
mod injection;

use std::collections::BTreeMap;

use rialto_locks::consensus::TICK_MS;
use rialto_locks::injected_bug::InjectedBug;
use rialto_locks::replica::HASH_CHECK_MS;
use rialto_locks::voters::{Candidate, PeerStatus};
use rialto_locks::{Applied, Config, Input, KeySpace, OpResult, Output, Replica, RequestError};
use rialto_sim::SimRng;
use rialto_sim::network::Distance;

use self::distances::Distances;
use crate::clients::{Client, ClientRequest, Handled, KEYS};
use crate::corruption::{self, Corrupted};
use crate::disk::Disk;
use crate::faults::FaultKind;
use crate::history::Op;
use crate::linearizability::{self, Verdict};
use crate::lock::Lock;
use crate::tenants::{self, Tenants};

/// The length of the fault-free phases at the start and the end on a LAN, in µs.
const CALM: u64 = 6_000_000;
/// How long a run is extended while a corrupt store awaits its repair, in µs.
const REPAIR_TIME: u64 = 2 * HASH_CHECK_MS * 1_000;
/// The interval of membership updates, in µs.
const GOSSIP_EVERY: u64 = 500_000;
/// The timeout of a client request, in µs.
const REQUEST_TIMEOUT: u64 = 6_000_000;
/// Reported uptimes and downtimes are multiplied by this, so that voters are replaced within a short run.
const UPTIME_FACTOR: u64 = 8;
/// The only epoch: this simulator never forces a new group.
const EPOCH: u64 = 1;

#[derive(Clone, Copy, Debug)]
pub struct Settings {
    pub seed: u64,
    pub nodes: usize,
    pub clients: usize,
    /// The duration of the fault phase, in seconds.
    pub seconds: u64,
    pub plant: Option<InjectedBug>,
    /// If set, the only kind of fault to inject.
    pub only: Option<FaultKind>,
}

/// The result of one seed.
#[derive(Debug, Default)]
pub struct Outcome {
    pub broken: Vec<String>,
    /// The number of operations on keys. `grants` counts lock grants, and `terms` is the highest Raft term.
    pub acts: usize,
    pub grants: u64,
    pub terms: u64,
    /// The highest number of voters.
    pub voters: usize,
    /// The number of repairs of a diverged store.
    pub repairs: u64,
    /// Whether a replica has rested.
    pub has_rested: bool,
    /// The number of keys whose history was too long to check.
    pub undecided: usize,
}

struct Machine {
    replica: Option<Replica>,
    disk: Disk,
    /// The rate of the machine's clock, in millionths of real time.
    rate: u64,
    /// The number of starts.
    starts: u64,
    paused_until: u64,
    slow_until: u64,
    since: u64,
    departed: bool,
    /// The applied index at the last check.
    compared: u64,
    /// The replica's number of repairs when it was last checked, and whether it had diverged then.
    repairs: u64,
    diverged: bool,
}

enum Event {
    Tick { node: usize, start: u64 },
    Deliver { to: usize, from: u64, bytes: Vec<u8> },
    Synced { node: usize, start: u64 },
    Ask { client: usize },
    GiveUp { client: usize, request: u64 },
    Strike,
    Corrupt,
    FlipBit { leader: bool },
    Blackout { side: Vec<bool>, back: u64 },
    Start { node: usize },
    Gossip,
    Churn,
}

pub struct World {
    settings: Settings,
    now: u64,
    events: BTreeMap<(u64, u64), Event>,
    last_event: u64,
    machines: Vec<Machine>,
    clients: Vec<Client>,
    /// The client and the machine of each request in flight.
    requests: BTreeMap<u64, (usize, usize)>,
    last_request: u64,
    /// The cut links, each with the time at which it is restored.
    cuts: BTreeMap<(usize, usize), u64>,
    lossy: (u64, u64),
    distances: Distances,
    /// The length of the fault-free phases on this world's links, in µs.
    calm: u64,
    has_faults: bool,
    network_rng: SimRng,
    fault_rng: SimRng,
    corruption_rng: SimRng,
    histories: Vec<Vec<Op>>,
    tenants: Tenants,
    /// The lock of each namespace.
    locks: [Lock; tenants::COUNT],
    corrupted: Corrupted,
    /// For each applied index, the first machine that reached it and its encoded store.
    states: BTreeMap<u64, (usize, Vec<u8>)>,
    outcome: Outcome,
    served_at_end: Vec<bool>,
}

/// Runs one seed.
pub fn run(settings: Settings) -> Outcome {
    simulate(World::new(settings, Distances::draw(settings), true))
}

/// Runs one seed without faults, with `distance` between all machines. A failed request or an election is a violation.
pub fn run_without_faults(settings: Settings, distance: Distance) -> Outcome {
    simulate(World::new(settings, Distances::uniform(settings, distance), false))
}

fn simulate(mut world: World) -> Outcome {
    let end = 2 * world.calm + world.settings.seconds * 1_000_000;
    while let Some(((at, _), event)) = world.events.pop_first() {
        let is_over = at > end && (at > end + world.distances.stretched(REPAIR_TIME) || world.check_repaired().is_ok());
        if is_over || !world.outcome.broken.is_empty() {
            break;
        }
        world.now = at;
        world.dispatch(event, end);
    }
    world.finish()
}

impl World {
    fn new(settings: Settings, distances: Distances, has_faults: bool) -> Self {
        let calm = distances.stretched(CALM);
        let mut fault_rng = SimRng::new(settings.seed, "faults");
        let machine = |_| Machine {
            replica: None,
            disk: Disk::default(),
            rate: 990_000 + fault_rng.below(20_001),
            starts: 0,
            paused_until: 0,
            slow_until: 0,
            since: 0,
            departed: false,
            compared: 0,
            repairs: 0,
            diverged: false,
        };
        let machines = (0..settings.nodes).map(machine).collect();
        let tenants = Tenants::new(settings.seed);
        let mut world = Self {
            settings,
            now: 0,
            events: BTreeMap::new(),
            last_event: 0,
            machines,
            clients: (0..settings.clients).map(|at| Client::new(at, settings.seed, &tenants)).collect(),
            requests: BTreeMap::new(),
            last_request: 0,
            cuts: BTreeMap::new(),
            lossy: (0, 0),
            distances,
            calm,
            has_faults,
            network_rng: SimRng::new(settings.seed, "wires"),
            fault_rng,
            corruption_rng: SimRng::new(settings.seed, "corruption"),
            histories: vec![Vec::new(); KEYS * tenants::COUNT],
            tenants,
            locks: Default::default(),
            corrupted: Corrupted::default(),
            states: BTreeMap::new(),
            outcome: Outcome::default(),
            served_at_end: vec![false; settings.clients],
        };
        world.machines[0].disk.safe = Replica::founding(1, &corruption::first_store());
        for node in 0..settings.nodes {
            world.at(node as u64 * 300_000, Event::Start { node });
        }
        // In some seeds, the first fault hits an unused group, which is resting.
        let is_unused = settings.seed.is_multiple_of(6) && settings.plant.is_none();
        let (first_fault, first_request) = if is_unused { (2 * calm, 2 * calm + 500_000) } else { (calm, 1_000_000) };
        for client in 0..settings.clients {
            world.at(first_request + client as u64 * 10_000, Event::Ask { client });
        }
        if !has_faults {
            world.at(0, Event::Gossip);
            return world;
        }
        world.at(first_fault, Event::Strike);
        if settings.only.is_none() && settings.plant.is_none() && world.corruption_rng.chance(0.3) {
            world.at(calm, Event::Corrupt);
        }
        world.at(0, Event::Gossip);
        world.at(calm, Event::Churn);
        let mut rng = SimRng::new(settings.seed, "bit flips");
        if settings.only.is_none() && rng.chance(0.5) {
            world.at(calm + rng.between(0, settings.seconds * 1_000_000), Event::FlipBit { leader: rng.chance(0.4) });
        }
        world
    }

    fn at(&mut self, time: u64, event: Event) {
        self.last_event += 1;
        self.events.insert((time, self.last_event), event);
    }

    fn dispatch(&mut self, event: Event, end: u64) {
        match event {
            Event::Tick { node, start } => {
                if !self.is_alive(node, start) {
                    return;
                }
                let step = TICK_MS * 1_000 * 1_000_000 / self.machines[node].rate;
                // A paused machine misses its ticks.
                if self.machines[node].paused_until > self.now {
                    let until = self.machines[node].paused_until;
                    return self.at(until, Event::Tick { node, start });
                }
                self.at(self.now + step, Event::Tick { node, start });
                self.input(node, Input::Tick);
            }
            Event::Deliver { to, from, bytes } => {
                let paused_until = self.machines[to].paused_until;
                if paused_until > self.now {
                    return self.at(paused_until, Event::Deliver { to, from, bytes });
                }
                self.input(to, Input::Parcel { from, bytes });
            }
            Event::Synced { node, start } => {
                if !self.is_alive(node, start) {
                    return;
                }
                let (number, goes_on) = self.machines[node].disk.sync();
                if goes_on {
                    self.begin_to_write(node);
                }
                self.input(node, Input::Persisted { epoch: EPOCH, number });
            }
            Event::Ask { client } => self.ask(client, end),
            Event::GiveUp { client, request } => {
                if self.requests.remove(&request).is_some() {
                    let handled = self.clients[client].give_up();
                    self.handled(client, handled);
                }
            }
            Event::Strike => self.strike(end),
            Event::Corrupt => self.corrupt(end),
            // Corrupts the store of a voter, which is the leader if `leader` is set.
            Event::FlipBit { leader } => {
                let running =
                    self.machines.iter_mut().zip(1..).filter_map(|(one, id)| Some((one.replica.as_mut()?, id)));
                let voters = running.filter(|(replica, id)| replica.group().voters.contains(id));
                if let Some((replica, _)) = voters.max_by_key(|(replica, _)| replica.group().is_leader == leader) {
                    corruption::inject(replica);
                }
            }
            Event::Blackout { side, back } => {
                for node in (0..side.len()).filter(|node| side[*node]) {
                    self.crash(node);
                    self.at(back, Event::Start { node });
                }
            }
            Event::Start { node } => self.start(node),
            Event::Gossip => self.gossip(),
            Event::Churn => {
                let Some((node, input, pause)) = self.tenants.churn(self.machines.len()) else { return };
                if self.machines[node].paused_until <= self.now {
                    self.input(node, input);
                }
                self.at(self.now + pause, Event::Churn);
            }
        }
    }

    fn is_alive(&self, node: usize, start: u64) -> bool {
        self.machines[node].replica.is_some() && self.machines[node].starts == start
    }

    fn local_ms(&self, node: usize) -> u64 {
        self.now * self.machines[node].rate / 1_000_000 / 1_000
    }

    fn start(&mut self, node: usize) {
        let now = self.now;
        let machine = &mut self.machines[node];
        if machine.replica.is_some() {
            return;
        }
        machine.starts += 1;
        machine.since = now;
        let seed = self.settings.seed.wrapping_mul(1_000).wrapping_add(node as u64 * 100 + machine.starts);
        let config = Config { node: node as u64 + 1, epoch: EPOCH, seed };
        match Replica::restore(config, &machine.disk.safe) {
            Ok(mut replica) => {
                if let Some(plant) = self.settings.plant {
                    replica.plant(plant);
                }
                replica.set_round_trip_ms(self.distances.longest_ms(node));
                machine.replica = Some(replica);
                let start = machine.starts;
                self.at(now, Event::Tick { node, start });
            }
            Err(damaged) => self.broken(format!("machine {node} cannot start: {damaged}")),
        }
    }

    fn input(&mut self, node: usize, input: Input) {
        let now_ms = self.local_ms(node);
        let Some(replica) = &mut self.machines[node].replica else { return };
        replica.handle(now_ms, input);
        self.outcome.has_rested |= replica.rests_until_ms().is_some();
        for output in replica.flush(now_ms) {
            self.output(node, output);
        }
        self.check_replica(node);
    }

    fn output(&mut self, node: usize, output: Output) {
        match output {
            Output::Send { to, bytes } => self.send(node, to, bytes),
            Output::Write(writes) => {
                if self.machines[node].disk.take(writes) {
                    self.begin_to_write(node);
                }
            }
            Output::Replace { .. } => {
                self.broken(format!("machine {node} replaced its log although no new group was forced"))
            }
            Output::Answer { ticket, answer } => {
                if let Some((client, _)) = self.requests.remove(&ticket) {
                    let tenant = self.clients[client].tenant;
                    if let Ok(applied) = &answer {
                        self.check_response(node, &tenants::key_space(tenant), applied);
                    }
                    let now = self.now;
                    let served = answer.is_ok();
                    let has_failed = matches!(answer, Err(RequestError::NoLeader | RequestError::Unknown));
                    if has_failed && !self.has_faults && now > self.calm {
                        self.broken(format!("machine {node} failed a request without a fault: {answer:?}"));
                    }
                    let handled = self.clients[client].handle_response(now, answer, &mut self.locks[tenant]);
                    self.served_at_end[client] |= served;
                    self.handled(client, handled);
                }
            }
        }
    }

    fn begin_to_write(&mut self, node: usize) {
        let is_slow = self.machines[node].slow_until > self.now;
        let takes =
            if is_slow { self.network_rng.between(5_000, 300_000) } else { self.network_rng.between(50, 3_000) };
        let start = self.machines[node].starts;
        self.at(self.now + takes, Event::Synced { node, start });
    }

    fn handled(&mut self, client: usize, handled: Handled) {
        if let Some((key, op)) = handled.op {
            self.histories[key].push(op);
        }
        if let Some(broken) = handled.broken {
            self.broken(broken);
        }
        let pause = self.clients[client].pause();
        self.at(self.now + pause, Event::Ask { client });
    }

    fn send(&mut self, from: usize, to: u64, bytes: Vec<u8>) {
        let to = to as usize - 1;
        let (percent, until) = self.lossy;
        let is_cut = self.cuts.get(&(from, to)).is_some_and(|until| *until > self.now);
        let is_lost = until > self.now && self.network_rng.below(100) < percent;
        let takes = self.network_rng.between(100, 2_000) + if self.network_rng.chance(0.02) { 20_000 } else { 0 };
        if to < self.machines.len() && !is_cut && !is_lost {
            let arrival = self.distances.arrival(from, to, self.now + takes);
            self.at(arrival, Event::Deliver { to, from: from as u64 + 1, bytes });
        }
    }

    fn ask(&mut self, client: usize, end: u64) {
        if self.clients[client].has_asked() {
            return;
        }
        if self.now + self.calm / 2 < end {
            self.served_at_end[client] = false;
        }
        self.last_request += 1;
        let (now, request) = (self.now, self.last_request);
        let tenant = self.clients[client].tenant;
        let wanted = self.clients[client].next(now, request, &mut self.locks[tenant]);
        let nodes = self.machines.len();
        let node = self.clients[client].choose(nodes);
        let Some(want) = wanted else {
            let pause = self.clients[client].pause();
            return self.at(now + pause, Event::Ask { client });
        };
        self.requests.insert(request, (client, node));
        self.at(
            now + self.distances.stretched(REQUEST_TIMEOUT).min(2 * REQUEST_TIMEOUT),
            Event::GiveUp { client, request },
        );
        let ticket = request;
        let machine = &self.machines[node];
        // A non-voter forwards clients to a voter, so the client retries elsewhere.
        let votes = machine.replica.as_ref().is_some_and(|replica| replica.group().voters.contains(&(node as u64 + 1)));
        if !votes || machine.paused_until > now {
            self.requests.remove(&request);
            self.clients[client].not_put(!votes);
            return self.handled(client, Handled::default());
        }
        let space = tenants::key_space(tenant);
        match want {
            ClientRequest::Ask(ask) => self.input(node, Input::Ask { ticket, ask: ask.within(&space) }),
            ClientRequest::Read(range) => self.input(node, Input::ReadIn { ticket, space, range }),
        }
    }

    fn gossip(&mut self) {
        let now = self.now;
        let candidate = |(node, machine): (usize, &Machine)| {
            let for_ms = (now - machine.since) / 1_000 * UPTIME_FACTOR;
            let standing = match &machine.replica {
                _ if machine.departed => PeerStatus::Departed,
                Some(_) if machine.paused_until <= now => PeerStatus::Alive(for_ms),
                _ => PeerStatus::Down(for_ms),
            };
            Candidate { node: node as u64 + 1, standing, since_ms: node as u64, rack: None }
        };
        let candidates: Vec<Candidate> = self.machines.iter().enumerate().map(candidate).collect();
        for node in 0..self.machines.len() {
            if self.machines[node].paused_until <= now {
                self.input(node, Input::Candidates(candidates.clone()));
            }
        }
        self.at(now + GOSSIP_EVERY, Event::Gossip);
    }

    /// Checks that a successful response comes from a replica whose store is in service and includes the result. A watch
    /// that the client opens next starts from that store.
    fn check_response(&mut self, node: usize, space: &KeySpace, applied: &Applied) {
        let Some(replica) = &self.machines[node].replica else { return };
        let (local, revision) = (replica.store().space(space).revision(), applied.revision);
        if self.machines[node].diverged && replica.has_diverged() {
            self.broken(format!("machine {node} served a request although its store has diverged"));
        } else if local < revision && !matches!(applied.answer, OpResult::Lease(_)) {
            self.broken(format!("machine {node} acknowledged revision {revision} while its store was at {local}"));
        }
    }

    fn check_repaired(&self) -> Result<(), String> {
        corruption::check_repaired(&self.machines.iter().map(|machine| machine.replica.as_ref()).collect::<Vec<_>>())
    }

    /// Checks that replicas with the same applied index hold identical stores.
    fn check_replica(&mut self, node: usize) {
        let Some(replica) = &self.machines[node].replica else { return };
        if replica.is_damaged() {
            return self.broken(format!("machine {node} received a snapshot that it cannot decode"));
        }
        if let Err(violation) = self.corrupted.check(node, replica) {
            return self.broken(violation);
        }
        let (group, integrity) = (replica.group(), replica.integrity());
        self.outcome.repairs += integrity.repairs.saturating_sub(self.machines[node].repairs);
        let is_compared = group.applied == self.machines[node].compared;
        // Comparing every 16th entry is enough, because diverged stores stay diverged.
        let is_due = !is_compared && group.applied % 16 == 0 && !integrity.diverged;
        let state = is_due.then(|| corruption::encode_intact(replica.store()));
        (self.machines[node].repairs, self.machines[node].diverged) = (integrity.repairs, integrity.diverged);
        self.outcome.terms = self.outcome.terms.max(group.term);
        self.outcome.voters = self.outcome.voters.max(group.voters.len());
        // A snapshot replaces the store before the applied index moves, so only the first store at an index counts.
        self.machines[node].compared = group.applied;
        let Some(state) = state else { return };
        let (other, known) = self.states.entry(group.applied).or_insert_with(|| (node, state.clone()));
        if *known != state {
            let told = format!("after {} entries machines {other} and {node} hold different states", group.applied);
            self.broken(told);
        }
    }

    fn broken(&mut self, what: String) {
        self.outcome.broken.push(what);
    }

    fn finish(mut self) -> Outcome {
        for client in 0..self.clients.len() {
            let handled = self.clients[client].give_up();
            if let Some((key, op)) = handled.op {
                self.histories[key].push(op);
            }
        }
        // The founder elects itself in term 2.
        if !self.has_faults && self.outcome.terms > 2 {
            self.broken(format!("{} elections took place without a fault", self.outcome.terms - 2));
        }
        if self.outcome.broken.is_empty() {
            self.outcome.broken.extend(self.check_repaired().err());
            for (client, served) in self.served_at_end.clone().into_iter().enumerate() {
                if !served {
                    let stand = |machine: &Machine| machine.replica.as_ref().map(Replica::group);
                    let groups: Vec<_> = self.machines.iter().map(stand).collect();
                    self.broken(format!("client {client} was not served after the faults ended: {groups:?}"));
                }
            }
        }
        for (key, history) in std::mem::take(&mut self.histories).iter().enumerate() {
            self.outcome.acts += history.len();
            match linearizability::check(history) {
                Verdict::Linearizable => {}
                Verdict::Undecided => self.outcome.undecided += 1,
                Verdict::Violated => self.broken(format!("the history of key {key} is not linearizable")),
            }
        }
        self.outcome.grants = self.locks.iter().map(|lock| lock.grants).sum();
        self.outcome
    }
}
