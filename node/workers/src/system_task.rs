//! Runs a [system task](rialto_protocol::model::system_task): starts it, explains its delay, enters and removes it.
//!
//! A task holds a slot of its namespace and kind until it has ended. No work waits for a slot while it keeps a task of
//! the same kind, so the slots cannot deadlock.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use rialto_node_base::background;
use rialto_protocol::api::has_ended;
use rialto_protocol::api::session::{Frame, Open};
use rialto_protocol::base::ids::{ChangeId, ClaimId, PeerId};
use rialto_protocol::event::Request;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::access::{Role, Scope};
use rialto_protocol::model::system_task::SystemKind;
use rialto_protocol::view::explain::Subject;
use rialto_protocol::view::{ClaimAt, TaskFilter, View};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::Scoped;
use crate::http::error::Problem;
use crate::http::forward::Duplex;
use crate::session_client::SessionClient;

/// How long a task may take to end.
const END_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between the bytes that keep a task alive.
const HEARTBEAT: Duration = Duration::from_secs(20);

/// This peer's slots for system tasks, by namespace and kind.
#[derive(Default)]
pub struct Slots(Mutex<BTreeMap<(String, SystemKind), Weak<Semaphore>>>);

impl Slots {
    fn of(&self, namespace: &str, kind: SystemKind) -> Arc<Semaphore> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, slots| slots.strong_count() > 0);
        let entry = all.entry((namespace.into(), kind)).or_default();
        let slots = entry.upgrade().unwrap_or_else(|| Arc::new(Semaphore::new(kind.tasks_max())));
        *entry = Arc::downgrade(&slots);
        slots
    }
}

/// Why a task that was deployed does not run.
pub(crate) struct NotStarted {
    /// Otherwise its time to start is over.
    pub has_ended: bool,
    pub reason: String,
}

/// One system task. Dropping it removes its app.
pub(crate) struct SystemTask {
    pub scoped: Scoped,
    pub app: String,
    /// Whether the app stays until it is abandoned, because only its log explains its failure.
    pub is_kept: bool,
    /// Dropped after the task has ended.
    pub held: Vec<Box<dyn Any + Send + Sync>>,
    kind: SystemKind,
    claim: ClaimId,
    heartbeat: Option<AbortOnDropHandle<()>>,
}

impl SystemTask {
    /// Waits for a slot, and names the app.
    pub async fn new(scoped: &Scoped, kind: SystemKind) -> Result<Self, Problem> {
        let slot = scoped.system_tasks.of(scoped.namespace(), kind).acquire_owned().await;
        Ok(Self {
            scoped: scoped.clone(),
            app: new_name(kind),
            is_kept: false,
            held: vec![Box::new(slot.map_err(|_| Problem::going_down())?)],
            kind,
            claim: ClaimId::default(),
            heartbeat: None,
        })
    }

    /// Deploys the app, and returns the peer that runs it. `machine` is the one on which it should run, if any.
    pub async fn start(
        &mut self,
        spec: AppSpec,
        machine: Option<&str>,
        limit: Duration,
    ) -> Result<Result<PeerId, NotStarted>, Problem> {
        let kind = self.kind;
        let abandoned = self.scoped.read(move |view| match kind {
            SystemKind::Provider => view.abandoned_provider_tasks(),
            _ => view.abandoned_backup_tasks(),
        });
        for app in abandoned.await? {
            remove(&self.scoped, kind, &app).await;
        }
        let deploy =
            Request::Deploy { change: new_change(), author: kind.author().into(), app: self.app.clone(), spec };
        request(&self.scoped, kind, deploy).await?;
        self.started(machine, limit).await
    }

    /// Waits for the start of an app that is deployed.
    pub async fn started(
        &mut self,
        machine: Option<&str>,
        limit: Duration,
    ) -> Result<Result<PeerId, NotStarted>, Problem> {
        let decided = wait(&self.scoped, &self.app, |all| is_decided(all.iter().map(stage)));
        let claims = timeout(limit, decided).await.ok().transpose()?;
        if let Some(running) = claims.iter().flatten().find(|claim| is_running(claim)) {
            self.claim = running.claim;
            return Ok(Ok(running.owner));
        }
        let has_ended = claims.is_some();
        let app = self.app.clone();
        let machine = machine.map(String::from);
        let reason = self.scoped.read(move |view| explain(view, app, machine, has_ended)).await?;
        Ok(Err(NotStarted { has_ended, reason }))
    }

    /// Whether the task still runs on a machine that is up.
    pub async fn is_up(&self) -> Result<bool, Problem> {
        let app = self.app.clone();
        self.scoped.read(move |view| view.claims(&app).iter().any(|claim| claim.reachable && is_running(claim))).await
    }

    /// Completes when the task's machine is down. A session with that machine only falls silent.
    pub async fn lost(&self) -> Result<(), Problem> {
        wait(&self.scoped, &self.app, |claims| claims.iter().all(|claim| !claim.reachable)).await.map(drop)
    }

    /// Opens a session whose first frame starts a program in the task.
    pub async fn exec(&self) -> Result<Box<dyn Duplex>, Problem> {
        self.scoped.host()?.exec(self.scoped.namespace(), self.kind.author(), self.claim).await
    }

    /// Attaches to the input or to the output of the task's main process.
    pub async fn attach(&self, input: bool) -> Result<SessionClient, Problem> {
        let stream = self.scoped.host()?.attach(self.scoped.namespace(), self.kind.author(), self.claim).await?;
        let mut session = SessionClient::new(stream);
        session.send(&Frame::Open(Open::Attach { input, size: None })).await?;
        Ok(session)
    }

    /// Feeds the input of a task that ends without it, until `end` completes.
    pub async fn keep_alive(&mut self, end: impl Future<Output = ()> + Send + 'static) -> Result<(), Problem> {
        let mut session = self.attach(true).await?;
        let feeding = async move {
            while session.send(&Frame::Input(b".".to_vec())).await.is_ok() {
                sleep(HEARTBEAT).await;
            }
        };
        self.heartbeat = Some(AbortOnDropHandle::new(background::spawn(async move {
            tokio::select! {
                () = feeding => {}
                () = end => {}
            }
        })));
        Ok(())
    }
}

impl Drop for SystemTask {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        let Self { kind, is_kept, .. } = *self;
        let scoped = self.scoped.clone();
        let app = std::mem::take(&mut self.app);
        let held = std::mem::take(&mut self.held);
        runtime.spawn(async move {
            let ended = async {
                if !is_kept {
                    remove(&scoped, kind, &app).await;
                }
                wait(&scoped, &app, |claims| claims.iter().all(|claim| !claim.reachable || has_ended(&claim.row))).await
            };
            let claims = timeout(END_TIMEOUT, ended).await.ok().and_then(Result::ok);
            // Only a finished run expires by itself.
            if kind == SystemKind::Build && claims.is_none_or(|all| !all.iter().all(|claim| has_ended(&claim.row))) {
                remove(&scoped, kind, &app).await;
            }
            drop(held);
        });
    }
}

fn is_running(claim: &ClaimAt) -> bool {
    claim.row.state == "running"
}

/// How far a claim has come with its start.
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Starting,
    Running,
    Stopping,
    Ended,
}

fn stage(claim: &ClaimAt) -> Stage {
    match claim.row.state.as_str() {
        _ if has_ended(&claim.row) => Stage::Ended,
        "running" => Stage::Running,
        "stopping" => Stage::Stopping,
        _ => Stage::Starting,
    }
}

/// Whether one claim runs and has no rival, or all have ended.
///
/// While a peer rejoins, two stewards can each award the task, and one of the claims is then stopped. A rival that comes
/// later is the younger one, and loses.
fn is_decided(stages: impl Iterator<Item = Stage> + Clone) -> bool {
    let going = stages.clone().filter(|stage| matches!(stage, Stage::Starting | Stage::Running));
    going.eq([Stage::Running]) || stages.clone().count() > 0 && stages.clone().all(|stage| stage == Stage::Ended)
}

async fn wait(scoped: &Scoped, app: &str, is_done: fn(&[ClaimAt]) -> bool) -> Result<Vec<ClaimAt>, Problem> {
    scoped.host()?.wait_for_claims(scoped.namespace(), app, is_done).await
}

/// Why a task does not run. For a pending one, that is the reason of `machine`, or without one the most common reason.
fn explain(view: View<'_>, app: String, machine: Option<String>, has_ended: bool) -> String {
    let subject = Subject::of(&app);
    let rows = view.tasks(&TaskFilter { app: Some(app), all: true, ..TaskFilter::default() });
    let stated = rows.into_iter().find_map(|row| row.reason);
    if has_ended {
        return stated.unwrap_or_else(|| "it ended at once".into());
    }
    let services = view.explain(&subject).into_iter().flat_map(|explained| explained.services);
    let mut reasons = services.flat_map(|service| service.machines);
    let obstacle = reasons.find(|reason| machine.as_ref().is_none_or(|machine| reason.machines.contains(machine)));
    obstacle.map(|reason| reason.text).or(stated).unwrap_or_else(|| "it is still pending".into())
}

async fn request(scoped: &Scoped, kind: SystemKind, request: Request) -> Result<(), Problem> {
    let scope = Scope::new(scoped.namespace(), kind.author(), Role::Admin);
    scoped.handle.request(Request::Scoped { scope, request: Box::new(request) }).await?;
    Ok(())
}

/// Removes the app of a task. If that fails, the task still ends by itself, and a later start removes the app.
async fn remove(scoped: &Scoped, kind: SystemKind, app: &str) {
    let removal = Request::Remove { change: new_change(), author: kind.author().into(), app: app.into() };
    if let Err(problem) = request(scoped, kind, removal).await {
        tracing::debug!(app, error = %problem.body().message, "cannot remove a system task");
    }
}

pub fn new_change() -> ChangeId {
    ChangeId(*uuid::Uuid::now_v7().as_bytes())
}

/// Builds an app's name from the random end of a change ID.
pub fn new_name(kind: SystemKind) -> String {
    format!("{}-{}", kind.prefix(), &new_change().hex()[20..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_waits_until_one_of_two_claims_has_won() {
        use Stage::{Ended, Running, Starting, Stopping};
        for stages in [&[Running][..], &[Ended], &[Stopping, Running], &[Ended, Running]] {
            assert!(is_decided(stages.iter().copied()));
        }
        for stages in [&[][..], &[Running, Running], &[Starting, Running], &[Ended, Starting], &[Stopping]] {
            assert!(!is_decided(stages.iter().copied()));
        }
    }

    #[test]
    fn each_namespace_and_kind_has_slots_of_its_own() {
        let slots = Slots::default();
        let fill = |(namespace, kind)| {
            std::iter::from_fn(|| slots.of(namespace, kind).try_acquire_owned().ok()).collect::<Vec<_>>()
        };
        let readers = ("a", SystemKind::BackupReader);
        let held = [readers, readers, ("a", SystemKind::BackupWriter), ("b", SystemKind::BackupReader)].map(fill);
        assert_eq!(held.each_ref().map(Vec::len), [4, 0, 2, 4]);
        drop(held);
        assert_eq!(fill(readers).len(), 4);
        assert_eq!(slots.0.lock().unwrap().len(), 1);
    }
}
