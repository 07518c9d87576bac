//! Takes this machine through the steps of an upgrade.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::TryStreamExt;
use rialto_node_runner::{BoxFuture, Failure, Name, Next, Worker};
use rialto_node_upgrade::{Installation, Outcome, Store, Trial, is_on_trial};
use rialto_operations::upgrade::{CURRENT, Local, Package, Plan, Progress, Reading, Stage, Step, Survey};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use tokio::time::{Instant, sleep};

use super::health::observe;
use crate::Context;
use crate::http::forward;

/// The pause between two steps, and between two readings of a trial.
const PAUSE: Duration = Duration::from_millis(250);
/// How long a machine in a running upgrade waits for a change before it looks again.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The attempts to fetch a package. The pause between them grows by a second each time, and adds up to 13 minutes.
const FETCHES_MAX: u64 = 40;
/// The number of machines that one attempt asks, besides the one that received the package.
const HOLDERS_MAX: usize = 8;
/// A machine gives up after this many interrupted trials, because the new version may be what crashes it.
const TRIALS_MAX: u32 = 3;
/// The time in which the installed version must become healthy.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(300);

pub fn start(context: &Arc<Context>) {
    let Some(installation) = Installation::of_process() else { return };
    if is_on_trial() {
        tracing::info!(version = installation.version, "this version runs on trial");
    }
    let own = context.clone();
    rialto_node_runner::start(Name::Upgrade, &context.closing, move || Agent {
        context: own.clone(),
        installation,
        store: Store::of(&own.data),
        trial: installation.trial(),
        work: None,
        ended: None,
        is_tidy: false,
    });
}

struct Agent {
    context: Arc<Context>,
    installation: &'static Installation,
    store: Store,
    trial: Option<Trial>,
    /// Present while an upgrade runs.
    work: Option<Work>,
    /// The ID of an upgrade that needs nothing more from this machine.
    ended: Option<String>,
    /// Whether the files of earlier upgrades are deleted.
    is_tidy: bool,
}

/// What the agent knows about a running upgrade.
struct Work {
    upgrade: String,
    digests: Vec<String>,
    is_staged: bool,
    fetches: u64,
    next_fetch: Instant,
    /// When the upgrade last needed its packages.
    used_at: SystemTime,
}

impl Worker for Agent {
    fn changes(&self) -> BoxFuture<'static, bool> {
        Box::pin(self.context.handle.cluster_change())
    }

    async fn step(&mut self) -> Result<Next, Failure> {
        if is_on_trial() { self.send_reading().await } else { self.follow().await }
    }
}

impl Agent {
    async fn follow(&mut self) -> Result<Next, Failure> {
        let me = self.context.me;
        let known = self.ended.clone();
        let state = self.context.watch(move |view| {
            let id = view.setting::<Plan>(CLUSTER, CURRENT).map(|plan| plan.value.id);
            if id.is_some() && id == known {
                return None;
            }
            let own = view.reports_of::<Progress>(CLUSTER, CURRENT).into_iter().find(|report| report.peer == me);
            Some((Survey::read(&view), own.map(|report| report.value.upgrade), view.awaits_first_contact()))
        });
        let Some((survey, reported, is_outdated)) = state.await? else { return Ok(Next::OnChange) };
        if is_outdated && (survey.is_some() || self.trial.is_some()) {
            return Ok(Next::After(PAUSE));
        }
        let id = survey.as_ref().map(|survey| &survey.plan.id);
        if reported.is_some() && reported.as_ref() != id {
            self.submit(None).await;
        }
        if self.trial.take_if(|trial| Some(&trial.upgrade) != id).is_some() {
            self.installation.forget_trial();
        }
        let running = survey.as_ref().filter(|survey| survey.is_running()).map(|survey| &survey.plan);
        if !self.is_tidy || running.map(|plan| &plan.id) != self.work.as_ref().map(|work| &work.upgrade) {
            self.turn_to(running);
            self.is_tidy = true;
        }
        self.work.iter_mut().for_each(|work| work.used_at = SystemTime::now());
        let Some(survey) = &survey else { return Ok(Next::OnChange) };
        match survey.step(me, self.local()) {
            Step::Prepare => self.prepare(survey).await,
            Step::Restart => self.restart(&survey.plan).await?,
            Step::Confirm => self.confirm(&survey.plan.id).await?,
            Step::Fail => self.fail(&survey.plan.id, self.rejection().unwrap_or_default()).await,
            Step::Skip => self.report(&survey.plan.id, Stage::Skipped, None).await,
            _ if survey.is_running() => {
                sleep(PAUSE).await;
                return Ok(Next::Within(RECHECK_INTERVAL));
            }
            _ => self.ended = Some(survey.plan.id.clone()),
        }
        Ok(Next::After(PAUSE))
    }

    /// Deletes the files of any other upgrade.
    fn turn_to(&mut self, running: Option<&Plan>) {
        let digests: Vec<String> =
            running.iter().flat_map(|plan| &plan.packages).map(|one| one.digest.clone()).collect();
        let (ended, now) = (self.work.take(), SystemTime::now());
        let (ended, used_at) = ended.map_or((Vec::new(), now), |work| (work.digests, work.used_at));
        self.store.sweep(&ended, used_at, &digests);
        self.installation.unstage();
        self.work = running.map(|plan| Work {
            upgrade: plan.id.clone(),
            digests,
            is_staged: false,
            fetches: 0,
            next_fetch: Instant::now(),
            used_at: now,
        });
    }

    fn rejection(&self) -> Option<String> {
        match &self.trial.as_ref()?.outcome {
            Some(Outcome::Rejected(reason)) => Some(reason.clone()),
            _ => None,
        }
    }

    fn local(&self) -> Local {
        match self.trial.as_ref().and_then(|trial| trial.outcome.as_ref()) {
            Some(Outcome::Installed) => Local::Installed,
            Some(_) => Local::Rejected,
            None if self.work.as_ref().is_some_and(|work| work.is_staged) => Local::Staged,
            None => Local::Unprepared,
        }
    }

    async fn submit(&self, progress: Option<&Progress>) {
        // The next step finds the old report, and repeats this one.
        let _ =
            self.context.handle.submit(ClientRequest::Setting(SettingChange::report(CLUSTER, CURRENT, progress))).await;
    }

    async fn report(&self, upgrade: &str, stage: Stage, reason: Option<String>) {
        self.submit(Some(&Progress::new(upgrade, stage, self.installation.version, reason))).await;
    }

    async fn fail(&self, upgrade: &str, reason: String) {
        tracing::error!(version = self.installation.version, "this machine's upgrade has failed: {reason}");
        self.context
            .audit
            .begin("upgrade", "upgrade.install")
            .target(&self.context.machine)
            .detail(&reason)
            .finish(false);
        self.report(upgrade, Stage::Failed, Some(reason)).await;
    }

    async fn prepare(&mut self, survey: &Survey) {
        if self.work.as_ref().is_some_and(|work| Instant::now() < work.next_fetch) {
            return;
        }
        let id = &survey.plan.id;
        let package = match self.installation.accept(&survey.plan.packages) {
            Ok(package) => package,
            Err(reason) => return self.fail(id, reason).await,
        };
        let fetched = self.fetch(survey, package).await;
        let Some(work) = &mut self.work else { return };
        work.used_at = SystemTime::now();
        let staged = match fetched {
            Ok(file) => self.installation.stage(package, file).await,
            Err(reason) if work.fetches < FETCHES_MAX => {
                work.fetches += 1;
                work.next_fetch = Instant::now() + Duration::from_secs(work.fetches);
                return self.report(id, Stage::Preparing, Some(reason)).await;
            }
            Err(reason) => Err(reason),
        };
        work.is_staged = staged == Ok(true);
        match staged {
            Ok(true) => self.report(id, Stage::Ready, None).await,
            Ok(false) => self.report(id, Stage::Done, None).await,
            Err(reason) => self.fail(id, reason).await,
        }
    }

    /// Returns the path of the package, which any other machine may supply.
    async fn fetch(&self, survey: &Survey, package: &Package) -> Result<PathBuf, String> {
        let mut holders = survey.holders();
        holders.retain(|peer| *peer != survey.plan.origin);
        // Each machine and each attempt starts with another holder.
        let offset = self.work.as_ref().map_or(0, |work| work.fetches as usize * HOLDERS_MAX)
            + usize::from(self.context.me.0[0]);
        let offset = offset % holders.len().max(1);
        holders.rotate_left(offset);
        holders.truncate(HOLDERS_MAX);
        holders.push(survey.plan.origin);
        let mut reason = "no machine has it".to_owned();
        for holder in holders.into_iter().filter(|peer| *peer != self.context.me) {
            if self.store.find(&package.digest).is_none()
                && let Err(error) = self.fetch_from(holder, &package.digest).await
            {
                reason = error.to_string();
            }
        }
        self.store.find(&package.digest).ok_or_else(|| format!("cannot fetch {}: {reason}", package.name))
    }

    async fn fetch_from(&self, holder: PeerId, digest: &str) -> io::Result<String> {
        let path = format!("/v1/upgrade/packages/{}", forward::encode(digest));
        let response = forward::get(&*self.context.peers, holder, path).await.map_err(io::Error::other)?;
        self.store.add(response.into_body().into_data_stream().map_err(io::Error::other), Some(digest)).await
    }

    async fn restart(&self, plan: &Plan) -> Result<(), Failure> {
        let attempt = self.trial.as_ref().map_or(0, |trial| trial.attempt) + 1;
        if attempt > TRIALS_MAX {
            self.fail(&plan.id, format!("the check of the new version was interrupted {TRIALS_MAX} times")).await;
            return Ok(());
        }
        self.report(&plan.id, Stage::Restarting, None).await;
        let (before, is_alone) = observe(&self.context, &plan.id, Stage::Restarting).await?;
        // Another machine must confirm the plan and the report, because this one may be cut off.
        if !before.is_heard && !is_alone {
            return Ok(());
        }
        tracing::info!(attempt, "restarting to check a new version");
        match self.installation.begin_trial(&Trial::new(plan.id.clone(), attempt, plan.check_ms, before)) {
            // The peer now stops, and a further step could delete the staged program.
            Ok(()) => return Err(Failure::Closed),
            Err(error) => self.fail(&plan.id, format!("cannot write to the data directory: {error}")).await,
        }
        Ok(())
    }

    /// Tells the supervisor how the new version is doing.
    async fn send_reading(&self) -> Result<Next, Failure> {
        let Some(Trial { upgrade, before, .. }) = &self.trial else { return Ok(Next::Done) };
        let began = Instant::now();
        let plan = self.context.watch(|view| {
            (view.setting::<Plan>(CLUSTER, CURRENT).map(|plan| plan.value.id), view.awaits_first_contact())
        });
        let reading = match plan.await? {
            (_, true) => Reading::Unhealthy("it has reached no other machine".into()),
            (id, _) if id.as_ref() != Some(upgrade) => Reading::Cancelled,
            _ => {
                self.report(upgrade, Stage::Checking, None).await;
                let (health, _) = observe(&self.context, upgrade, Stage::Checking).await?;
                health.regression(before).map_or(Reading::Healthy, Reading::Unhealthy)
            }
        };
        if let Err(error) = self.installation.send(&reading) {
            tracing::warn!(%error, "cannot pass the result of the health check to the old version");
        }
        // A large cluster makes a reading costly.
        Ok(Next::After(began.elapsed().clamp(PAUSE, RECHECK_INTERVAL)))
    }

    /// Lets the next machine restart only once this one is healthy again, for example as a voter of the lock group.
    async fn confirm(&self, upgrade: &str) -> Result<(), Failure> {
        let Some(trial) = &self.trial else { return Ok(()) };
        // The machine may have rebooted since its trial.
        let before = trial.before.clone().without_tasks();
        let began = Instant::now();
        let mut reported = None;
        loop {
            self.report(upgrade, Stage::Checking, reported).await;
            let Some(fault) = observe(&self.context, upgrade, Stage::Checking).await?.0.regression(&before) else {
                tracing::info!(version = self.installation.version, "this machine is upgraded");
                let trail = self.context.audit.begin("upgrade", "upgrade.install");
                trail.target(&self.context.machine).detail(self.installation.version).finish(true);
                self.report(upgrade, Stage::Done, None).await;
                return Ok(());
            };
            let fault = format!("the new version is installed, but {fault}");
            if began.elapsed() > CONFIRM_TIMEOUT {
                self.fail(upgrade, fault).await;
                return Ok(());
            }
            let id = self.context.read(|view| view.setting::<Plan>(CLUSTER, CURRENT)).await?;
            if id.is_none_or(|plan| plan.value.id != upgrade) {
                return Ok(());
            }
            reported = (began.elapsed() > 5 * RECHECK_INTERVAL).then_some(fault);
            sleep(PAUSE).await;
        }
    }
}
