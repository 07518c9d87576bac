//! The daemons' followers of one app's image, and the tag in its registry.

use rialto_operations::findings::reported_symptoms;
use rialto_operations::followed_images::{AUTHOR, Followed, ImageAction, ImageDuties, ImageFollower, Lookup};
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::{ClientRequest, Request};
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::setting::SettingChange;
use rialto_protocol::model::{AppSpec, ServiceSpec};

use super::daemons::{Daemons, performs, running};
use super::{DutyBug, IGNORED, Part, once, set_app};
use crate::invariants::FOLLOWED_IMAGES;
use crate::invariants::settles::{honest, look};
use crate::preparation::{REGISTRY_DOWN, outage_end_ms, outage_suffix};
use crate::test_cluster::service;
use crate::{SimRng, World};

pub const APP: &str = "watched";
/// The pause of a daemon after a deploy, and between two looks, in ms.
const PAUSE_MS: u64 = 1_000;
/// The duration of the registry's outages in the workload, in ms.
const OUTAGE_MS: u64 = 20_000;

#[derive(Default)]
struct Daemon {
    follower: ImageFollower,
    lookup: Option<Lookup>,
    busy_until: u64,
}

/// The driver of a followed image.
#[non_exhaustive]
pub struct FollowedImages {
    /// The tag's digest.
    pub tag: String,
    /// The digest for the services that a story adds.
    pub other_tag: Option<String>,
    /// The digest of each deploy.
    pub deploys: Vec<String>,
    pushes: u64,
    namespace: &'static str,
    daemons: Daemons<Daemon>,
    bug: Option<DutyBug>,
}

impl FollowedImages {
    pub fn new(namespace: &'static str, bug: Option<DutyBug>) -> Self {
        let mut driver = Self {
            tag: String::new(),
            other_tag: None,
            deploys: Vec::new(),
            pushes: 0,
            namespace,
            daemons: Daemons::default(),
            bug,
        };
        driver.push(true);
        driver
    }

    /// Gives the tag a new digest, and returns it. The tasks of a bad one crash.
    pub fn push(&mut self, is_good: bool) -> String {
        self.pushes += 1;
        self.tag = format!("sha256:{:012}{:0>52}", self.pushes, if is_good { "" } else { "bad" });
        self.tag.clone()
    }

    /// Pushes a good image that no machine can pull before `until_ms`. Lookups fail too, once it has been deployed.
    pub fn push_before_outage(&mut self, until_ms: u64) -> String {
        self.pushes += 1;
        self.tag = format!("sha256:{:012}{:0>52}", self.pushes, outage_suffix(until_ms));
        self.tag.clone()
    }

    /// The app's only service, `web`.
    pub fn service(&self) -> ServiceSpec {
        let image = "registry.test/web:1".into();
        let mut web = ServiceSpec {
            image,
            image_digest: Some(self.tag.clone()),
            command: vec!["version".into()],
            ..service(1, 5)
        };
        let mut options = web.options().clone();
        options.follow_image_ms = Some(5_000);
        web.set_options(options);
        web
    }

    /// The digest in the app's document at a machine.
    pub fn deployed(&self, world: &World, at: usize) -> Option<String> {
        look(world, at)?.in_namespace(self.namespace).app_spec(APP)?.services.get("web")?.image_digest.clone()
    }

    /// The failure that a machine shows.
    pub fn failure(&self, world: &World, at: usize) -> Option<String> {
        let found = reported_symptoms(&look(world, at)?, self.namespace);
        found.into_iter().find(|finding| finding.subject == APP).map(|finding| finding.text)
    }

    /// Lets each follower that is not busy take one action.
    pub fn drive(&mut self, world: &mut World) {
        for at in running(world) {
            let me = world.machines[at].id;
            let Some(view) = look(world, at) else { continue };
            let duties = ImageDuties::of(view, me).unwrap_or_default();
            let now = world.now_ms();
            let is_registry_down =
                self.deploys.contains(&self.tag) && outage_end_ms(&self.tag).is_some_and(|until_ms| now < until_ms);
            let daemon = self.daemons.of(world, at);
            if duties.followed.is_empty() {
                *daemon = Daemon::default();
                duties.stale.iter().for_each(|_| self.report(world, at, None));
                continue;
            }
            if now < daemon.busy_until {
                continue;
            }
            match daemon.follower.step(view.in_namespace(self.namespace), me, APP, now, daemon.lookup.take()) {
                ImageAction::LookUp(spec) if is_registry_down => {
                    daemon.lookup = Some((spec, vec![REGISTRY_DOWN.into()]));
                }
                ImageAction::LookUp(mut spec) => {
                    for (name, service) in &mut spec.services {
                        service.image_digest =
                            if name == "web" { Some(self.tag.clone()) } else { self.other_tag.clone() };
                    }
                    daemon.lookup = Some((spec, Vec::new()));
                }
                ImageAction::Deploy(spec, _) if self.bug != Some(DutyBug::SkipNewDigests) => {
                    daemon.busy_until = now + PAUSE_MS;
                    self.deploy(world, at, spec);
                }
                ImageAction::Report(state) => self.report(world, at, Some(&state)),
                _ => daemon.busy_until = now + PAUSE_MS,
            }
        }
    }

    fn deploy(&mut self, world: &mut World, at: usize, spec: AppSpec) {
        let digest = spec.services["web"].image_digest.clone().unwrap_or_default();
        performs(world, at, FOLLOWED_IMAGES, &format!("deploys {digest}"));
        self.deploys.push(digest);
        let change = ChangeId(SimRng::new(self.deploys.len() as u64, AUTHOR).bytes());
        let request = Box::new(Request::Deploy { change, author: AUTHOR.into(), app: APP.into(), spec });
        world.ask(at, IGNORED, Request::Scoped { scope: Scope::new(self.namespace, AUTHOR, Role::Admin), request });
    }

    fn report(&self, world: &mut World, at: usize, state: Option<&Followed>) {
        world.trace.line(world.now_us, || format!("duty: m{at} reports {state:?}"));
        world.submit(at, IGNORED, ClientRequest::Setting(SettingChange::report(self.namespace, APP, state)));
    }
}

impl Part for FollowedImages {
    fn invariant(&self) -> &'static str {
        FOLLOWED_IMAGES
    }

    /// The progress deadline of a rollout.
    fn longest_delay_ms(&self) -> u64 {
        600_000
    }

    fn set_up(&mut self, world: &mut World, at: usize) {
        set_app(world, at, APP, Some(AppSpec { services: [("web".into(), self.service())].into(), single_run: false }));
    }

    fn step(&mut self, world: &mut World) {
        self.drive(world);
    }

    fn disturb(&mut self, world: &mut World, _: usize, rng: &mut SimRng) {
        if !rng.chance(0.04) {
            return;
        }

        // All duties share the generator, so a fixed rule for outages leaves the draws of the others as they are.
        let is_good = rng.chance(0.7);
        if is_good && self.pushes.is_multiple_of(2) {
            self.push_before_outage(world.now_ms() + OUTAGE_MS);
        } else {
            self.push(is_good);
        }
    }

    /// No peer may have a bad digest. The faults can make a good one fail, but the registry's outage must not.
    fn check_done(&mut self, world: &mut World) -> Result<(), String> {
        for at in honest(world) {
            let deployed = self.deployed(world, at).unwrap_or_default();
            let is_blamed = self.failure(world, at).is_some_and(|failure| !failure.contains(REGISTRY_DOWN));
            let has_failed = self.deploys.contains(&self.tag) && is_blamed;
            if deployed.ends_with("bad") || deployed != self.tag && !has_failed {
                return Err(format!("the tag is {}, but m{at} has {deployed}", self.tag));
            }
        }
        Ok(())
    }

    fn add_work(&mut self, _: &mut World, _: usize) {
        self.push(true);
    }

    fn check_once(&self, world: &World) -> Result<(), String> {
        match honest(world).find(|at| self.deployed(world, *at).as_ref() != Some(&self.tag)) {
            Some(at) => Err(format!("without any fault, m{at} lacks a good digest: {:?}", self.failure(world, at))),
            None => once("a digest was deployed", self.deploys.iter().filter(|one| **one == self.tag).count()),
        }
    }

    fn tear_down(&mut self, world: &mut World, at: usize) {
        set_app(world, at, APP, None);
    }
}
