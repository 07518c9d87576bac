//! A simulated machine: its brain, disk, containers and clocks.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;

use rialto_protocol::base::ids::{ChangeId, ClusterId, PeerId};
use rialto_protocol::event::Description;
use rialto_protocol::ledger::record::Stored;
use rialto_protocol::model::machine::Executor;
use rialto_protocol::model::network::OverflowSetting;
use rialto_protocol::model::{Range, Resources};
use rialto_protocol::{Brain, Config, Event, Now};

use super::attachment::Attachment;
use super::disk::Disk;
use super::executor::VirtualExecutor;
use super::leases::LeaseRenewers;
use super::rng::SimRng;

/// The address range for tasks. It has few subnets, so that machines sometimes pick the same one.
const RANGE: &str = "10.208.0.0/14";
/// The wall clock at the start of the simulation, in Unix ms.
pub const EPOCH_MS: i64 = 1_750_000_000_000;

/// The origin of a request to a brain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Requester {
    /// The machine's own driver, which ignores the response.
    Driver,
    /// The creation of an invitation for a joining machine.
    Invitation { newcomer: usize, secret_hash: [u8; 32], invitation: [u8; 16] },
    /// A joining machine's `hello`.
    Hello { newcomer: usize },
    /// An external client, with its ticket and the ID of the change that it submits.
    Outside { ticket: u64, change: Option<ChangeId> },
}

/// One machine. `H` is the state of an attacker, which only the simulator has.
#[derive(Debug)]
pub struct Machine<H = Infallible> {
    pub id: PeerId,
    pub name: String,
    /// The brain, or `None` if the daemon is not running.
    pub brain: Option<Brain>,
    /// Identifies the current daemon run. Events for an earlier run are dropped.
    pub process: u64,
    /// Counts the machine's boots. Each container belongs to one boot.
    pub boot: u64,
    /// Whether the machine is a member, with a chain of admissions.
    pub joined: bool,
    /// Whether the machine is permanently down.
    pub dead: bool,
    /// Whether an operator has removed the machine from the cluster.
    pub departed: bool,
    /// The attacker's state, if the machine has been taken over.
    pub hostile: Option<H>,
    /// Whether the machine runs a newer version, with records and fields that the others do not know.
    pub later: bool,
    pub paused: bool,
    /// The events that arrived while the daemon was paused.
    pub waiting: VecDeque<Event>,
    pub wall_offset_ms: i64,
    /// The drift of the machine's clocks, in parts per million.
    pub drift_ppm: i64,
    pub disk: Disk,
    /// Whether the disk is full, so that all writes fail.
    pub full: bool,
    /// Whether the disk is nearly full: it has space for the ledger, but not for tasks.
    pub short: bool,
    /// An earlier copy of the disk, for a rollback.
    pub snapshot: Option<Disk>,
    /// When the disk was last lost or rolled back, in simulated ms.
    pub disk_lost_ms: Option<u64>,
    pub executor: VirtualExecutor,
    /// The daemon's lease renewers.
    pub keepers: LeaseRenewers,
    /// The machines from which this one accepts messages.
    pub members: BTreeSet<usize>,
    /// The machines to which this one wants links.
    pub wants: BTreeSet<usize>,
    /// The machine's hardware. If it is `None`, the driver does not identify the host.
    pub hardware: Option<u64>,
    /// Whether the brain allows traffic with the lock group.
    pub lock_traffic: bool,
    /// Its network segment, if the simulation models that.
    pub attachment: Option<Attachment>,
    pub capacity: Resources,
    pub labels: BTreeMap<String, String>,
    /// The task range in the default description.
    pub range: Option<Range>,
    /// The executor in the default description.
    pub described_executor: Executor,
    /// The overflow setting that the driver reports, if any.
    pub overflow: Option<OverflowSetting>,
    /// The description that the driver reports, if it differs from the default.
    pub own: Option<Description>,
    /// The images on the machine.
    pub images: Vec<String>,
    pub chain: Vec<Arc<Stored>>,
    pub founding: Option<[u8; 16]>,
    /// The commit in flight. There is at most one.
    pub commit: Option<u64>,
    pub asked: BTreeMap<u64, Requester>,
    pub next_request: u64,
    /// The boot time, in simulated µs. The monotonic clock counts from it.
    pub booted_us: u64,
    /// The deadline of the scheduled wake-up, in ms on the daemon's clock.
    pub armed: Option<u64>,
    /// The number of consecutive wake-ups within one millisecond.
    pub spins: u32,
    /// How often its brains have reported a change of more than apps.
    pub cluster_changes: u64,
    seed: u64,
}

impl<H> Machine<H> {
    /// Creates a machine that has never run.
    pub fn new(seed: u64, at: usize, rng: &mut SimRng) -> Self {
        let gib = 1 << 30;
        Self {
            id: PeerId(rng.bytes()),
            name: format!("m{at}"),
            brain: None,
            process: 0,
            boot: 0,
            joined: false,
            dead: false,
            departed: false,
            hostile: None,
            later: false,
            paused: false,
            waiting: VecDeque::new(),
            wall_offset_ms: 0,
            drift_ppm: 0,
            disk: Disk::default(),
            full: false,
            short: false,
            snapshot: None,
            disk_lost_ms: None,
            executor: VirtualExecutor::new(seed, at),
            keepers: LeaseRenewers::default(),
            members: BTreeSet::new(),
            wants: BTreeSet::new(),
            attachment: None,
            hardware: None,
            lock_traffic: true,
            capacity: Resources::of(4_000, 8 * gib),
            labels: BTreeMap::from([("rack".into(), format!("r{}", at % 3))]),
            range: RANGE.parse().ok(),
            described_executor: Executor::Null,
            overflow: None,
            own: None,
            images: Vec::new(),
            chain: Vec::new(),
            founding: None,
            commit: None,
            asked: BTreeMap::new(),
            next_request: 0,
            booted_us: 0,
            armed: None,
            spins: 0,
            cluster_changes: 0,
            seed: rng.number(),
        }
    }

    /// Ends the daemon, with all that it holds in memory.
    pub fn kill_daemon(&mut self) {
        self.brain = None;
        self.paused = false;
        self.waiting.clear();
        self.asked.clear();
        self.members.clear();
        self.wants.clear();
        self.keepers = Default::default();
        self.process += 1;
    }

    /// Whether the daemon is running.
    pub fn is_up(&self) -> bool {
        self.brain.is_some()
    }

    /// Whether the daemon is running and not paused.
    pub fn answers(&self) -> bool {
        self.is_up() && !self.paused
    }

    /// Whether the machine is a responsive member, which clients use and the invariants cover.
    pub fn serves(&self) -> bool {
        self.answers() && !self.departed
    }

    /// Whether the machine should be an honest member after the faults end.
    pub fn belongs(&self) -> bool {
        !self.dead && !self.departed && self.hostile.is_none()
    }

    /// Reads the machine's clocks at the simulated time `world_us`.
    pub fn now(&self, world_us: u64) -> Now {
        Now { ms: self.drifted(world_us.saturating_sub(self.booted_us)) / 1000, wall: self.wall(world_us) }
    }

    /// Reads the wall clock, in Unix ms.
    pub fn wall(&self, world_us: u64) -> u64 {
        (EPOCH_MS + (self.drifted(world_us) / 1000) as i64 + self.wall_offset_ms) as u64
    }

    /// Sets the wall clock so that it shows `wall` at `world_us`.
    pub fn set_wall(&mut self, world_us: u64, wall: u64) {
        self.wall_offset_ms = wall as i64 - EPOCH_MS - (world_us / 1000) as i64;
    }

    /// Returns the simulated time, in µs, at which the daemon's clock shows `ms`.
    pub fn world_us(&self, ms: u64) -> u64 {
        let rate = (1_000_000 + self.drift_ppm) as u128;
        let passed = (u128::from(ms) * 1_000_000_000).div_ceil(rate);
        self.booted_us.saturating_add(u64::try_from(passed).unwrap_or(u64::MAX))
    }

    /// Applies the machine's clock drift to a duration in µs.
    fn drifted(&self, us: u64) -> u64 {
        (u128::from(us) * (1_000_000 + self.drift_ppm) as u128 / 1_000_000) as u64
    }

    /// Builds the brain's configuration.
    pub fn config(&self, cluster: ClusterId, minority_hold_ms: Option<u64>, forget_after_ms: u64) -> Config {
        Config {
            me: self.id,
            cluster,
            founding: self.founding,
            chain: self.chain.clone(),
            // Each daemon run has a different seed, so that a brain cannot rely on repeating its draws.
            seed: self.seed ^ self.process,
            minority_hold_ms,
            forget_after_ms,
        }
    }

    /// Builds the machine description that the driver gives to the brain.
    pub fn description(&self) -> Description {
        let on_lan = || format!("10.0.0.{}:7400", self.name.trim_start_matches('m'));
        self.own.clone().unwrap_or_else(|| Description {
            name: self.name.clone(),
            addresses: vec![self.attachment.as_ref().map_or_else(on_lan, Attachment::advertised)],
            labels: self.labels.clone(),
            capacity: self.capacity.clone(),
            allows: Vec::new(),
            version: "0.1.0".into(),
            executor: self.described_executor.clone(),
            network: self.range,
        })
    }
}
