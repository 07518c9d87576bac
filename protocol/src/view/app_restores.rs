//! Decides the next step of each app's restore, and which peer takes it.
//!
//! A volume's own machine replaces it and gives it back, so no step can outlive the peer that knows its outcome. The
//! *runner* takes the other steps. It is the peer that was asked, or another one while that is down.

use std::sync::Arc;

use super::{ResultWatch, View};
use crate::api::{ChangeResult, ChangeState};
use crate::base::ids::{ChangeId, PeerId};
use crate::base::time::rfc3339;
use crate::brain::Duty;
use crate::model::namespace::qualify;
use crate::model::restore::{Release, Restore, RestoreEnd, VolumeRestore};
use crate::wire::PROTOCOL_V6;

/// How long a restore may make no progress before it counts as stalled, in ms.
const STALL_MS: u64 = 10 * 60_000;

/// What a restore needs next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RestoreStep {
    /// Deploy the removed app without replicas, so that its volumes can be placed.
    Define,
    Stop,
    /// Record that the app's tasks have ended.
    ConfirmStop,
    Replace(String),
    /// Record that this volume will not be replaced.
    Abort(String),
    /// Give this volume its earlier data.
    Return(String),
    /// Start the restored app.
    Start,
    /// Start what ran before the restore, or remove the app if it did not exist.
    Resume,
    /// Record the result of the change that has started the app.
    Judge(ChangeId),
}

/// A step that this peer must take.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreDuty {
    pub namespace: String,
    pub app: String,
    pub restore: Arc<Restore>,
    pub step: RestoreStep,
}

/// What an unfinished restore waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreWait {
    /// It completes the words "the restore of APP".
    pub text: String,
    /// Whether it may never end without a user.
    pub is_stalled: bool,
}

impl View<'_> {
    /// The last restore of an app of this namespace, which may have ended.
    pub fn restore_of(&self, app: &str) -> Option<Arc<Restore>> {
        self.brain.index().restore_of(self.namespace, app).cloned()
    }

    /// The app whose restore has this volume of this namespace. Nothing else may read or change the volume.
    pub fn app_restoring(&self, volume: &str) -> Option<String> {
        self.brain.index().restore_with_volume(&qualify(self.namespace, volume)).map(|(_, app, _)| app.into())
    }

    /// This peer's steps in all namespaces, at most one for each app. `None` if no restore is unfinished.
    pub fn restore_duties(&self) -> Option<Vec<RestoreDuty>> {
        let mut restores = self.brain.index().unfinished_restores().peekable();
        restores.peek()?;

        let duty = |(namespace, app, restore): (&str, &str, &Arc<Restore>)| {
            let view = self.in_namespace(namespace);
            let mut steps = view.restore_steps(app, restore).into_iter();
            let step = steps.find(|step| self.brain.env.acts_as(view.performer(app, restore, step), self.now.ms))?;
            Some(RestoreDuty { namespace: namespace.into(), app: app.into(), restore: restore.clone(), step })
        };
        Some(restores.filter_map(duty).collect())
    }

    /// The steps that may be taken now.
    fn restore_steps(&self, app: &str, restore: &Restore) -> Vec<RestoreStep> {
        match &restore.release {
            Some(Release::Started(Some(change))) => return vec![RestoreStep::Judge(*change)],
            Some(_) => return Vec::new(),
            None if restore.is_complete() => return vec![RestoreStep::Start],
            None if restore.is_undone() => return vec![RestoreStep::Resume],
            None => {}
        }

        // A peer that did not know of the restore may have started the app again.
        let spec = self.app_spec(app);
        let has_replicas = spec.as_ref().is_some_and(|spec| spec.services.values().any(|service| service.replicas > 0));
        let is_untouched = !restore.volumes.iter().any(VolumeRestore::is_touched);
        let needs_stop = has_replicas && !(is_untouched && restore.withdrawal.is_some());
        let mut steps = Vec::from_iter(needs_stop.then_some(RestoreStep::Stop));

        let next = restore.next_volume().map(|volume| volume.name.clone());
        if restore.is_aborted {
            let touched = restore.volumes.iter().rev().filter(|volume| volume.is_touched());
            steps.extend(touched.map(|volume| RestoreStep::Return(volume.name.clone())));
        } else if restore.withdrawal.is_some() {
            steps.extend(next.map(RestoreStep::Abort));
        } else if restore.is_stopped {
            steps.extend(next.map(RestoreStep::Replace));
        } else if spec.is_none() && restore.source.is_app_backup {
            steps.push(RestoreStep::Define);
        } else if !has_replicas && self.task_before_restore(app).is_none() {
            steps.push(RestoreStep::ConfirmStop);
        }
        steps
    }

    /// A task of an app that has not ended on a machine that is up.
    fn task_before_restore(&self, app: &str) -> Option<String> {
        let mut live = self.claims_of(Some(app)).filter(|entry| !entry.claim.state.has_ended());
        let entry = live.find(|entry| entry.claim.task.app.name == app && self.is_up_now(&entry.owner))?;
        Some(entry.claim.task.to_string())
    }

    /// The peer that takes a step. `None` while the machine of its volume is down.
    fn performer(&self, app: &str, restore: &Restore, step: &RestoreStep) -> Option<PeerId> {
        let (RestoreStep::Replace(name) | RestoreStep::Abort(name) | RestoreStep::Return(name)) = step else {
            return self.restore_runner(app, restore);
        };

        // The machine of a new volume is known only afterwards, and must not then begin the volume again.
        let is_created = restore.volume(name)?.may_create;
        match self.volume(name, None) {
            Ok(at) if !is_created && !at.reachable => None,
            Ok(at) if !is_created && self.brain.env.is_eligible_for(Duty::Restore, &at.owner) => Some(at.owner),
            _ => self.restore_runner(app, restore),
        }
    }

    fn restore_runner(&self, app: &str, restore: &Restore) -> Option<PeerId> {
        let asked = Some(restore.asked_on).filter(|peer| self.brain.env.is_eligible_for(Duty::Restore, peer));
        asked.or_else(|| self.worker_among(Duty::Restore, &format!("restore/{}/{app}", self.namespace)))
    }

    /// What an unfinished restore of this namespace does now.
    pub fn restore_wait(&self, app: &str, restore: &Restore) -> RestoreWait {
        let steps = self.restore_steps(app, restore);
        let stalled = |text: String| RestoreWait { text, is_stalled: true };

        for step in steps.iter().filter(|step| self.performer(app, restore, step).is_none()) {
            if let RestoreStep::Replace(name) | RestoreStep::Abort(name) | RestoreStep::Return(name) = step
                && let Ok(at) = self.volume(name, None)
            {
                return stalled(format!("waits for {}, which has volume {name} and is down", at.machine));
            }
        }

        let text = match steps.first() {
            Some(RestoreStep::Define) => "reads its backup".into(),
            Some(RestoreStep::Stop | RestoreStep::ConfirmStop) => "stops the app".into(),
            Some(RestoreStep::Replace(name)) => format!("replaces volume {name}"),
            Some(RestoreStep::Abort(_)) => "is about to go back".into(),
            Some(RestoreStep::Return(name)) => format!("gives volume {name} its earlier data"),
            Some(RestoreStep::Start | RestoreStep::Judge(_)) => "starts the app".into(),
            Some(RestoreStep::Resume) => "goes back to the earlier app".into(),
            None => format!("waits for {} to stop", self.task_before_restore(app).unwrap_or_else(|| app.into())),
        };

        let idle_ms = self.cluster_time().saturating_sub(restore.active_at);
        match &restore.obstacle.1 {
            _ if !restore.holds_app() => RestoreWait { text, is_stalled: false },
            Some(error) => stalled(format!("{text}, which fails: {error}")),
            None if idle_ms > STALL_MS => stalled(format!("{text}, without progress for {} minutes", idle_ms / 60_000)),
            None => RestoreWait { text, is_stalled: false },
        }
    }

    /// Whether the app's document has a change, so that it has a result.
    pub fn is_change_made(&self, app: &str, change: &ChangeId) -> bool {
        let state = self.brain.state();
        state.app_named(self.namespace, app).is_some_and(|app| state.is_made(app, change))
    }

    /// The end of a restore that has started its app with `change`. `None` while that change is open or has not arrived.
    pub fn judge_restore(&self, app: &str, change: &ChangeId, watch: &mut ResultWatch) -> Option<RestoreEnd> {
        let at = self.cluster_time();
        if self.app_spec(app).is_none() {
            let reason = Some(format!("{app} was removed before its tasks were ready"));
            return Some(RestoreEnd { at, state: ChangeState::Cancelled, reason, task: None });
        }

        let ChangeResult { state, reason, task, .. } = self.watch_change_of(app, &change.hex(), watch)?;
        match state {
            ChangeState::Open => None,
            // The data stays restored, whatever has become of the revision.
            ChangeState::RolledBack => Some(RestoreEnd { at, state: ChangeState::Failed, reason, task }),
            _ => Some(RestoreEnd { at, state, reason, task }),
        }
    }

    /// The restores of this namespace whose IDs start or end with `digits`, each with its app.
    pub fn find_restores(&self, digits: &str) -> Vec<(ChangeId, String)> {
        let restores = self.brain.index().last_restores().filter(|(namespace, ..)| *namespace == self.namespace);
        let all = restores.flat_map(|(_, app, restore)| {
            restore.earlier.iter().map(|past| past.id).chain([restore.id]).map(move |id| (id, app))
        });
        let matching = all.filter(|(id, _)| id.hex().starts_with(digits) || id.hex().ends_with(digits));
        matching.map(|(id, app)| (id, app.into())).collect()
    }

    /// The recorded end of a restore of an app, or what it waits for.
    pub fn restore_result(&self, app: &str, id: &ChangeId) -> Option<ChangeResult> {
        let restore = self.brain.index().restore_of(self.namespace, app)?;
        let (author, asked_at, end) = match restore.earlier.iter().find(|past| past.id == *id) {
            Some(past) => (&past.author, past.asked_at, Some(&past.end)),
            None if restore.id == *id => (&restore.author, restore.asked_at, restore.end.as_ref()),
            None => return None,
        };

        // Once the app is started, its change says best what is missing. Its end counts only when it is recorded here.
        let start = match &restore.release {
            Some(Release::Started(Some(change))) if restore.id == *id => self.change_result(&change.hex()),
            _ => None,
        };
        let mut result = start.unwrap_or_default();
        result.id = id.hex();
        result.kind = "restore".into();
        result.app = Some(app.into());
        result.author.clone_from(author);
        result.asked_at = rfc3339(asked_at);
        result.ended_at = end.map(|end| rfc3339(end.at));
        result.recorded = end.is_some();

        match end {
            Some(end) => {
                result.state = end.state;
                result.reason.clone_from(&end.reason);
                result.task.clone_from(&end.task);
            }
            None if result.state == ChangeState::Open && result.reason.is_some() => {}
            None => {
                result.state = ChangeState::Open;
                result.reason = Some(format!("the restore {}", self.restore_wait(app, restore).text));
            }
        }
        Some(result)
    }

    /// Whether a peer reads the records of restores. An older one also replaces a volume whose data it cannot keep.
    pub fn knows_app_restores(&self, peer: &PeerId) -> bool {
        self.brain.state().supports(peer, PROTOCOL_V6)
    }

    /// The machines whose peers do not know that a restore holds its app.
    pub fn machines_ignoring_restores(&self) -> Vec<String> {
        let older = self.brain.members().live().filter(|peer| !self.knows_app_restores(peer));
        older.map(|peer| self.name_of(&peer)).collect()
    }
}
