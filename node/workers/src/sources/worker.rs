//! Runs a [`Follower`] for each source that this peer is responsible for, and performs its actions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use rialto_node_runner::{Failure, Name, OrClosed, joined, succeeded, supervise};
use rialto_operations::sources::{Action, Applied, Duties, Follower, Outcome, Previous, Refusal, Status};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::setting::SettingChange;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::git;
use super::task::GitTask;
use crate::Context;

/// The pause before another look, while the peer has just started or after a failed report.
const PAUSE: Duration = Duration::from_secs(1);

/// The namespace and the name of a source.
type Key = (String, String);

/// Deploys a commit that is read and built, or reports why that has failed.
pub type Prepared = Box<dyn FnOnce(Previous) -> BoxFuture<'static, Result<Applied, Refusal>> + Send>;

/// The followers that run at this peer.
#[derive(Default)]
pub struct Followers(Mutex<BTreeMap<Key, Running>>);

struct Running {
    signals: Arc<Signals>,
    git: Arc<GitTask>,
    /// The duty's value when the follower was last woken.
    duty: Option<[u64; 3]>,
}

#[derive(Default)]
struct Signals {
    changed: Notify,
    pushed: Notify,
}

impl Followers {
    /// Makes a source's follower poll. One that has not started yet polls first anyway.
    pub fn poll_soon(&self, namespace: &str, name: &str) {
        if let Some(running) = self.lock().get(&(namespace.to_owned(), name.to_owned())) {
            running.signals.pushed.notify_one();
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, Running>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub fn start(context: &Arc<Context>) {
    // After a panic in one follower, the others continue.
    let state = (context.clone(), JoinSet::new());
    supervise(Name::Sources, &context.closing, state, |(context, tasks)| Box::pin(serve(context, tasks)));
}

/// Follows this peer's sources until the brain stops. Without any, it only waits for a change of the cluster.
async fn serve(context: &Arc<Context>, tasks: &mut JoinSet<Result<(), Failure>>) -> Result<(), Failure> {
    let me = context.me;
    loop {
        let changed = context.handle.cluster_change();
        let duties = context.watch(move |view| Duties::of(view, me)).await?;
        for (namespace, name) in &duties.stale {
            report(context, namespace, name, None).await;
        }
        assign(context, duties.followed.into_iter().collect(), tasks);
        succeeded();
        tokio::select! {
            is_running = changed => if !is_running { return Ok(()) },
            () = sleep(PAUSE), if duties.is_early => {}
            // The source may have returned to this peer while its follower stopped.
            Some(ended) = tasks.join_next() => joined(ended)??,
        }
    }
}

/// Wakes the followers whose duty has changed or ended, and starts the missing ones.
fn assign(context: &Arc<Context>, mut followed: BTreeMap<Key, [u64; 3]>, tasks: &mut JoinSet<Result<(), Failure>>) {
    let mut all = context.followers.lock();
    for (key, running) in all.iter_mut() {
        let duty = followed.remove(key);
        if std::mem::replace(&mut running.duty, duty) != duty {
            running.signals.changed.notify_one();
        }
    }
    let mut new = Vec::new();
    for (key, duty) in followed {
        let shared = all.iter().find(|((namespace, _), _)| *namespace == key.0).map(|(_, other)| other.git.clone());
        let (git, signals) =
            (shared.unwrap_or_else(|| Arc::new(GitTask::new(context, &key.0))), Arc::<Signals>::default());
        all.insert(key.clone(), Running { signals: signals.clone(), git: git.clone(), duty: Some(duty) });
        new.push(Driver { context: context.clone(), key, signals, git });
    }
    // Dropping a driver takes the lock.
    drop(all);
    for driver in new {
        tasks.spawn(async move { driver.follow().await });
    }
}

/// Connects one follower to the world.
struct Driver {
    context: Arc<Context>,
    key: Key,
    signals: Arc<Signals>,
    git: Arc<GitTask>,
}

impl Driver {
    /// Fails only if the peer shuts down.
    async fn follow(&self) -> Result<(), Failure> {
        let (context, (namespace, name)) = (&self.context, &self.key);
        let (mut follower, mut outcome, mut fetched) = (Follower::new(context.me, namespace, name), None, None);
        let mut preparing: JoinSet<Prepared> = JoinSet::new();
        let mut prepared: Option<Prepared> = None;
        let (builds, mut build) = watch::channel(String::new());
        loop {
            let last = outcome.take();
            let step = context.handle.read(move |brain, now| (follower.step(brain.view(now), now.ms, last), follower));
            let action;
            (action, follower) = step.await.or_closed()?;
            if !follower.is_preparing() {
                preparing.shutdown().await;
            }
            match action {
                Action::Poll { spec, known } => {
                    // The earlier checkout holds one of the task's turns.
                    drop((fetched.take(), prepared.take()));
                    let current = follower.selected_by(&spec);
                    let result = git::fetch(&self.git, *spec, known.as_deref(), current).await.map(|found| {
                        fetched = found;
                        fetched.as_ref().map(|fetched| fetched.commit.clone())
                    });
                    outcome = Some(Outcome::Polled(result));
                }
                Action::Deploy { author } => {
                    outcome = Some(match (prepared.take(), fetched.take()) {
                        (Some(deploy), _) => deploy(follower.previous())
                            .await
                            .map_or_else(|refusal| Outcome::Deployed(Err(refusal)), Outcome::Applied),
                        (None, Some(fetched)) => {
                            preparing.spawn(context.host()?.prepare_commit(author, fetched, builds.clone()));
                            Outcome::Preparing
                        }
                        (None, None) => Outcome::Deployed(Err(Refusal::Cluster("its files are gone".into()))),
                    });
                }
                Action::Restore { author, revision } => {
                    let restored = context.host()?.roll_back(namespace, &author, name, &revision).await;
                    outcome = Some(Outcome::Restored(restored));
                }
                Action::Report(status) => {
                    if !report(context, namespace, name, Some(&status)).await {
                        sleep(PAUSE).await;
                    }
                }
                Action::Wait(ms) => {
                    drop((fetched.take(), prepared.take()));
                    tokio::select! {
                        Ok(()) = build.changed() => outcome = Some(Outcome::Building(build.borrow().clone())),
                        Some(ended) = preparing.join_next() => {
                            prepared = Some(joined(ended)?);
                            outcome = Some(Outcome::Prepared);
                        }
                        () = sleep(Duration::from_millis(ms)) => {}
                        () = self.signals.changed.notified() => {}
                        () = self.signals.pushed.notified() => follower.poll_soon(),
                    }
                }
                _ => return Ok(()),
            }
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.context.followers.lock().remove(&self.key);
    }
}

/// Replaces or deletes this peer's report. Returns whether that has succeeded.
async fn report(context: &Context, namespace: &str, name: &str, status: Option<&Status>) -> bool {
    let written = context.handle.submit(ClientRequest::Setting(SettingChange::report(namespace, name, status))).await;
    written.inspect_err(|error| tracing::warn!(namespace, name, %error, "cannot report on a source")).is_ok()
}
