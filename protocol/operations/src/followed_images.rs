//! Rolls out the new digests of the tags that an app's services follow.
//!
//! One peer follows each app. It reports a trial before it changes the app, so that a successor can judge and undo it.
//!
//! # Invariants
//!
//! - A follower does not deploy a digest that has failed, or that a rollback has replaced.

use std::collections::BTreeMap;

use rialto_protocol::api::findings::Finding;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::images::short;
use rialto_protocol::model::namespace::cli_for;
use rialto_protocol::model::rollout::Phase;
use rialto_protocol::model::setting::Topic;
use rialto_protocol::model::{AppSpec, ServiceSpec};
use rialto_protocol::view::View;
use serde::{Deserialize, Serialize};

use crate::sources::changes::Changes;
use crate::sources::line;
use crate::verdict::watch::{Deploy, Verdict, Watch};

/// The author of a follower's changes. No user's name contains a space.
pub const AUTHOR: &str = "image follower";
const REFUSED_MAX: usize = 64;
/// The time between looks at a rollout, and between attempts to undo it, in ms.
const LOOK_MS: u64 = 1_000;
/// How long the change of a trial may take to arrive after its report, in ms.
const ARRIVAL_MS: u64 = 30_000;
/// The number of consecutive failed lookups that is reported.
const FAILURES_REPORTED: u32 = 3;
const TEXT_CHARS_MAX: usize = 600;

/// Digests by service.
pub type Digests = BTreeMap<String, String>;

/// A follower's report on an app. The one with the highest turn counts, but the refusals of all stay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Followed {
    turn: u64,
    /// The digests of the app, and the number of rollbacks in its history, at the last look.
    running: Digests,
    rollbacks: usize,
    /// Oldest first.
    refused: Vec<String>,
    /// The digests that were undone for the failure of another. They are tried again with the next new one.
    held: Digests,
    trial: Option<Trial>,
    /// It stays until the app has other digests.
    failure: Option<String>,
    lookup_error: Option<String>,
}

impl Topic for Followed {
    const NAME: &'static str = "followed-images";
    const MAX: usize = 1_000;
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Trial {
    from: Digests,
    to: Digests,
    /// In ms since the Unix epoch.
    since: u64,
    has_failed: bool,
}

impl Followed {
    /// Also returns the peer that has reported last.
    fn current(view: View<'_>, namespace: &str, app: &str) -> (Option<PeerId>, Self) {
        let reports = view.reports_of::<Self>(namespace, app);
        let Some(latest) = reports.iter().max_by_key(|report| (report.value.turn, report.peer)) else {
            return Default::default();
        };
        let mut state = latest.value.clone();
        for digest in reports.iter().flat_map(|report| &report.value.refused) {
            if state.refused.len() < REFUSED_MAX {
                state.refuse(digest);
            }
        }
        (Some(latest.peer), state)
    }

    fn refuse(&mut self, digest: &String) {
        if !self.refused.contains(digest) {
            self.refused.push(digest.clone());
            self.refused.drain(..self.refused.len().saturating_sub(REFUSED_MAX));
        }
    }

    /// Ends the trial's digests. A user's own rollback needs no `reason`.
    fn fail(&mut self, reason: Option<&str>, is_blamed: impl Fn(&(&String, &String)) -> bool) {
        let Some(trial) = self.trial.as_mut().filter(|trial| !trial.has_failed) else { return };
        trial.has_failed = true;
        self.held = trial.to.clone();
        let mut tried = trial.to.clone();
        tried.retain(|service, digest| is_blamed(&(service, &*digest)));
        tried.values().for_each(|digest| self.refuse(digest));
        let names =
            Vec::from_iter(tried.iter().map(|(service, digest)| format!("{} of {service}", short(digest)))).join(", ");
        self.failure =
            reason.map(|reason| line(&format!("the new image {names} did not roll out: {reason}"), TEXT_CHARS_MAX));
    }

    /// Accounts for the changes of the app since the last look.
    fn observe(&mut self, changes: &Changes, running: Digests, now: u64) {
        let rollbacks = changes.all_rollbacks().count();
        if self.trial.is_none() && running != self.running {
            self.failure = None;
            // A follower's change can outlast its report.
            if changes.latest().is_some_and(|change| change.row.author == AUTHOR) {
                let mut to = running.clone();
                to.retain(|service, digest| self.running.get(service) != Some(digest));
                let mut from = self.running.clone();
                from.retain(|service, digest| to.contains_key(service) && !self.refused.contains(digest));
                self.trial = Some(Trial { from, to, since: now, has_failed: false });
            }
        }
        if rollbacks > self.rollbacks {
            let is_gone = |(service, digest): &(&String, &String)| running.get(*service) != Some(digest);
            let from = self.trial.as_ref().map(|trial| trial.from.clone()).unwrap_or_default();
            for (service, digest) in self.running.clone().iter().filter(is_gone) {
                if from.get(service) != Some(digest) {
                    self.refuse(digest);
                }
            }
            if self.trial.as_ref().is_some_and(|trial| trial.to.iter().any(|one| is_gone(&one))) {
                let is_automatic = changes.all_rollbacks().last().is_some_and(|change| change.by_steward);
                self.fail(is_automatic.then_some("too many tasks failed"), is_gone);
            }
        }
        self.rollbacks = rollbacks;
        self.running = running;
    }
}

/// What the driver does before it calls [`ImageFollower::step`] again.
#[derive(Debug)]
#[non_exhaustive]
pub enum ImageAction {
    /// Resolve the tags of these services again, and pass the result to the next step.
    LookUp(AppSpec),
    /// Deploy these services of this specification. The next step sees whether that has succeeded.
    Deploy(AppSpec, Vec<String>),
    Report(Box<Followed>),
    /// Wait for this many ms, or until the app changes.
    Wait(u64),
}

/// The result of [`ImageAction::LookUp`]: the services with their new digests, and the errors.
pub type Lookup = (AppSpec, Vec<String>);

/// The worker's state for one app. Times are monotonic, in ms.
#[derive(Debug, Default)]
pub struct ImageFollower {
    looked_up_ms: Option<u64>,
    failed_lookups: u32,
    /// The services of the trial that this follower has reported and must deploy.
    intent: Option<AppSpec>,
    undo_ms: u64,
    result: Watch,
}

impl ImageFollower {
    /// `view` must look up names in the app's namespace.
    pub fn step(&mut self, view: View<'_>, me: PeerId, app: &str, now_ms: u64, lookup: Option<Lookup>) -> ImageAction {
        // A restore refuses every deploy, and its stop says nothing about an image. A new lookup follows its end.
        if view.app_hold(app).is_some() {
            self.looked_up_ms = None;
            self.intent = None;
            return ImageAction::Wait(LOOK_MS);
        }

        let spec = view.app_spec(app).unwrap_or_default();
        let intervals = spec.services.values().filter_map(|service| service.options().follow_image_ms);
        let Some(interval_ms) = intervals.min() else { return ImageAction::Wait(LOOK_MS) };
        let mut followed = AppSpec::clone(&spec);
        followed.services.retain(|_, service| service.options().follow_image_ms.is_some());
        let (reporter, before) = Followed::current(view, view.current_namespace(), app);
        let mut state = before.clone();
        let running = digests(&followed);
        if running != state.running || state.trial.is_some() || lookup.is_some() {
            state.observe(&Changes::of(view, app), running, view.cluster_time());
        }
        if let Some((found, errors)) = lookup {
            self.looked_up(view, app, &mut state, same_images(found, &followed), &errors);
        } else {
            self.watch(view, app, &spec, &mut state, now_ms);
        }
        if state != before || reporter != Some(me) {
            state.turn = state.turn.saturating_add(1);
            return ImageAction::Report(Box::new(state));
        }
        let intent = self.intent.take().map(|found| digests(&same_images(found, &followed)));
        match state.trial {
            Some(mut trial) if trial.has_failed && now_ms >= self.undo_ms => {
                self.undo_ms = now_ms + LOOK_MS;
                trial.from.retain(|service, _| state.running.get(service) == trial.to.get(service));
                return deploy(&spec, trial.from);
            }
            Some(trial) if !trial.has_failed && intent.as_ref() == Some(&trial.to) => return deploy(&spec, trial.to),
            _ => {}
        }
        let wait_ms = self.looked_up_ms.map_or(0, |ms| (ms + interval_ms).saturating_sub(now_ms));
        if before.trial.is_some() || wait_ms > 0 {
            return ImageAction::Wait(if before.trial.is_some() { LOOK_MS } else { wait_ms });
        }
        self.looked_up_ms = Some(now_ms);
        followed.services.values_mut().for_each(|service| service.image_digest = None);
        ImageAction::LookUp(followed)
    }

    fn looked_up(&mut self, view: View<'_>, app: &str, state: &mut Followed, mut found: AppSpec, errors: &[String]) {
        self.failed_lookups = if errors.is_empty() { 0 } else { self.failed_lookups.saturating_add(1) };
        if [0, FAILURES_REPORTED].contains(&self.failed_lookups) {
            state.lookup_error = errors.first().map(|error| line(error, TEXT_CHARS_MAX));
        }
        found.services.retain(|name, service| {
            let is_new = |digest: &String| state.running.get(name) != Some(digest) && !state.refused.contains(digest);
            service.replicas > 0 && service.image_digest.as_ref().is_some_and(is_new)
        });
        // The new image would get the blame for the failure of another change.
        let ended = [Phase::Done.word(), Phase::Failed.word()];
        let rollouts = view.rollouts(app).unwrap_or_default();
        let is_rolling =
            rollouts.iter().any(|row| found.services.contains_key(&row.service) && !ended.contains(&&*row.phase));
        let is_held = digests(&found).iter().all(|(service, digest)| state.held.get(service) == Some(digest));
        if is_held || state.trial.is_some() || is_rolling {
            return;
        }
        let mut from = state.running.clone();
        from.retain(|service, _| found.services.contains_key(service));
        state.trial = Some(Trial { from, to: digests(&found), since: view.cluster_time(), has_failed: false });
        state.held.clear();
        self.intent = Some(found);
        self.result = Watch::default();
    }

    fn watch(&mut self, view: View<'_>, app: &str, spec: &AppSpec, state: &mut Followed, now_ms: u64) {
        let Some(trial) = &state.trial else {
            self.result = Watch::default();
            return;
        };
        let is_tried = |name: &String| trial.to.get(name).is_some_and(|digest| state.running.get(name) == Some(digest));
        if trial.has_failed || !trial.to.keys().any(is_tried) {
            let may_arrive = !trial.has_failed && view.cluster_time().abs_diff(trial.since) < ARRIVAL_MS;
            if !may_arrive && !trial.from.keys().any(is_tried) {
                state.trial = None;
            }
            return;
        }
        let changes = Changes::of(view, app);
        let change = changes.latest().filter(|change| change.row.author == AUTHOR);
        let change = change.map(|change| change.row.revision.as_str());
        let services = spec.services.keys().filter(|name| is_tried(name)).cloned().collect();
        match self.result.look(view, Deploy { app, change, services, since: trial.since }, now_ms) {
            Verdict::Good => (state.trial, state.failure) = (None, None),
            Verdict::Bad { reason, service } => state.fail(Some(&reason), |(name, _)| Some(*name) == service.as_ref()),
            Verdict::Open | Verdict::Up => {}
        }
    }
}

fn digests(spec: &AppSpec) -> Digests {
    spec.services.iter().filter_map(|(name, service)| Some((name.clone(), service.image_digest.clone()?))).collect()
}

/// Leaves out the services whose image a user has changed during the lookup.
fn same_images(mut found: AppSpec, followed: &AppSpec) -> AppSpec {
    let is_same =
        |name: &String, one: &ServiceSpec| followed.services.get(name).is_some_and(|now| now.image == one.image);
    found.services.retain(|name, service| is_same(name, service));
    found
}

fn deploy(spec: &AppSpec, digests: Digests) -> ImageAction {
    let mut spec = spec.clone();
    for (name, service) in spec.services.iter_mut().filter(|(name, _)| digests.contains_key(*name)) {
        service.image_digest = digests.get(name).cloned();
    }
    ImageAction::Deploy(spec, digests.into_keys().collect())
}

/// Keeps a deploy from resolving the tags of these services to a refused digest. Returns a note for each such service.
pub fn keep_from_refused(view: View<'_>, app: &str, spec: &mut AppSpec, services: &[String]) -> Vec<String> {
    let (_, state) = Followed::current(view, view.current_namespace(), app);
    let deployed = view.app_spec(app).unwrap_or_default();
    let mut notes = Vec::new();
    for (name, service) in spec.services.iter_mut().filter(|(name, _)| services.contains(name)) {
        let Some(running) = deployed.services.get(name).filter(|running| running.image == service.image) else {
            continue;
        };
        let is_refused = service.image_digest.as_ref().is_some_and(|digest| state.refused.contains(digest));
        if is_refused && service.image_digest != running.image_digest {
            service.image_digest.clone_from(&running.image_digest);
            notes.push(format!(
                "{name} keeps its image, because the newest {} has failed or was rolled back",
                service.image
            ));
        }
    }
    notes
}

/// What one peer has to do. Each app is given by its namespace and its name.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct ImageDuties {
    pub followed: Vec<(String, String)>,
    /// The apps for which this peer must delete its report.
    pub stale: Vec<(String, String)>,
}

impl ImageDuties {
    /// `None` while no app can follow an image.
    pub fn of(view: View<'_>, me: PeerId) -> Option<Self> {
        let mut followed = view.apps_following_images().filter(|_| !view.awaits_first_contact())?;
        let own = view.reports::<Followed>().into_iter().filter(|report| report.peer == me);
        let stale = own.map(|report| (report.scope, report.name)).filter(|app| !followed.contains(app)).collect();
        followed.retain(|(namespace, app)| view.is_worker_for(&format!("images/{namespace}/{app}")));
        Some(Self { followed, stale })
    }
}

/// The apps whose new image has failed, or whose tags cannot be looked up.
pub(crate) fn findings(view: &View<'_>) -> Vec<Finding> {
    let finding = |(namespace, app): (String, String)| {
        let (_, state) = Followed::current(*view, &namespace, &app);
        let text = format!("{app} cannot follow its images: {}", state.lookup_error.or(state.failure)?);
        let mut finding = Finding::new(Finding::ROLLOUT_FAILED, Some(&namespace), &app, text).in_app(&app);
        finding.stage = state.refused.last().map_or(0, |digest| crate::notify::digest(&[digest]));
        Some(finding.cured_by(format!("push a working image; `{} history {app}` shows what runs", cli_for(&namespace))))
    };
    view.apps_following_images().into_iter().flatten().filter_map(finding).collect()
}
