//! The machines' stores of imported images, and the daemons that complete their copies.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::Request;
use rialto_protocol::model::images::IMPORT_MARK;
use rialto_protocol::model::shipped::COPIES;

use super::daemons::{Daemons, running};
use super::{DutyBug, IGNORED, Part};
use crate::invariants::IMAGE_COPIES;
use crate::invariants::settles::{honest, look};
use crate::{SimRng, World};

/// The interval between a daemon's checks, in ms. A copy must be missing in two checks in a row.
const CHECK_MS: u64 = 3_000;
/// The most images that are imported during the faults.
const IMPORTS_MAX: u8 = 5;

/// The digest of a numbered build.
pub fn digest(build: u8) -> String {
    format!("sha256:{}", format!("{build:02x}").repeat(32))
}

/// The request with which a machine records whether it has an imported build. `brought` marks the import itself.
pub fn record_of(name: &str, build: u8, present: bool, brought: bool) -> Request {
    Request::Image { name: name.into(), digest: digest(build), bytes: 10, layers: vec![IMPORT_MARK], present, brought }
}

fn name(build: u8) -> String {
    format!("imported-{build}:1")
}

#[derive(Default)]
struct Daemon {
    due_ms: u64,
    /// The builds that were wanted here at the last check.
    missing: BTreeSet<u8>,
}

/// The driver of image copies.
#[derive(Default)]
pub(super) struct Images {
    daemons: Daemons<Daemon>,
    /// By identity, the builds in its store. A machine that loses its disk gets a new identity.
    stores: BTreeMap<PeerId, BTreeSet<u8>>,
    imports: u8,
    bug: Option<DutyBug>,
}

/// The machines whose copies count, which are those that do not drain.
fn lasting(world: &World) -> Vec<PeerId> {
    let stays = |at: &usize| {
        let own = look(world, *at).and_then(|view| view.machine(&world.machines[*at].id.hex()));
        own.is_some_and(|(_, row)| row.state != "draining")
    };
    honest(world).filter(stays).map(|at| world.machines[at].id).collect()
}

impl Images {
    pub fn new(bug: Option<DutyBug>) -> Self {
        Self { bug, ..Self::default() }
    }

    fn has(&self, peer: &PeerId, build: u8) -> bool {
        self.stores.get(peer).is_some_and(|store| store.contains(&build))
    }

    fn import(&mut self, world: &mut World, at: usize) {
        self.imports += 1;
        self.stores.entry(world.machines[at].id).or_default().insert(self.imports);
        world.ask(at, IGNORED, record_of(&name(self.imports), self.imports, true, true));
    }

    /// Fetches the copies that a machine is due to have, and records those that the ledger lacks.
    fn check(&mut self, world: &mut World, at: usize) {
        let me = world.machines[at].id;
        let Some(view) = look(world, at) else { return };
        let surveyed = view.image_survey().unwrap_or_default().builds;
        let missed = std::mem::take(&mut self.daemons.of(world, at).missing);
        for build in 1..=self.imports {
            let known = surveyed.iter().find(|one| one.digest == digest(build));
            let mut must_record = self.has(&me, build) && known.is_none_or(|known| known.local_names.is_empty());
            if let Some(wanted) = known.filter(|known| known.wanted_on.contains(&me)) {
                self.daemons.of(world, at).missing.insert(build);
                must_record |= missed.contains(&build) && self.fetch(world, at, build, &wanted.holders);
            }
            if must_record {
                world.trace.line(world.now_us, || format!("duty: m{at} records a copy of {}", name(build)));
                world.ask(at, IGNORED, record_of(&name(build), build, true, false));
            }
        }
    }

    /// Copies a build from a holder that the machine can reach. Returns whether there is one.
    fn fetch(&mut self, world: &World, at: usize, build: u8, holders: &[PeerId]) -> bool {
        let mut sources = holders.iter().filter(|peer| self.has(peer, build)).filter_map(|peer| world.current(peer));
        let is_fetched = sources.any(|from| world.machines[from].answers() && world.network.open_both(at, from));
        if is_fetched && self.bug != Some(DutyBug::FakeCopies) {
            self.stores.entry(world.machines[at].id).or_default().insert(build);
        }
        is_fetched
    }

    fn copies_on(&self, peers: &[PeerId], build: u8) -> usize {
        peers.iter().filter(|peer| self.has(peer, build)).count()
    }
}

impl Part for Images {
    fn invariant(&self) -> &'static str {
        IMAGE_COPIES
    }

    fn set_up(&mut self, world: &mut World, at: usize) {
        self.import(world, at);
    }

    fn step(&mut self, world: &mut World) {
        for at in running(world) {
            let daemon = self.daemons.of(world, at);
            if daemon.due_ms <= world.now_ms() {
                daemon.due_ms = world.now_ms() + CHECK_MS;
                self.check(world, at);
            }
        }
    }

    fn disturb(&mut self, world: &mut World, at: usize, rng: &mut SimRng) {
        if self.imports < IMPORTS_MAX && rng.chance(0.08) {
            self.import(world, at);
        }
    }

    /// Every image that some member still stores must have all its copies.
    fn check_done(&mut self, world: &mut World) -> Result<(), String> {
        let lasting = lasting(world);
        for build in 1..=self.imports {
            let copies = self.copies_on(&lasting, build);
            let exists = honest(world).any(|at| self.has(&world.machines[at].id, build));
            if exists && copies < COPIES.min(lasting.len()) {
                return Err(format!("{} has {copies} copies on {} machines", name(build), lasting.len()));
            }
        }
        Ok(())
    }

    fn add_work(&mut self, world: &mut World, at: usize) {
        self.import(world, at);
    }

    fn check_once(&self, world: &World) -> Result<(), String> {
        let copies = self.copies_on(&lasting(world), self.imports);
        if copies > COPIES { Err(format!("without any fault, an image got {copies} copies")) } else { Ok(()) }
    }
}
