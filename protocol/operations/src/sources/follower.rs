//! The state machine that keeps one app equal to its branch.
//!
//! A follower deploys only what the repository has just returned, and only if no other worker has reported in the
//! meantime. It reports its intent before it changes the app, so that a successor knows the last good revision. Workers
//! on both sides of a partition may change the app. The remaining one then finds changes that its status does not
//! account for, and deploys the branch again.

use rialto_primitives::Backoff;
use rialto_protocol::api::ChangeState;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::change::ChangeKind;
use rialto_protocol::model::images::is_pull_failure;
use rialto_protocol::view::{ResultWatch, View};

use super::changes::{Changes, author, is_manual};
use super::status::{Edition, Good, Head, Phase, Release, Retry, Stage, current, edition, line};
use super::{Action, Applied, Commit, Outcome, Previous, Refusal, Source, SourceSpec, Status, worker_key};
use crate::verdict::watch::{Deploy, Verdict, Watch, fingerprints, services_without};

/// The shortest time between the polls that webhooks cause, in ms.
const POLL_GAP_MS: u64 = 1_000;
/// The delay after the first failed poll, in ms. It doubles up to the source's interval.
const RETRY_MS: u64 = 10_000;
/// The number of consecutive failed polls that is reported.
const FAILURES_REPORTED: u32 = 3;
/// How often a commit is tried if the cluster refuses it, or cannot pull its images.
const TRIES_MAX: u32 = 10;
/// The waits before a commit whose image could not be pulled is deployed again.
const PULL_RETRIES: Backoff = Backoff::from_ms(10_000, 3_600_000);
/// How long the cause of a steward's rollback may take to arrive after its change, in ms.
const CAUSE_MS: u64 = 10_000;
/// How long a missing image is no failure, in ms.
const IMAGE_WAIT_MS: u64 = 1_800_000;
/// The longest time until a refused commit is tried again, in ms.
const TRY_GAP_MS: u64 = 60_000;
/// The time between looks at a rollout, in ms. It is longer after [`SLOW_AFTER_MS`], because canaries may wait for days.
const LOOK_MS: u64 = 500;
const SLOW_LOOK_MS: u64 = 5_000;
const SLOW_AFTER_MS: u64 = 60_000;
const TEXT_CHARS_MAX: usize = 600;
const REFUSAL_CHARS_MAX: usize = 2_000;
const WARNINGS_MAX: usize = 10;

/// The worker's state for one source.
#[derive(Debug)]
pub struct Follower {
    me: PeerId,
    namespace: String,
    name: String,
    /// The status on which the last action relies. `None` before the first step.
    expected: Option<Status>,
    edition: Edition,
    /// The number of the source's changes in the history at the last poll.
    polled_changes: u32,
    /// The number of the services' rollbacks in the history at the last deploy, or else at the first step.
    known_rollbacks: usize,
    /// When the last poll began, and when the next is due, in monotonic ms.
    polled_ms: u64,
    due_ms: u64,
    failed_polls: u32,
    files: Files,
    /// Whether a restore held the app at the last step.
    is_held: bool,
    /// Since when the cause of a steward's rollback has been missing, in monotonic ms.
    awaits_cause_ms: Option<u64>,
    result: Watch,
}

/// What the driver has of the pending commit.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Files {
    None,
    Ready,
    Preparing,
}

/// The inputs of one step.
struct Scene<'a> {
    view: View<'a>,
    app: &'a str,
    spec: SourceSpec,
    changes: Changes,
    now_ms: u64,
}

impl Scene<'_> {
    /// Whether the app has changes of a worker that `status` does not account for.
    fn is_ahead_of(&self, status: &Status) -> bool {
        self.changes.own_count() > status.changes
    }

    /// Accounts for the change that a worker has just made, and returns the app's revision. The change may have been
    /// empty.
    fn account(&self, status: &mut Status) -> String {
        let is_new = self.is_ahead_of(status);
        status.changes += u32::from(is_new);
        let revision = if is_new { self.changes.latest_own() } else { self.changes.latest() };
        revision.map(|revision| revision.row.revision.clone()).unwrap_or_default()
    }

    /// What users have changed since a release was decided is part of what runs.
    fn renew_good(&self, status: &mut Status) {
        let is_decided = |release: &Release| matches!(release.phase, Phase::Done | Phase::Restored | Phase::Overridden);
        if status.release.as_ref().is_none_or(is_decided) {
            let revision = self.changes.latest().map(|revision| revision.row.revision.clone());
            status.good = self.good(status.good.take().and_then(|good| good.commit), revision);
        }
    }

    /// Whether it is time to deploy a release again that was undone for a failed pull. That must not replace what a user
    /// has deployed in the meantime.
    fn is_retry_due(&self, status: &Status) -> bool {
        let Some((retry, release)) = status.retry.zip(status.release.as_ref()) else { return false };

        release.phase == Phase::Restored
            && self.view.cluster_time().abs_diff(retry.since) >= PULL_RETRIES.delay_ms(retry.earlier)
            && !self.changes.after(&release.revision).any(is_manual)
    }

    fn good(&self, commit: Option<Commit>, revision: Option<String>) -> Option<Good> {
        Some(Good { commit, revision: revision?, services: fingerprints(&*self.view.app_spec(self.app)?) })
    }
}

impl Follower {
    /// A follower at the peer `me`. It polls at once.
    pub fn new(me: PeerId, namespace: &str, name: &str) -> Self {
        Self {
            me,
            namespace: namespace.into(),
            name: name.into(),
            expected: None,
            edition: Edition::default(),
            polled_changes: 0,
            known_rollbacks: 0,
            polled_ms: 0,
            due_ms: 0,
            failed_polls: 0,
            files: Files::None,
            is_held: false,
            awaits_cause_ms: None,
            result: Watch::default(),
        }
    }

    /// Asks for a poll, because the branch may have moved.
    pub fn poll_soon(&mut self) {
        self.due_ms = self.due_ms.min(self.polled_ms + POLL_GAP_MS);
    }

    /// Whether the background work for a commit is still needed.
    pub fn is_preparing(&self) -> bool {
        self.files == Files::Preparing
    }

    /// The latest commit, unless something other than the pattern of tags in `spec` has selected it.
    #[doc(hidden)]
    pub fn selected_by(&self, spec: &SourceSpec) -> Option<String> {
        let head = self.expected.as_ref()?.head.as_ref()?;
        let is_same = head.pattern.is_none() || head.pattern.as_deref() == spec.tag_pattern();
        is_same.then(|| head.commit.id.clone())
    }

    /// The input of [`Action::Deploy`].
    pub fn previous(&self) -> Previous {
        let release = self.expected.as_ref().and_then(|status| status.release.as_ref());
        let file = self.expected.as_ref().and_then(|status| status.file.clone());
        let variables = self.expected.as_ref().map(|status| status.variables.clone()).unwrap_or_default();
        Previous {
            variables,
            fingerprint: release.and_then(|release| release.fingerprint),
            file,
            is_first: release.is_none(),
        }
    }

    /// Takes the outcome of the last action, if it has one, and returns the next action. `now_ms` is monotonic.
    pub fn step(&mut self, view: View<'_>, now_ms: u64, mut outcome: Option<Outcome>) -> Action {
        let (namespace, name) = (self.namespace.clone(), self.name.clone());
        let source = view.setting::<Source>(&namespace, &name);
        let Some(source) = source.filter(|_| view.is_worker_for(&worker_key(&namespace))) else { return Action::Stop };
        let (reporter, before) = current(view, &namespace, &name);
        // The status must outlast the removal of the previous worker's machine.
        let takes_over = self.expected.is_none() && reporter.is_some_and(|reporter| reporter != self.me);
        if self.expected.as_ref() != Some(&before) {
            (outcome, self.files, self.result) = (None, Files::None, Watch::default());
            self.poll_soon();
        }
        if self.edition != edition(&source) {
            outcome = outcome.filter(|outcome| !matches!(outcome, Outcome::Polled(_) | Outcome::Preparing));
            (self.edition, self.files, self.due_ms, self.failed_polls) = (edition(&source), Files::None, 0, 0);
        }
        let view = view.in_namespace(&namespace);
        let scene = Scene { view, app: &name, spec: source.value.spec, changes: Changes::of(view, &name), now_ms };
        if self.expected.is_none() {
            self.known_rollbacks = scene.changes.rollback_count();
        }

        let hold = view.app_hold(&name);
        if self.is_held && hold.is_none() {
            self.poll_soon();
        }
        self.is_held = hold.is_some();

        let mut status = before.clone();
        match outcome.or_else(|| unreported(&scene, &status)) {
            Some(Outcome::Polled(result)) => self.polled(&scene, &mut status, result),
            Some(Outcome::Preparing) => self.files = Files::Preparing,
            Some(Outcome::Building(app)) => status.build = Some(app),
            Some(Outcome::Prepared) if self.is_preparing() && !scene.is_ahead_of(&status) => {
                self.files = Files::Ready;
                scene.renew_good(&mut status);
            }
            Some(Outcome::Prepared) => {}
            Some(Outcome::Applied(applied)) => self.applied(&scene, &mut status, applied),
            Some(Outcome::Deployed(Ok(warnings))) => {
                self.applied(&scene, &mut status, Applied { warnings, ..Applied::default() });
            }
            Some(Outcome::Deployed(Err(refusal))) => {
                self.refused(&scene, &mut status, hold.clone().map_or(refusal, Refusal::Overload));
            }
            // The rollback is repeated when the app is free.
            Some(Outcome::Restored(Err(_))) if self.is_held => {}
            Some(Outcome::Restored(result)) => restored(&scene, &mut status, result),
            None if self.files == Files::Ready || scene.is_ahead_of(&status) => {}
            None if self.may_be_undone(&scene, &status) => {
                status.head.iter_mut().for_each(|head| head.stage = Stage::Pending);
                status.release.iter_mut().for_each(|release| release.fingerprint = None);
            }
            None => self.watch(&scene, &mut status),
        }

        // A commit is neither built nor deployed while a restore holds the app. It stays pending, as in an overload.
        if let Some(reason) = hold
            && self.files == Files::Ready
        {
            self.files = Files::None;
            self.refused(&scene, &mut status, Refusal::Overload(reason));
        }

        let action = if status != before || takes_over {
            status.turn = status.turn.saturating_add(1);
            Action::Report(Box::new(status.clone()))
        } else {
            self.next(scene, &status)
        };
        self.expected = Some(status);
        action
    }

    fn next(&mut self, scene: Scene<'_>, status: &Status) -> Action {
        if self.files == Files::Ready {
            self.files = Files::None;
            // A commit that changes nothing would not repair what a rollback has undone.
            if status.release.as_ref().is_none_or(|release| release.fingerprint.is_none())
                || !self.may_be_undone(&scene, status)
            {
                self.known_rollbacks = scene.changes.rollback_count();
            }
            return Action::Deploy { author: author(status.head.as_ref().map(|head| &head.commit)) };
        }
        let (is_ahead, phase) = (scene.is_ahead_of(status), status.release.as_ref().map(|release| release.phase));
        if let Some(good) = &status.good
            && phase == Some(Phase::Restoring)
            && !is_ahead
            && !self.is_held
        {
            return Action::Restore { author: author(good.commit.as_ref()), revision: good.revision.clone() };
        }
        if is_ahead && scene.changes.own_count() != self.polled_changes {
            self.files = Files::None;
            self.poll_soon();
        }
        let due_ms =
            if self.is_preparing() || scene.spec.paused { scene.now_ms + scene.spec.interval_ms } else { self.due_ms };
        if scene.now_ms < due_ms {
            let rolling = status.release.as_ref().filter(|release| release.phase == Phase::Rolling);
            let idle_ms = if self.is_held { SLOW_LOOK_MS } else { u64::MAX };
            let look_ms = rolling.map_or(idle_ms, |release| {
                if scene.view.cluster_time() < release.since + SLOW_AFTER_MS { LOOK_MS } else { SLOW_LOOK_MS }
            });
            return Action::Wait(look_ms.min(due_ms - scene.now_ms));
        }
        (self.polled_ms, self.polled_changes) = (scene.now_ms, scene.changes.own_count());
        let is_retry_due = scene.is_retry_due(status);
        let settled = status.head.as_ref().filter(|head| {
            head.edition == self.edition
                && match head.stage {
                    Stage::Pending => false,
                    Stage::Refused => head.tries_left == 0,
                    Stage::Stored => !is_retry_due && (!is_ahead || phase == Some(Phase::Restored)),
                }
        });
        Action::Poll { spec: Box::new(scene.spec), known: settled.map(|head| head.commit.id.clone()) }
    }

    fn polled(&mut self, scene: &Scene<'_>, status: &mut Status, result: Result<Option<Commit>, String>) {
        let is_first = std::mem::replace(&mut status.edition, self.edition) != self.edition;
        if is_first || scene.is_ahead_of(status) {
            status.release.iter_mut().for_each(|release| release.fingerprint = None);
        }
        let found = match result {
            Ok(found) => found,
            Err(error) => {
                self.due_ms =
                    scene.now_ms + Backoff::from_ms(RETRY_MS, scene.spec.interval_ms).delay_ms(self.failed_polls);
                self.failed_polls = self.failed_polls.saturating_add(1);
                let error = line(&format!("cannot fetch {}: {error}", scene.spec.repo), TEXT_CHARS_MAX);
                // Git's messages contain durations, and each new report wakes every peer.
                let gist = |text: &str| text.replace(|c: char| c.is_ascii_digit(), "");
                let is_new = status.fetch_error.as_deref().is_none_or(|held| gist(held) != gist(&error));
                if is_first || (is_new && self.failed_polls >= FAILURES_REPORTED) {
                    status.fetch_error = Some(error);
                }
                return;
            }
        };
        (self.failed_polls, self.due_ms, status.fetch_error) = (0, scene.now_ms + scene.spec.interval_ms, None);
        let is_ahead = scene.is_ahead_of(status);
        let Some(commit) = found else {
            // Another worker has changed the app, but the branch is still at the commit that has failed.
            let restored = status.release.as_mut().filter(|release| is_ahead && release.phase == Phase::Restored);
            if let Some(release) = restored {
                (release.phase, status.changes) = (Phase::Restoring, scene.changes.own_count());
            } else if status.head.as_ref().is_some_and(|head| head.stage == Stage::Refused) {
                status.changes = scene.changes.own_count();
            }
            return;
        };
        if scene.is_retry_due(status) {
            status.release.iter_mut().for_each(|release| release.fingerprint = None);
        }

        let is_pending = status.head.as_ref().is_some_and(|head| head.stage == Stage::Pending);
        if !(is_ahead && (is_pending || status.release.is_some())) {
            scene.renew_good(status);
        }
        let same = status.head.as_ref().filter(|head| head.commit.id == commit.id && head.edition == self.edition);
        let tries_left = same.map_or(TRIES_MAX, |head| head.tries_left);
        let waiting = same.and_then(|head| head.waiting.clone());
        let pattern = Some(scene.spec.tag_pattern().unwrap_or_default().to_owned());
        status.head = Some(Head { commit, edition: self.edition, stage: Stage::Pending, tries_left, waiting, pattern });
        (status.changes, self.files) = (scene.changes.own_count(), Files::Ready);
    }

    fn applied(&mut self, scene: &Scene<'_>, status: &mut Status, applied: Applied) {
        let Some(head) = &mut status.head else { return };
        self.files = Files::None;
        head.stage = Stage::Stored;
        let commit = head.commit.clone();
        let lines = |all: &[String]| all.iter().take(WARNINGS_MAX).map(|text| line(text, TEXT_CHARS_MAX)).collect();
        let warnings = lines(&applied.warnings);
        let fingerprint = applied.fingerprint;
        status.variables = scene.spec.variables.keys().chain(scene.spec.secret_variables.keys()).cloned().collect();
        status.file = applied.file.or(status.file.take());
        if let Some(release) =
            status.release.as_mut().filter(|one| fingerprint.is_some() && one.fingerprint == fingerprint)
        {
            release.warnings = warnings;
            return unchanged(status, commit);
        }
        if let Some(up) = status.release.take().filter(|release| release.phase == Phase::Rolling).and_then(|one| one.up)
        {
            status.good = Some(up);
        }
        if status.failed_commit.as_ref() != Some(&commit.id) {
            status.retry = None;
        }
        let revision = scene.account(status);
        let since = scene.view.cluster_time();
        let notes = lines(&applied.notes);
        status.release =
            Some(Release { commit, since, revision, phase: Phase::Rolling, warnings, notes, fingerprint, up: None });
        self.result = Watch::default();
        self.awaits_cause_ms = None;
    }

    fn refused(&mut self, scene: &Scene<'_>, status: &mut Status, refusal: Refusal) {
        let Some(head) = &mut status.head else { return };
        let (reason, tries_left) = match &refusal {
            Refusal::Files(reason) => (reason, 0),
            Refusal::Cluster(reason) | Refusal::MissingImage(reason) => (reason, head.tries_left.saturating_sub(1)),
            // The commit stays pending and keeps its tries, however long the overload lasts.
            Refusal::Overload(reason) => {
                let since = head.waiting.as_ref().map_or(scene.view.cluster_time(), |(since, _)| *since);
                head.waiting = Some((since, line(reason, TEXT_CHARS_MAX)));
                self.due_ms = self.due_ms.min(scene.now_ms + TRY_GAP_MS);
                return;
            }
        };
        if tries_left > 0 {
            self.due_ms = self.due_ms.min(scene.now_ms + TRY_GAP_MS);
        }
        if matches!(refusal, Refusal::MissingImage(_)) {
            let now = scene.view.cluster_time();
            let (since, _) = head.waiting.get_or_insert_with(|| (now, line(reason, TEXT_CHARS_MAX)));
            if now.abs_diff(*since) < IMAGE_WAIT_MS {
                return;
            }
        }
        (head.stage, head.tries_left) = (Stage::Refused, tries_left);
        status.failed_commit = Some(head.commit.id.clone());
        status.failure =
            Some(line(&format!("cannot deploy commit {}: {reason}", head.commit.short()), REFUSAL_CHARS_MAX));
    }

    /// Whether a steward that had not seen the latest release may have rolled a service back. Such a change can win the
    /// merge wherever the history lists it, so the commit must be deployed again.
    fn may_be_undone(&self, scene: &Scene<'_>, status: &Status) -> bool {
        let Some((head, release)) = status.head.as_ref().zip(status.release.as_ref()) else { return false };
        let later = || scene.changes.after(&release.revision);
        if scene.changes.rollback_count() <= self.known_rollbacks
            || head.stage == Stage::Refused
            || later().any(is_manual)
        {
            return false;
        }
        match release.phase {
            // A rollback that follows the release is the verdict on its rollout.
            Phase::Rolling => later().all(|change| change.kind != ChangeKind::ServiceRollback),
            Phase::Done => true,
            Phase::Overridden | Phase::Restoring | Phase::Restored | Phase::Stuck => false,
        }
    }

    /// Follows the rollout of the latest release. One that is stuck may still recover.
    fn watch(&mut self, scene: &Scene<'_>, status: &mut Status) {
        let open = status.release.as_mut().filter(|release| matches!(release.phase, Phase::Rolling | Phase::Stuck));
        // The report may have arrived before the change.
        let Some(release) = open.filter(|release| scene.changes.has(&release.revision)) else { return };
        let later: Vec<_> = scene.changes.after(&release.revision).collect();
        if later.iter().any(|change| is_manual(change) && change.kind != ChangeKind::Scale) {
            release.phase = Phase::Overridden;
            return;
        }
        let verdict = match later.iter().find(|change| change.kind == ChangeKind::ServiceRollback) {
            Some(change) => {
                // The release's result has the cause, which decides whether the commit is tried again.
                let result = scene.view.watch_change_of(scene.app, &release.revision, &mut ResultWatch::default());
                if result.as_ref().is_some_and(|result| result.state == ChangeState::Open)
                    && scene.now_ms < *self.awaits_cause_ms.get_or_insert(scene.now_ms) + CAUSE_MS
                {
                    return;
                }

                let pull_error = result.and_then(|result| result.reason).filter(|reason| is_pull_failure(reason));
                let reason = pull_error
                    .unwrap_or_else(|| format!("too many tasks failed, so the steward had to {}", change.row.summary));
                Verdict::Bad { reason, service: None }
            }
            None => {
                let proven = status.good.as_ref().map_or(&[][..], |good| &good.services);
                let Some(spec) = scene.view.app_spec(scene.app) else { return };

                // A commit that changed nothing has no change of its own, and a stuck release has outlived its result.
                let own = scene.changes.latest_own().filter(|own| own.kind == ChangeKind::Deploy);
                let own = own.map(|own| own.row.revision.as_str()).filter(|id| *id == release.revision);
                let change = own.filter(|_| release.phase == Phase::Rolling);

                // A revision does not include the number of replicas.
                let revised = services_without(&spec, proven);
                let is_scaled = |name: &str| own.is_some_and(|id| scene.view.is_scaled_by(scene.app, name, id));
                let changed = spec.services.keys().filter(|name| revised.contains(*name) || is_scaled(name.as_str()));
                let services = changed.cloned().collect();
                let deploy = Deploy { app: scene.app, change, services, since: release.since };
                self.result.look(scene.view, deploy, scene.now_ms)
            }
        };
        match verdict {
            Verdict::Good | Verdict::Up => {
                release.up = scene.good(Some(release.commit.clone()), Some(release.revision.clone()));
                if matches!(verdict, Verdict::Good) || release.phase == Phase::Stuck {
                    release.phase = Phase::Done;
                    status.good = release.up.take();
                }
                if status.head.as_ref().is_some_and(|head| head.stage == Stage::Stored) {
                    (status.failure, status.failed_commit) = (None, None);
                }
                status.retry = None;
            }
            Verdict::Bad { reason, .. } if release.phase == Phase::Rolling => {
                release.phase = if status.good.is_some() { Phase::Restoring } else { Phase::Stuck };

                // The tasks of a stuck release pull again by themselves.
                let earlier = status.retry.map_or(0, |retry| retry.earlier.saturating_add(1));
                let is_retried = is_pull_failure(&reason) && status.good.is_some() && earlier < TRIES_MAX - 1;
                status.retry = is_retried.then_some(Retry { earlier, since: scene.view.cluster_time() });

                let outlook = if is_retried { " and will be tried again" } else { "" };
                let failure = format!("commit {} did not roll out{outlook}: {reason}", release.commit.short());
                status.failed_commit = Some(release.commit.id.clone());
                status.failure = Some(line(&failure, REFUSAL_CHARS_MAX));
            }
            Verdict::Bad { .. } | Verdict::Open => {}
        }
    }
}

/// Gives a commit that changes nothing the result of the latest release.
fn unchanged(status: &mut Status, commit: Commit) {
    let Some(release) = &mut status.release else { return };
    if matches!(release.phase, Phase::Restoring | Phase::Restored | Phase::Stuck) {
        if status.failed_commit.as_ref() != Some(&release.commit.id) {
            let failed = release.commit.short();
            status.failure =
                Some(format!("commit {} has the same app as {failed}, which did not roll out", commit.short()));
            status.failed_commit = Some(release.commit.id.clone());
        }
        return;
    }
    for good in
        status.good.iter_mut().chain(&mut release.up).filter(|good| good.commit.as_ref() == Some(&release.commit))
    {
        good.commit = Some(commit.clone());
    }
    release.commit = commit;
    if release.phase != Phase::Rolling {
        (status.failure, status.failed_commit) = (None, None);
    }
}

/// The outcome of a change that a worker has made but could not report.
fn unreported(scene: &Scene<'_>, status: &Status) -> Option<Outcome> {
    let change = scene.changes.latest_own().filter(|_| scene.changes.own_count() == status.changes + 1)?;
    let pending = status.head.as_ref().filter(|head| head.stage == Stage::Pending);
    let is_restoring = status.release.as_ref().is_some_and(|release| release.phase == Phase::Restoring);
    match change.kind {
        // A deploy that only delivers changed secrets counts as a restart.
        ChangeKind::Deploy | ChangeKind::Restart if change.row.author == author(Some(&pending?.commit)) => {
            Some(Outcome::Deployed(Ok(Vec::new())))
        }
        ChangeKind::Rollback if is_restoring => Some(Outcome::Restored(Ok(()))),
        _ => None,
    }
}

fn restored(scene: &Scene<'_>, status: &mut Status, result: Result<(), String>) {
    let Some(mut release) = status.release.take() else { return };
    match result {
        Ok(()) => (release.phase, release.revision) = (Phase::Restored, scene.account(status)),
        Err(error) => {
            release.phase = Phase::Stuck;
            let note = line(&format!("; cannot restore the last good revision: {error}"), TEXT_CHARS_MAX);
            status.failure = status.failure.take().map(|failure| failure + &note);
        }
    }
    status.release = Some(release);
}
