//! Rolls out the new digests of the tags that an app's services follow.
//!
//! One peer follows each app. It reports a trial before it changes the app, so that a successor can judge and undo it.
//!
//! # Invariants
//!
//! - A follower does not deploy a digest that has failed, or that a rollback has replaced.
//! - A digest that could not be pulled has not failed. It is undone, and tried again after a back-off.

use std::collections::BTreeMap;

use rialto_primitives::Backoff;
use rialto_protocol::api::RolloutRow;
use rialto_protocol::api::findings::Finding;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::images::{is_pull_failure, short};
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
/// The first and the longest wait before digests that could not be pulled are tried again, in ms.
const RETRY_MS: u64 = 10_000;
const RETRY_MAX_MS: u64 = 3_600_000;
/// How long the cause of a steward's rollback may take to arrive after its change, in ms.
const CAUSE_MS: u64 = 30_000;
const TEXT_CHARS_MAX: usize = 1_200;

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
    /// The refused digests that have failed, in their short form. A user has rolled the others back.
    failed: Vec<String>,
    postponed: Option<Postponed>,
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

/// The digests of a trial that was undone because an image could not be pulled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Postponed {
    digests: Digests,
    /// The number of their earlier trials that ended in the same way.
    earlier: u32,
    /// In ms since the Unix epoch.
    since: u64,
}

impl Postponed {
    fn is_due(&self, now: u64) -> bool {
        now.abs_diff(self.since) >= Backoff::from_ms(RETRY_MS, RETRY_MAX_MS).delay_ms(self.earlier)
    }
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
                remember(&mut state.refused, digest);
            }
        }
        for digest in reports.iter().flat_map(|report| &report.value.failed) {
            if state.failed.len() < REFUSED_MAX {
                remember(&mut state.failed, digest);
            }
        }
        (Some(latest.peer), state)
    }

    fn refuse(&mut self, digest: &String, has_failed: bool) {
        remember(&mut self.refused, digest);
        if has_failed {
            remember(&mut self.failed, &short(digest));
        }
    }

    /// Ends the trial's digests. A user's own rollback needs no `reason`.
    fn fail(&mut self, reason: Option<&str>, is_blamed: impl Fn(&(&String, &String)) -> bool) {
        let Some(trial) = self.trial.as_mut().filter(|trial| !trial.has_failed) else { return };
        trial.has_failed = true;
        self.held = trial.to.clone();
        let mut tried = trial.to.clone();
        tried.retain(|service, digest| is_blamed(&(service, &*digest)));
        tried.values().for_each(|digest| self.refuse(digest, reason.is_some()));
        self.postponed = None;

        let names = describe(&tried);
        self.failure =
            reason.map(|reason| line(&format!("the new image {names} did not roll out: {reason}"), TEXT_CHARS_MAX));
    }

    /// Ends the trial without a verdict on its digests, because an image could not be pulled.
    fn postpone(&mut self, reason: &str, now: u64) {
        let Some(trial) = self.trial.as_mut().filter(|trial| !trial.has_failed) else { return };
        trial.has_failed = true;
        let digests = trial.to.clone();

        let text = format!("the new image {} will be tried again: {reason}", describe(&digests));
        self.failure = Some(line(&text, TEXT_CHARS_MAX));

        let same = self.postponed.take().filter(|postponed| postponed.digests == digests);
        let earlier = same.map_or(0, |postponed| postponed.earlier.saturating_add(1));
        self.postponed = Some(Postponed { digests, earlier, since: now });
    }

    fn is_postponed(&self, service: &str, digest: &str) -> bool {
        let postponed = self.postponed.as_ref().and_then(|postponed| postponed.digests.get(service));
        postponed.is_some_and(|postponed| postponed == digest)
    }

    /// Reports the tags that still stand for a failed digest. After two peers have followed the app at once, the
    /// refusals of both count, but only the failure of one.
    fn report_failed_tags(&mut self, tags: &Digests) {
        let mut failed = tags.clone();
        failed.retain(|service, digest| {
            self.running.get(service) != Some(&*digest)
                && self.refused.contains(digest)
                && self.failed.contains(&short(digest))
        });
        if failed.is_empty() || self.trial.is_some() {
            return;
        }

        // One of them may have postponed a digest that the other has seen fail.
        if failed.iter().any(|(service, digest)| self.is_postponed(service, digest)) {
            self.postponed = None;
            self.failure = None;
        }
        self.failure.get_or_insert_with(|| format!("the new image {} did not roll out", describe(&failed)));
    }

    /// Whether the steward has rolled back a followed service, and its rollout does not show that yet.
    fn lacks_rollback_cause(&self, changes: &Changes, running: &Digests, rollouts: &[RolloutRow]) -> bool {
        let is_new = changes.all_rollbacks().count() > self.rollbacks;

        // A trial and its rollback can both happen between two looks, so that its digests were never seen running.
        let tried = self.trial.iter().filter(|trial| !trial.has_failed).flat_map(|trial| &trial.to);
        let gone = self.running.iter().chain(tried).filter(|(service, digest)| running.get(*service) != Some(*digest));
        let changed: Vec<&String> = gone.map(|(service, _)| service).collect();
        let shows_rollback = |row: &RolloutRow| row.back || row.phase == Phase::Reverting.word();

        is_new
            && changes.all_rollbacks().last().is_some_and(|change| change.by_steward)
            && !rollouts.iter().any(|row| changed.contains(&&row.service) && shows_rollback(row))
            && !changed.is_empty()
    }

    /// Accounts for the changes of the app since the last look.
    fn observe(&mut self, changes: &Changes, running: Digests, rollouts: &[RolloutRow], now: u64) {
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
            let is_automatic = changes.all_rollbacks().last().is_some_and(|change| change.by_steward);
            self.observe_rollback(is_automatic, &running, rollouts, now);
        }
        self.rollbacks = rollbacks;
        self.running = running;
    }

    /// Refuses the digests that a rollback has replaced, unless the steward has rolled back for a failed pull.
    fn observe_rollback(&mut self, is_automatic: bool, running: &Digests, rollouts: &[RolloutRow], now: u64) {
        let mut pull_errors: BTreeMap<&str, &str> = BTreeMap::new();
        for row in rollouts {
            if let Some(reason) = &row.reason
                && is_automatic
                && is_pull_failure(reason)
            {
                pull_errors.insert(&row.service, reason);
            }
        }
        let is_gone = |(service, digest): &(&String, &String)| running.get(*service) != Some(*digest);
        let is_blamed = |entry: &(&String, &String)| is_gone(entry) && !pull_errors.contains_key(entry.0.as_str());

        let from = self.trial.as_ref().map(|trial| trial.from.clone()).unwrap_or_default();
        for (service, digest) in self.running.clone().iter().filter(is_blamed) {
            let is_excused = is_automatic && self.is_postponed(service, digest) && !self.has_open_trial();
            if from.get(service) != Some(digest) && !is_excused {
                self.refuse(digest, is_automatic);
            }
        }

        let tried = self.trial.as_ref().map(|trial| trial.to.clone()).unwrap_or_default();
        let pull_error = tried.iter().filter(is_gone).find_map(|(service, _)| pull_errors.get(service.as_str()));
        if tried.iter().any(|entry| is_blamed(&entry)) {
            self.fail(is_automatic.then_some("too many tasks failed"), is_blamed);
        } else if let Some(reason) = pull_error {
            self.postpone(reason, now);
        }
    }

    fn has_open_trial(&self) -> bool {
        self.trial.as_ref().is_some_and(|trial| !trial.has_failed)
    }
}

/// Adds a digest to a list of the latest ones.
fn remember(digests: &mut Vec<String>, digest: &String) {
    if !digests.contains(digest) {
        digests.push(digest.clone());
        digests.drain(..digests.len().saturating_sub(REFUSED_MAX));
    }
}

fn describe(digests: &Digests) -> String {
    Vec::from_iter(digests.iter().map(|(service, digest)| format!("{} of {service}", short(digest)))).join(", ")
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
    /// Since when the cause of a steward's rollback has been missing.
    awaits_cause_ms: Option<u64>,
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
            let changes = Changes::of(view, app);
            let rollouts = view.rollouts(app).unwrap_or_default();

            // The cause decides whether the digest is refused. It is in another record than the rollback.
            if state.lacks_rollback_cause(&changes, &running, &rollouts)
                && now_ms < *self.awaits_cause_ms.get_or_insert(now_ms) + CAUSE_MS
            {
                return ImageAction::Wait(LOOK_MS);
            }
            self.awaits_cause_ms = None;

            state.observe(&changes, running, &rollouts, view.cluster_time());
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

        // A postponement ends when the tags move on, or when a user has deployed its digests.
        let tags = digests(&found);
        let is_awaited = tags
            .iter()
            .any(|(service, digest)| state.is_postponed(service, digest) && state.running.get(service) != Some(digest));
        if state.postponed.is_some() && !is_awaited && errors.is_empty() && state.trial.is_none() {
            state.postponed = None;
            state.failure = None;
        }
        state.report_failed_tags(&tags);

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
        let is_early = state.postponed.as_ref().is_some_and(|postponed| !postponed.is_due(view.cluster_time()))
            && digests(&found).iter().all(|(service, digest)| state.is_postponed(service, digest));
        if is_held || is_early || state.trial.is_some() || is_rolling {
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
            Verdict::Good => (state.trial, state.failure, state.postponed) = (None, None, None),
            Verdict::Bad { reason, .. } if is_pull_failure(&reason) => state.postpone(&reason, view.cluster_time()),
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
        let is_registry_failing = state.lookup_error.is_some() || state.postponed.is_some();
        let cure = if is_registry_failing { "check the registry and its login" } else { "push a working image" };

        let text = format!("{app} cannot follow its images: {}", state.lookup_error.or(state.failure)?);
        let mut finding = Finding::new(Finding::ROLLOUT_FAILED, Some(&namespace), &app, text).in_app(&app);
        finding.stage = state.refused.last().map_or(0, |digest| crate::notify::digest(&[digest]));
        Some(finding.cured_by(format!("{cure}; `{} history {app}` shows what runs", cli_for(&namespace))))
    };
    view.apps_following_images().into_iter().flatten().filter_map(finding).collect()
}
