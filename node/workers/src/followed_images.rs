//! Drives an [`ImageFollower`] for each app that this peer is responsible for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use rialto_node_runner::{Failure, Name, OrClosed, succeeded, supervise};
use rialto_operations::followed_images::{Followed, ImageAction, ImageDuties, ImageFollower};
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::setting::SettingChange;
use tokio::time::{Instant, sleep, timeout};

use crate::Context;
use crate::http::error::sentence;

/// The shortest pause between two looks at the ledger. It is also at least ten times the duration of a look.
const PAUSE: Duration = Duration::from_secs(1);
/// The wait after a report has failed.
const FAILED_PAUSE: Duration = Duration::from_secs(60);
/// The number of apps that are followed at once.
const APPS_MAX: usize = 8;

/// The namespace and the name of an app.
type Key = (String, String);

pub(crate) fn start(context: &Arc<Context>) {
    supervise(Name::FollowedImages, &context.closing, context.clone(), |context| Box::pin(serve(context)));
}

async fn serve(context: &Arc<Context>) -> Result<(), Failure> {
    let me = context.me;
    let mut followers: BTreeMap<Key, ImageFollower> = BTreeMap::new();
    let mut changes = None;
    loop {
        let cluster_change = context.handle.cluster_change();
        let began = Instant::now();
        let duties = context.watch(move |view| ImageDuties::of(view, me)).await?;
        succeeded();
        let Some(duties) = duties else {
            cluster_change.await.or_closed()?;
            continue;
        };
        let pause = PAUSE.max(began.elapsed() * 10);
        for key in &duties.stale {
            report(context, key, None).await;
        }
        let mut turns = Vec::new();
        for key in duties.followed {
            turns.push(follow(context.clone(), followers.remove(&key).unwrap_or_default(), key));
        }
        let done: Vec<_> = stream::iter(turns).buffer_unordered(APPS_MAX).try_collect().await?;
        let wait = done.iter().map(|(.., wait)| wait.saturating_sub(pause)).min().unwrap_or(Duration::MAX);
        followers = done.into_iter().map(|(key, follower, _)| (key, follower)).collect();
        sleep(pause).await;
        let Some(changes) = &mut changes else {
            changes = Some(context.handle.changes());
            continue;
        };
        tokio::select! {
            changed = timeout(wait, changes.changed()) => changed.unwrap_or(Ok(())).or_closed()?,
            is_running = cluster_change => is_running.or_closed()?,
        }
    }
}

/// Performs a follower's actions until it has deployed or waits, and returns how long it waits.
async fn follow(
    context: Arc<Context>,
    mut follower: ImageFollower,
    key: Key,
) -> Result<(Key, ImageFollower, Duration), Failure> {
    let me = context.me;
    let mut lookup = None;
    let mut has_looked_up = false;
    let wait = loop {
        let (namespace, app) = key.clone();
        let found = lookup.take();
        let step = context.handle.read(move |brain, now| {
            (follower.step(brain.view(now).in_namespace(&namespace), me, &app, now.ms, found), follower)
        });
        let action;
        (action, follower) = step.await.or_closed()?;
        let (namespace, app) = &key;
        match action {
            // A new image is new work, so an overloaded peer leaves it to a later lookup.
            ImageAction::LookUp(_) if context.handle.is_overloaded() => break PAUSE,
            // A registry that is slower than the interval must not keep the other apps waiting.
            ImageAction::LookUp(spec) if !has_looked_up => {
                has_looked_up = true;
                let result = context.host()?.look_up_images(namespace, app, spec).await;
                lookup = Some(result.unwrap_or_else(|problem| (AppSpec::default(), vec![sentence(&problem)])));
            }
            ImageAction::Deploy(spec, services) => {
                if let Err(problem) = context.host()?.deploy_images(namespace, app, spec, services).await {
                    tracing::warn!(namespace, app, error = %sentence(&problem), "cannot deploy a followed image");
                }
                break PAUSE;
            }
            ImageAction::Report(state) => {
                if !report(&context, &key, Some(&state)).await {
                    break FAILED_PAUSE;
                }
            }
            ImageAction::Wait(ms) => break Duration::from_millis(ms),
            _ => break PAUSE,
        }
    };
    Ok((key, follower, wait))
}

/// Replaces or deletes this peer's report. Returns whether that has succeeded.
async fn report(context: &Context, (namespace, app): &Key, state: Option<&Followed>) -> bool {
    let written = context.handle.submit(ClientRequest::Setting(SettingChange::report(namespace, app, state))).await;
    written.inspect_err(|error| tracing::warn!(namespace, app, %error, "cannot report on a followed image")).is_ok()
}
