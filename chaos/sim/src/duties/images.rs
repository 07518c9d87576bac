//! The machines' stores of imported and pulled images, and the daemons that complete their copies.

use std::collections::{BTreeMap, BTreeSet};

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::Request;
use rialto_protocol::model::images::IMPORT_MARK;
use rialto_protocol::model::shipped::COPIES;

use super::daemons::{Daemons, running};
use super::followed_images::APP;
use super::{DutyBug, IGNORED, NAMESPACE, Part};
use crate::invariants::IMAGE_COPIES;
use crate::invariants::settles::{honest, look, reader};
use crate::tenants::scoped;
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

/// The request with which a machine records whether it has a pulled image.
pub fn record_of_pulled(name: &str, digest: &str, present: bool) -> Request {
    Request::Image { name: name.into(), digest: digest.into(), bytes: 10, layers: Vec::new(), present, brought: false }
}

fn name(build: u8) -> String {
    format!("imported-{build}:1")
}

#[derive(Default)]
struct Daemon {
    due_ms: u64,
    /// The builds that were wanted here at the last check.
    missing: BTreeSet<u8>,
    /// By digest, since when a spare copy has been wanted here, in ms.
    missing_spares: BTreeMap<String, u64>,
}

/// The driver of image copies.
#[derive(Default)]
pub(super) struct Images {
    daemons: Daemons<Daemon>,
    /// By identity, the builds in its store. A machine that loses its disk gets a new identity.
    stores: BTreeMap<PeerId, BTreeSet<u8>>,
    /// By identity, the digests of the followed app's images in its store, each with its name.
    pulled: BTreeMap<PeerId, BTreeMap<String, String>>,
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

    fn has_pulled(&self, peer: &PeerId, digest: &str) -> bool {
        self.pulled.get(peer).is_some_and(|store| store.contains_key(digest))
    }

    /// Stores the images of a machine's tasks and the spare copies whose turn has come, and records them.
    fn check_pulled(&mut self, world: &mut World, at: usize) {
        let me = world.machines[at].id;
        let now_ms = world.now_ms();
        let Some(view) = look(world, at) else { return };
        let view = view.in_namespace(NAMESPACE);
        let recorded = view.own_image_records();
        let wanted = view.image_survey().unwrap_or_default().spares.wanted;

        for container in world.machines[at].executor.live.values().filter(|one| one.spec.task.app.name == APP) {
            if let Some(digest) = &container.spec.image_digest {
                let name = format!("{}@{digest}", container.spec.image);
                self.pulled.entry(me).or_default().entry(digest.clone()).or_insert(name);
            }
        }

        let missed = std::mem::take(&mut self.daemons.of(world, at).missing_spares);
        for spare in wanted.into_iter().filter(|spare| spare.is_running) {
            let build = spare.build;
            let since_ms = missed.get(&build.digest).copied().unwrap_or(now_ms);
            self.daemons.of(world, at).missing_spares.insert(build.digest.clone(), since_ms);

            let is_due = u128::from(now_ms - since_ms) > spare.wait.as_millis();
            let is_supplied = build.holders.iter().filter(|peer| self.has_pulled(peer, &build.digest)).any(|peer| {
                let from = world.current(peer);
                from.is_some_and(|from| world.machines[from].answers() && world.network.open_both(at, from))
            });
            if is_due && is_supplied {
                self.pulled.entry(me).or_default().entry(build.digest).or_insert(build.name);
            }
        }

        for (digest, name) in self.pulled.get(&me).into_iter().flatten() {
            if !recorded.contains_key(&(name.clone(), digest.clone())) {
                world.trace.line(world.now_us, || format!("duty: m{at} records a copy of {name}"));
                world.ask(at, IGNORED, scoped(NAMESPACE, record_of_pulled(name, digest, true)));
            }
        }
    }

    /// Fails if a member has the image of the followed app, and it lacks its second copy.
    fn check_second_copy(&self, world: &World, lasting: &[PeerId]) -> Result<(), String> {
        let spec = reader(world).and_then(|view| view.in_namespace(NAMESPACE).app_spec(APP));
        let Some(digest) = spec.and_then(|spec| spec.services.get("web")?.image_digest.clone()) else { return Ok(()) };

        let copies = lasting.iter().filter(|peer| self.has_pulled(peer, &digest)).count();
        let exists = honest(world).any(|at| self.has_pulled(&world.machines[at].id, &digest));
        if exists && copies < lasting.len().min(2) {
            return Err(format!("the image of {APP} has {copies} copies on {} machines", lasting.len()));
        }
        Ok(())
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
                self.check_pulled(world, at);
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
        self.check_second_copy(world, &lasting)
    }

    fn add_work(&mut self, world: &mut World, at: usize) {
        self.import(world, at);
    }

    fn check_once(&self, world: &World) -> Result<(), String> {
        let copies = self.copies_on(&lasting(world), self.imports);
        if copies > COPIES { Err(format!("without any fault, an image got {copies} copies")) } else { Ok(()) }
    }
}
