//! Waits for the result of a change, or judges an app's present definition.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use axum::Json;
use rialto_protocol::api::{ChangeResult, ChangeState, Envelope};
use rialto_protocol::base::ids::{AppId, ChangeId, ClaimId};
use rialto_protocol::view::{Definition, ResultWatch, View};
use schemars::JsonSchema;
use serde::Deserialize;
use tokio::time::{Instant, sleep_until};

use super::no_such_app;
use super::validate::check_app_name;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Options, Segment};
use crate::tasks::{WAIT_MS, WAIT_MS_MAX};

/// The bounds of the pause between two looks. It grows with the length of the wait and with the cost of a look.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a watch waits for the next request of its client.
const WATCH_KEPT: Duration = Duration::from_secs(5);
/// The maximum number of watches that one namespace keeps between requests.
const WATCHES_MAX: usize = 256;

type SharedWatch = Arc<Mutex<ResultWatch>>;
/// The watches of one namespace by their subject, each with the time of its last use.
type Kept = BTreeMap<String, (Instant, SharedWatch)>;

/// Keeps the judge's timers between requests, so that short polls reach the same verdict as a long one.
#[derive(Default)]
pub struct ResultWatches(Mutex<BTreeMap<String, Kept>>);

impl ResultWatches {
    /// Returns the watch of a subject, and marks it as used. `held` is the one that this request has used so far.
    fn renew(&self, namespace: &str, subject: &str, held: Option<SharedWatch>) -> SharedWatch {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, kept| {
            kept.retain(|_, (used, _)| used.elapsed() < WATCH_KEPT);
            !kept.is_empty()
        });

        let kept = all.entry(namespace.to_string()).or_default();
        let earlier = kept.remove(subject).map(|(_, watch)| watch);
        let watch = held.or(earlier).unwrap_or_default();
        if kept.len() < WATCHES_MAX {
            kept.insert(subject.to_string(), (Instant::now(), watch.clone()));
        }
        watch
    }

    fn forget(&self, namespace: &str, subject: &str) {
        if let Some(kept) = self.0.lock().unwrap_or_else(PoisonError::into_inner).get_mut(namespace) {
            kept.remove(subject);
        }
    }
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ChangeOptions {
    /// The maximum wait. Default: 60 s.
    timeout_ms: Option<u64>,
}

/// A change that a request has named.
enum Found {
    OfApp { id: String, app: AppId },
    Drain { id: String },
    Restore { id: ChangeId, app: String },
}

/// Finds the only change that `digits` abbreviate. A drain names tasks of all namespaces, so others than cluster
/// administrators do not learn that it exists.
fn find(view: &View<'_>, digits: &str, is_admin: bool) -> Result<Option<Found>, Problem> {
    let mut matches: Vec<Found> =
        view.find_changes(digits).into_iter().map(|(id, app)| Found::OfApp { id, app }).collect();
    matches.extend(view.find_restores(digits).into_iter().map(|(id, app)| Found::Restore { id, app }));
    if is_admin {
        matches.extend(view.find_drains(digits).into_iter().map(|id| Found::Drain { id }));
    }

    if matches.len() > 1 {
        return Err(Problem::invalid(format!("{digits} matches several changes; give more of the ID")).at("change"));
    }
    Ok(matches.pop())
}

/// `GET /v1/changes/{change}`
pub async fn of_change(
    api: Shared,
    Segment(digits): Segment,
    Options(options): Options<ChangeOptions>,
) -> Result<Json<Envelope<ChangeResult>>, Problem> {
    if !(1..=32).contains(&digits.len()) || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err(Problem::invalid("a change's ID has up to 32 hexadecimal digits").at("change"));
    }
    let digits = digits.to_ascii_lowercase();
    let missing = Problem::not_found(format!("change {digits}")).at("change");

    // The search reads all changes of the namespace, so it is repeated only until the change has arrived.
    let found: Mutex<Option<Found>> = Mutex::default();
    let subject = digits.clone();
    let is_admin = api.caller.is_cluster_admin;
    let look = move |view: View<'_>, watch: &mut ResultWatch| -> Result<Option<ChangeResult>, Problem> {
        let mut found = found.lock().unwrap_or_else(PoisonError::into_inner);
        if found.is_none() {
            *found = find(&view, &digits, is_admin)?;
        }
        Ok(match &*found {
            Some(Found::OfApp { id, app }) => view.watch_change(app, id, watch),
            Some(Found::Drain { id }) => view.watch_drain(id),
            Some(Found::Restore { id, app }) => view.restore_result(app, id),
            None => None,
        })
    };

    let result = wait(&api, &subject, options.timeout_ms, look).await?;
    api.answer_with(result.ok_or(missing)?).await
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct DefinitionOptions {
    /// The services to judge, separated by commas. Default: all.
    services: Option<String>,
    /// Judges only this task, as `SERVICE.SLOT`. It requires `after`.
    task: Option<String>,
    /// The claim that the task's restart has stopped.
    after: Option<String>,
    /// 32 hexadecimal digits that the client chooses for one wait. The requests that repeat them are about the
    /// definition at the first one. Without them, all clients that ask the same question share one wait.
    watch: Option<String>,
    /// The maximum wait. Default: 60 s.
    timeout_ms: Option<u64>,
}

/// `GET /v1/apps/{app}/result`
pub async fn of_app(
    api: Shared,
    Segment(app): Segment,
    Options(options): Options<DefinitionOptions>,
) -> Result<Json<Envelope<ChangeResult>>, Problem> {
    check_app_name(&app)?;
    let part = definition(&options)?;
    let watch_id = options.watch.as_deref().unwrap_or_default();
    if options.watch.is_some() && ChangeId::from_hex(watch_id).is_none() {
        return Err(Problem::invalid("a watch's ID has 32 hexadecimal digits").at("watch"));
    }
    let subject = format!("{app}/{part:?}/{watch_id}");

    let look = move |view: View<'_>, watch: &mut ResultWatch| match view.watch_definition(&app, &part, watch) {
        Some(result) => Ok(Some(result)),
        None if view.app_spec(&app).is_none() => Err(no_such_app(&app)),
        None => Err(Problem::not_found(format!("a selected service of app {app}")).at("services")),
    };
    let result = wait(&api, &subject, options.timeout_ms, look).await;

    // The next request asks about the definition of its own time.
    if !matches!(&result, Ok(Some(result)) if !ends_wait(result)) {
        api.result_watches.forget(api.namespace(), &subject);
    }
    api.answer_with(result?.ok_or_else(Problem::going_down)?).await
}

fn definition(options: &DefinitionOptions) -> Result<Definition, Problem> {
    match (&options.services, &options.task, &options.after) {
        (services, None, None) => {
            let names = services.iter().flat_map(|names| names.split(',')).filter(|name| !name.is_empty());
            Ok(Definition::Services(names.map(str::to_string).collect()))
        }
        (None, Some(task), Some(after)) => {
            let no_task = || Problem::invalid("name the task as SERVICE.SLOT").at("task");
            let no_claim = || Problem::invalid("a claim's ID has 32 hexadecimal digits").at("after");
            let (service, slot) = task.split_once('.').ok_or_else(no_task)?;
            let after = ClaimId::from_hex(after).ok_or_else(no_claim)?;
            Ok(Definition::Task { service: service.to_string(), slot: slot.to_string(), after })
        }
        _ => Err(Problem::invalid("`task` and `after` require each other, and exclude `services`").at("query")),
    }
}

/// Whether the change has ended, or only a user can take it further.
fn ends_wait(result: &ChangeResult) -> bool {
    result.state != ChangeState::Open || !result.awaits_promotion.is_empty() || !result.paused.is_empty()
}

/// Repeats `look` until its result ends the wait or the time is up, and returns the last one. The judge depends on
/// time as well as on records, so no notification could replace the repetition.
async fn wait<F>(api: &Shared, subject: &str, timeout_ms: Option<u64>, look: F) -> Result<Option<ChangeResult>, Problem>
where
    F: Fn(View<'_>, &mut ResultWatch) -> Result<Option<ChangeResult>, Problem> + Send + Sync + 'static,
{
    let _follower = api.follower()?;
    let began = Instant::now();
    let deadline = began + Duration::from_millis(timeout_ms.unwrap_or(WAIT_MS).min(WAIT_MS_MAX));

    let look = Arc::new(look);
    let mut held = None;
    loop {
        let watch = api.result_watches.renew(api.namespace(), subject, held.take());
        held = Some(watch.clone());

        let look = look.clone();
        let asked = Instant::now();
        let read = api.read(move |view| {
            let mut watch = watch.lock().unwrap_or_else(PoisonError::into_inner);
            (*look)(view, &mut watch)
        });
        let result = read.await??;
        if result.as_ref().is_some_and(ends_wait) || deadline <= Instant::now() {
            return Ok(result);
        }

        let pause = (began.elapsed() / 50).max(asked.elapsed() * 4).clamp(PAUSE_MIN, PAUSE_MAX);
        tokio::select! {
            () = sleep_until(deadline.min(Instant::now() + pause)) => {}
            () = api.closing.cancelled() => return Err(Problem::going_down()),
        }
    }
}
