//! The steps of a restore that change the app. Any peer may repeat them.

use rialto_node_workers::system_task::new_change;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::ServiceAction;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::restore::{AppBefore, Release, RestoreSource, RestoreUpdate};
use rialto_protocol::model::volume::Named;
use rialto_protocol::view::ResultWatch;
use rialto_recovery::revision::{stays_stopped, with_present_storage};
use tokio::time::sleep;

use super::{Attempt, LOOK_INTERVAL, failure, is_refusal};
use crate::Shared;
use crate::app_backups::plan::Plan;
use crate::app_backups::steps;
use crate::apps::admission::Secrets;
use crate::http::error::{Problem, sentence};

/// The longest pause between two looks at the change that has started the app, in multiples of the shortest.
const JUDGE_PAUSES_MAX: u32 = 20;

/// The revision that a restore deploys. It keeps the present protection of the volumes, and what the user has stopped.
pub(super) async fn adapt_revision(
    api: &Shared,
    app: &str,
    saved: &AppSpec,
    (source, before): (&RestoreSource, Option<&AppBefore>),
) -> Result<AppSpec, Problem> {
    let asked = app.to_string();
    let (present, volumes) = api.read(move |view| (view.app_spec(&asked), view.volume_list().volumes)).await?;
    let block_size = |name: &Named| {
        let volume = volumes.iter().find(|volume| volume.row.name == name.of(app))?;
        Some(volume.mirror.as_ref()?.size)
    };

    let mut spec = with_present_storage(saved, present.as_deref(), block_size);
    if before.is_none() {
        return Ok(rialto_recovery::started(&spec));
    }
    for (_, service) in spec.services.iter_mut().filter(|(name, _)| stays_stopped(source, before, name)) {
        service.replicas = 0;
    }
    spec.size_sidecars();
    Ok(spec)
}

/// The secrets that only the backup has, and a warning for each that differs. A secret that is set keeps its value,
/// which may have been rotated on purpose.
pub(super) async fn secrets_of(api: &Shared, app: &str, plan: &Plan) -> Result<(Secrets, Vec<String>), Problem> {
    let mut missing = Secrets::new();
    let mut warnings = Vec::new();
    for secret in plan.secrets(api, app).await? {
        let name = format!("{app}/{}", secret.name);
        match (secret.present, secret.saved) {
            (None, Some(saved)) => missing.push((name, saved)),
            (Some(present), Some(saved)) if present != saved => {
                warnings.push(format!("warning: secret {name} has changed since the backup, and keeps its new value"));
            }
            _ => {}
        }
    }
    Ok((missing, warnings))
}

impl Attempt {
    fn new_change(&self) -> ChangeId {
        self.duty.restore.change_id(new_change())
    }

    /// Reads the revision again, because a record can hold neither a large spec nor a secret.
    async fn revision(&self) -> Result<(AppSpec, Secrets), Problem> {
        let api = &self.api;
        let app = &self.duty.app;
        let restore = &self.duty.restore;
        let plan = Plan::of_revision(api, app, &restore.source).await?;
        let spec = adapt_revision(api, app, &plan.spec, (&restore.source, restore.before.as_ref())).await?;
        Ok((spec, secrets_of(api, app, &plan).await?.0))
    }

    pub(super) async fn define(&self) -> Result<(), Problem> {
        let defined = async {
            let (spec, secrets) = self.revision().await?;
            steps::deploy_as(&self.api, self.new_change(), &self.duty.app, &rialto_recovery::stopped(&spec), secrets)
                .await
        };
        self.or_withdraw(defined.await).await
    }

    pub(super) async fn stop(&self) -> Result<(), Problem> {
        let app = &self.duty.app;
        let stopped = steps::change(&self.api, self.new_change(), app, ServiceAction::Stop { service: None }).await;
        if stopped.is_ok() {
            self.note(format!("stopping {app}")).await;
        }
        self.or_withdraw(stopped).await
    }

    /// Asks the restore to go back if a step keeps failing.
    async fn or_withdraw(&self, result: Result<(), Problem>) -> Result<(), Problem> {
        match result {
            Err(problem) if self.is_last_try() && self.duty.restore.withdrawal.is_none() => {
                self.record(RestoreUpdate::Withdraw(failure(&problem))).await
            }
            result => result,
        }
    }

    pub(super) async fn start(&self) -> Result<(), Problem> {
        let id = self.duty.restore.start_id();
        if !self.is_made(id).await? {
            match self.start_with(id).await {
                // The volumes agree, so the user may have the app back. A fault of the network is worth the wait.
                Err(problem) if self.is_last_try() && is_refusal(&problem) => {
                    return self.record(RestoreUpdate::Release(Release::NotStarted(sentence(&problem)))).await;
                }
                started => started?,
            }
        }

        let change = self.is_made(id).await?.then_some(id);
        self.record(RestoreUpdate::Release(Release::Started(change))).await
    }

    async fn start_with(&self, id: ChangeId) -> Result<(), Problem> {
        let api = &self.api;
        let app = &self.duty.app;
        if self.failures == 0 {
            self.note(format!("starting {app}")).await;
        }

        if self.duty.restore.source.changes_revision() {
            let (spec, secrets) = self.revision().await?;
            if spec.services.values().any(|service| service.replicas > 0) {
                return steps::deploy_as(api, id, app, &spec, secrets).await;
            }
            // The counts of an app that was saved while it was stopped are only in its history.
            steps::deploy_as(api, self.new_change(), app, &spec, secrets).await?;
        }
        steps::change(api, id, app, ServiceAction::Start { service: None }).await
    }

    async fn is_made(&self, change: ChangeId) -> Result<bool, Problem> {
        let app = self.duty.app.clone();
        self.api.read(move |view| view.is_change_made(&app, &change)).await
    }

    pub(super) async fn resume(&self) -> Result<(), Problem> {
        let api = &self.api;
        let app = &self.duty.app;
        let asked = app.clone();
        if api.read(move |view| view.app_spec(&asked).is_some()).await? {
            match self.duty.restore.before {
                Some(_) => steps::change(api, self.new_change(), app, ServiceAction::Start { service: None }).await?,
                None => steps::remove_as(api, self.new_change(), app).await?,
            }
        }
        self.record(RestoreUpdate::Release(Release::WentBack)).await
    }

    pub(super) async fn judge(&self, change: ChangeId) -> Result<(), Problem> {
        let judging = async {
            let mut watch = ResultWatch::default();
            for look in 1.. {
                let app = self.duty.app.clone();
                let judged = self.api.read(move |view| (view.judge_restore(&app, &change, &mut watch), watch));
                match judged.await? {
                    (Some(end), _) => return self.record(RestoreUpdate::End(end)).await,
                    (None, kept) => watch = kept,
                }
                sleep(LOOK_INTERVAL * (look / 20).clamp(1, JUDGE_PAUSES_MAX)).await;
            }
            Ok(())
        };
        tokio::select! {
            judged = judging => judged,
            () = self.obsolete() => Ok(()),
        }
    }
}
