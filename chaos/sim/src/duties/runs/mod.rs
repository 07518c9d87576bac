//! Confined runs in the random workload. The peers confine all short work that allows it, whatever the cluster's size.
//! That includes the claims of the workload's jobs and framework, to which the usual invariants apply.

mod clients;
mod requests;

use rialto_protocol::Input;
use rialto_protocol::wire::PeerMessage;
use rialto_protocol::wire::runs::RunMessage;

use super::daemons::{Daemons, running};
use super::{DutyBug, IGNORED, NAMESPACE, Part, once};
use crate::invariants::CONFINED_RUNS;
use crate::invariants::settles::honest;
use crate::{SimRng, World};
pub use clients::{Client, Clients};
pub use requests::{Run, task};

/// The driver of confined runs.
pub(super) struct ConfinedRuns {
    clients: Clients,
    /// Whether each daemon has been told to confine.
    is_told: Daemons<bool>,
    /// Whether finished runs stay until the check. A short retention or a wrong clock lets them expire.
    keeps_runs: bool,
    /// The numbers of the clients whose runs have not passed the check yet.
    unchecked: Vec<usize>,
    rng: SimRng,
    bug: Option<DutyBug>,
}

impl ConfinedRuns {
    pub fn new(seed: u64, keeps_runs: bool, bug: Option<DutyBug>) -> Self {
        let rng = SimRng::new(seed, "confined runs");
        Self { clients: Clients::default(), is_told: Daemons::default(), keeps_runs, unchecked: Vec::new(), rng, bug }
    }

    fn add(&mut self, client: Client) {
        self.unchecked.push(self.clients.all.len());
        self.clients.all.push(client);
    }

    /// Checks a run, and looks it up for the next check.
    fn check_run(&self, world: &mut World, number: usize) -> Result<(), String> {
        let client = &self.clients.all[number];
        if !client.run.is_over(world) {
            return Err(format!("{} does not end: {:?}", client.run.app, client.run.containers(world)));
        }
        let Some(at) = honest(world).nth(number % honest(world).count().max(1)) else { return Ok(()) };
        let lost = world.machines.iter().filter(|machine| machine.dead || machine.disk_lost_ms.is_some()).count();
        // To a client, a run that has expired looks like one whose holders are all lost.
        let result = client.check(world, at, if self.keeps_runs { lost } else { usize::MAX });
        if result.is_err() {
            world.submit(at, IGNORED, client.run.lookup());
        }
        result
    }
}

impl Part for ConfinedRuns {
    fn invariant(&self) -> &'static str {
        CONFINED_RUNS
    }

    fn set_up(&mut self, world: &mut World, _: usize) {
        if self.bug == Some(DutyBug::DropLookups) {
            world.network.drops = Some(|message| matches!(message, PeerMessage::Run(RunMessage::FindRuns { .. })));
        }
    }

    fn step(&mut self, world: &mut World) {
        let bug = if let Some(DutyBug::Confinement(bug)) = self.bug { Some(bug) } else { None };
        for at in running(world) {
            if !std::mem::replace(self.is_told.of(world, at), true) {
                world.tell(at, Input::ConfineRuns(bug));
            }
        }
        self.clients.serve(world, &mut self.rng);
    }

    fn disturb(&mut self, world: &mut World, _: usize, rng: &mut SimRng) {
        if rng.chance(0.4) {
            self.add(Client::draw(NAMESPACE, &format!("run-{}", self.clients.all.len()), world.now_ms(), rng));
        }
    }

    fn check_done(&mut self, world: &mut World) -> Result<(), String> {
        let mut result = Ok(());
        for number in std::mem::take(&mut self.unchecked) {
            if let Err(text) = self.check_run(world, number) {
                self.unchecked.push(number);
                result = Err(text);
            }
        }
        result
    }

    fn add_work(&mut self, _: &mut World, _: usize) {
        self.add(Client::new(Run::in_namespace(NAMESPACE, "run-last", task(100))));
    }

    fn check_once(&self, world: &World) -> Result<(), String> {
        once("a run started", self.clients.all.last().map_or(0, |client| client.run.containers(world).len()))
    }
}
