//! `POST /v1/apps/{app}/retry`: runs the failed tasks of a run again.

use rialto_protocol::api::{Envelope, ErrorCode, Retried, RetryBody};
use rialto_protocol::event::{Retry, ServiceAction};
use rialto_protocol::model::AppSpec;
use rialto_protocol::view::new_work::Work;

use super::validate::{check_app_name, check_spec};
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Json, NoOptions, Options, Segment, change_id};

pub async fn retry(
    api: Shared,
    Segment(app): Segment,
    _: Options<NoOptions>,
    Json(body): Json<RetryBody>,
) -> Result<axum::Json<Envelope<Retried>>, Problem> {
    check_app_name(&app)?;
    let change = change_id(&body.change)?;
    if body.memory_bytes == Some(0) {
        return Err(Problem::invalid("the memory must be greater than 0").at("memory_bytes"));
    }
    api.check_load(&app, Some(change), || Work::Run).await?;

    let name = body.name.as_ref().map_or_else(|| app.clone(), |rest| format!("{app}.{rest}"));
    let with_succeeded = body.with_succeeded;
    let named = app.clone();
    let reading = api.read(move |view| {
        // What a repeated request has started must not make it fail now.
        let selection = match view.tasks_to_retry(&name, with_succeeded) {
            Err(_) if view.has_change(&named, &change) => Ok(Default::default()),
            found => found,
        };
        (selection, view.app_spec(&named).map(|spec| AppSpec::clone(&spec)))
    });
    let (selection, spec) = reading.await?;
    let selection = selection?;

    let retry = Retry { tasks: selection.tasks, memory_bytes: body.memory_bytes, deadline_ms: body.deadline_ms };
    if let Some(spec) = spec
        && (retry.memory_bytes.is_some() || retry.deadline_ms.is_some())
    {
        check_limits(&api, &retry, spec).await?;
    }

    let mut tasks = Vec::new();
    for (service, slots) in &retry.tasks {
        tasks.extend(slots.keys().map(|slot| format!("{app}.{service}.{slot}")));
    }
    let changed = api.change_services(change, app, ServiceAction::Retry(retry)).await?.0.data;

    let mut retried = Retried::default();
    retried.app = changed.app;
    retried.changed = changed.changed;
    retried.copies = changed.copies;
    retried.tasks = if changed.changed { tasks } else { Vec::new() };
    retried.runs = selection.runs;
    api.answer_with(retried).await
}

/// Rejects limits that a deploy could not set, and a size that no machine has.
async fn check_limits(api: &Shared, retry: &Retry, spec: AppSpec) -> Result<(), Problem> {
    let mut spec = retry.with_limits(spec);
    check_spec(&spec)?;

    spec.services.retain(|name, _| retry.tasks.contains_key(name));
    match api.read(move |view| view.unplaceable(&spec)).await? {
        Some(short) => {
            let problem = Problem::new(ErrorCode::Unplaceable, format!("no machine can ever run these tasks: {short}"));
            Err(problem.hint("ask for less memory, or add a machine that has enough"))
        }
        None => Ok(()),
    }
}
