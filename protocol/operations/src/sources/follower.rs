//! The state machine that keeps one app equal to its branch.
//!
//! A follower deploys only what the repository has just returned, and only if no other worker has reported in the
//! meantime. It reports its intent before it changes the app, so that a successor knows the last good revision. Workers
//! on both sides of a partition may change the app. The remaining one then finds changes that its status does not
//! account for, and deploys the branch again.

use rialto_primitives::Backoff;
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::change::ChangeKind;
use rialto_protocol::view::View;

use super::changes::{Changes, author, is_manual};
use super::status::{Edition, Good, Head, Phase, Release, Stage, current, edition, line};
use super::verdict::{Judge, Verdict, fingerprints};
use super::{Commit, Source, SourceSpec, Status, worker_key};

/// The shortest time between the polls that webhooks cause, in ms.
const POLL_GAP_MS: u64 = 1_000;
/// The delay after the first failed poll, in ms. It doubles up to the source's interval.
const RETRY_MS: u64 = 10_000;
/// The number of consecutive failed polls that is reported.
const FAILURES_REPORTED: u32 = 3;
/// How often a commit is tried if the cluster refuses it. Its image may still be on its way to the registry.
const TRIES_MAX: u32 = 10;
/// The time between looks at a rollout, in ms. It is longer after [`SLOW_AFTER_MS`], because canaries may wait for days.
const LOOK_MS: u64 = 500;
const SLOW_LOOK_MS: u64 = 5_000;
const SLOW_AFTER_MS: u64 = 60_000;
const TEXT_CHARS_MAX: usize = 600;
const WARNINGS_MAX: usize = 10;

/// What the driver does before it calls [`Follower::step`] again.
#[derive(Debug)]
#[non_exhaustive]
pub enum Action {
    /// Fetch the branch, unless it is at the commit `known`. The result is [`Outcome::Polled`].
    Poll { spec: Box<SourceSpec>, known: Option<String> },
    /// Deploy the commit that was fetched last. The result is [`Outcome::Deployed`].
    Deploy { author: String },
    /// Roll the app back. The result is [`Outcome::Restored`].
    Restore { author: String, revision: String },
    /// Replace this peer's report.
    Report(Box<Status>),
    /// Wait for this many ms, or until the source's duty changes.
    Wait(u64),
    /// The source is gone or has another worker.
    Stop,
}

/// The result of an [`Action`].
#[derive(Debug)]
#[non_exhaustive]
pub enum Outcome {
    /// The fetched commit, or `None` if the branch is at the known one.
    Polled(Result<Option<Commit>, String>),
    /// The warnings of an accepted deploy.
    Deployed(Result<Vec<String>, Refusal>),
    Restored(Result<(), String>),
}

/// The reason why a commit has not changed the app.
#[derive(Debug)]
#[non_exhaustive]
pub enum Refusal {
    /// The commit's files are invalid.
    Files(String),
    /// The cluster does not accept them now.
    Cluster(String),
}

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
    /// Whether the driver holds the files of the pending commit.
    has_files: bool,
    judge: Judge,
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
            has_files: false,
            judge: Judge::default(),
        }
    }

    /// Asks for a poll, because the branch may have moved.
    pub fn poll_soon(&mut self) {
        self.due_ms = self.due_ms.min(self.polled_ms + POLL_GAP_MS);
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
            (outcome, self.has_files, self.judge) = (None, false, Judge::default());
            self.poll_soon();
        }
        if self.edition != edition(&source) {
            outcome = outcome.filter(|outcome| !matches!(outcome, Outcome::Polled(_)));
            (self.edition, self.has_files, self.due_ms, self.failed_polls) = (edition(&source), false, 0, 0);
        }
        let view = view.in_namespace(&namespace);
        let scene = Scene { view, app: &name, spec: source.value.spec, changes: Changes::of(view, &name), now_ms };
        if self.expected.is_none() {
            self.known_rollbacks = scene.changes.rollback_count();
        }
        let mut status = before.clone();
        match outcome.or_else(|| unreported(&scene, &status)) {
            Some(Outcome::Polled(result)) => self.polled(&scene, &mut status, result),
            Some(Outcome::Deployed(result)) => self.deployed(&scene, &mut status, result),
            Some(Outcome::Restored(result)) => restored(&scene, &mut status, result),
            None if self.has_files || scene.is_ahead_of(&status) => {}
            None if self.may_be_undone(&scene, &status) => {
                status.head.iter_mut().for_each(|head| head.stage = Stage::Pending);
            }
            None => self.watch(&scene, &mut status),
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
        if std::mem::take(&mut self.has_files) {
            self.known_rollbacks = scene.changes.rollback_count();
            return Action::Deploy { author: author(status.head.as_ref().map(|head| &head.commit)) };
        }
        let (is_ahead, phase) = (scene.is_ahead_of(status), status.release.as_ref().map(|release| release.phase));
        if let Some(good) = status.good.as_ref().filter(|_| phase == Some(Phase::Restoring) && !is_ahead) {
            return Action::Restore { author: author(good.commit.as_ref()), revision: good.revision.clone() };
        }
        if is_ahead && scene.changes.own_count() != self.polled_changes {
            self.poll_soon();
        }
        if scene.now_ms < self.due_ms {
            let rolling = status.release.as_ref().filter(|release| release.phase == Phase::Rolling);
            let look_ms = rolling.map_or(u64::MAX, |release| {
                if scene.view.cluster_time() < release.since + SLOW_AFTER_MS { LOOK_MS } else { SLOW_LOOK_MS }
            });
            return Action::Wait(look_ms.min(self.due_ms - scene.now_ms));
        }
        (self.polled_ms, self.polled_changes) = (scene.now_ms, scene.changes.own_count());
        let settled = status.head.as_ref().filter(|head| {
            head.edition == self.edition
                && match head.stage {
                    Stage::Pending => false,
                    Stage::Refused => head.tries_left == 0,
                    Stage::Stored => !is_ahead || phase == Some(Phase::Restored),
                }
        });
        Action::Poll { spec: Box::new(scene.spec), known: settled.map(|head| head.commit.id.clone()) }
    }

    fn polled(&mut self, scene: &Scene<'_>, status: &mut Status, result: Result<Option<Commit>, String>) {
        let is_first = std::mem::replace(&mut status.edition, self.edition) != self.edition;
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
        let is_pending = status.head.as_ref().is_some_and(|head| head.stage == Stage::Pending);
        let is_proven = status.release.as_ref().is_none_or(|release| {
            !is_ahead && matches!(release.phase, Phase::Done | Phase::Restored | Phase::Overridden)
        });
        if is_proven && !(is_pending && is_ahead) {
            // What users have changed since is part of what runs.
            let revision = scene.changes.latest().map(|revision| revision.row.revision.clone());
            status.good = scene.good(status.good.take().and_then(|good| good.commit), revision);
        }
        let same = status.head.as_ref().filter(|head| head.commit.id == commit.id && head.edition == self.edition);
        let tries_left = same.map_or(TRIES_MAX, |head| head.tries_left);
        status.head = Some(Head { commit, edition: self.edition, stage: Stage::Pending, tries_left });
        (status.changes, self.has_files) = (scene.changes.own_count(), true);
    }

    fn deployed(&mut self, scene: &Scene<'_>, status: &mut Status, result: Result<Vec<String>, Refusal>) {
        let Some(head) = &mut status.head else { return };
        let (reason, tries_left) = match result {
            Ok(warnings) => {
                head.stage = Stage::Stored;
                let (commit, since) = (head.commit.clone(), scene.view.cluster_time());
                let warnings = warnings.iter().take(WARNINGS_MAX).map(|text| line(text, TEXT_CHARS_MAX)).collect();
                let revision = scene.account(status);
                status.release = Some(Release { commit, since, revision, phase: Phase::Rolling, warnings });
                self.judge = Judge::default();
                return;
            }
            Err(Refusal::Files(reason)) => (reason, 0),
            Err(Refusal::Cluster(reason)) => (reason, head.tries_left.saturating_sub(1)),
        };
        (head.stage, head.tries_left) = (Stage::Refused, tries_left);
        status.failed_commit = Some(head.commit.id.clone());
        status.failure = Some(line(&format!("cannot deploy commit {}: {reason}", head.commit.short()), TEXT_CHARS_MAX));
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
                Verdict::Bad(format!("too many tasks failed, so the steward had to {}", change.row.summary))
            }
            None => {
                let proven = status.good.as_ref().map_or(&[][..], |good| &good.services);
                self.judge.look(scene.view, scene.app, proven, release.since, scene.now_ms)
            }
        };
        match verdict {
            Verdict::Good => {
                release.phase = Phase::Done;
                status.good = scene.good(Some(release.commit.clone()), Some(release.revision.clone()));
                if status.head.as_ref().is_some_and(|head| head.stage == Stage::Stored) {
                    (status.failure, status.failed_commit) = (None, None);
                }
            }
            Verdict::Bad(reason) if release.phase == Phase::Rolling => {
                release.phase = if status.good.is_some() { Phase::Restoring } else { Phase::Stuck };
                let failure = format!("commit {} did not roll out: {reason}", release.commit.short());
                status.failed_commit = Some(release.commit.id.clone());
                status.failure = Some(line(&failure, TEXT_CHARS_MAX));
            }
            Verdict::Bad(_) | Verdict::Open => {}
        }
    }
}

/// The outcome of a change that a worker has made but could not report.
fn unreported(scene: &Scene<'_>, status: &Status) -> Option<Outcome> {
    let change = scene.changes.latest_own().filter(|_| scene.changes.own_count() == status.changes + 1)?;
    let pending = status.head.as_ref().filter(|head| head.stage == Stage::Pending);
    let is_restoring = status.release.as_ref().is_some_and(|release| release.phase == Phase::Restoring);
    match change.kind {
        ChangeKind::Deploy if change.row.author == author(Some(&pending?.commit)) => {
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
