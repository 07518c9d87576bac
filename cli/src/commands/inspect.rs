//! `rialto inspect`: prints the details of any object as JSON.

use clap::ValueEnum;
use rialto_client::{Client, Error};
use rialto_protocol::api::credentials;
use rialto_protocol::api::{Envelope, ErrorCode, present};
use rialto_protocol::model::ServiceSpec;
use serde::Serialize;
use serde_json::{Value, json};

use crate::args::{Format, Inspect, InspectKind};
use crate::exit::{Exit, Failure};
use crate::name::Name;
use crate::output::Output;

pub async fn inspect(client: &Client, out: Output, inspect: Inspect) -> Result<(), Failure> {
    let is_masked = out.format == Format::Table && !inspect.show_secrets;
    let kinds = inspect.kind.as_ref().map_or(InspectKind::value_variants(), std::slice::from_ref);
    let (mut found, mut missing) = (Vec::new(), Vec::new());
    for name in &inspect.names {
        let before = found.len();
        for kind in kinds {
            found.extend(match kind {
                InspectKind::App => app_or_part(client, Name::of(name), is_masked).await?.into_iter().collect(),
                InspectKind::Machine => machines(client, name).await?,
                InspectKind::Image => optional(client.image(name).await)?.iter().map(tagged("image")).collect(),
                InspectKind::Volume => {
                    optional(client.volume(name, None).await)?.iter().map(tagged("volume")).collect()
                }
            });
            if found.len() > before {
                break;
            }
        }
        // A service of the local project comes last, because an image or a volume often has the same name.
        if found.len() == before
            && kinds.contains(&InspectKind::App)
            && let Some(whole) = super::project::Project::default().complete(client, name).await?
        {
            found.extend(app_or_part(client, Name::of(&whole), is_masked).await?);
        }
        if found.len() == before {
            missing.push(name.as_str());
        }
    }
    if !found.is_empty() {
        out.data(&found, || format!("{:#}", json!(found)))?;
    }
    if missing.is_empty() {
        return Ok(());
    }
    let failure = Failure::new(Exit::NotFound, format!("{} not found", missing.join(", ")));
    Err(failure.hint("list names with `rialto ps`, `rialto machine ls`, `rialto image ls` or `rialto volume ls`"))
}

/// Returns `None` if a name does not exist, or is not valid for this kind of object.
fn optional<T>(answer: Result<Envelope<T>, Error>) -> Result<Option<T>, Error> {
    match answer {
        Err(error) if matches!(error.code(), Some(ErrorCode::NotFound | ErrorCode::Invalid)) => Ok(None),
        answer => Ok(Some(answer?.data)),
    }
}

/// Returns a function that converts an object to JSON and adds its `type`.
fn tagged<T: Serialize>(kind: &'static str) -> impl Fn(&T) -> Value {
    move |object: &T| {
        let mut value = json!(object);
        value["type"] = json!(kind);
        value
    }
}

async fn machines(client: &Client, name: &str) -> Result<Vec<Value>, Error> {
    let mut machines = client.machines().await?.data.machines;
    machines.retain(|row| super::machine::is_named(row, name));
    Ok(machines.iter().map(|row| tagged("machine")(&super::machine::with_site(row))).collect())
}

/// Describes an app, one of its services or one of its tasks.
async fn app_or_part(client: &Client, name: Name<'_>, is_masked: bool) -> Result<Option<Value>, Error> {
    let app = optional(client.app(name.app).await)?;
    let Some(app) = app.filter(|app| name.check(app).is_ok()) else { return Ok(None) };
    let tasks = client.tasks(Some(name.whole), false).await?.data.tasks;
    let shown =
        |service: &ServiceSpec| if is_masked { credentials::masked_json("", json!(service)) } else { json!(service) };
    let Some(service) = name.service else {
        let mut value = tagged("app")(&app);
        for (name, service) in &app.spec.services {
            value["spec"]["services"][name] = shown(service);
        }
        if is_masked {
            value["conflicts"] = app.conflicts.iter().map(|text| credentials::masked_conflict(text)).collect();
        }
        value["tasks"] = json!(tasks);
        return Ok(Some(value));
    };
    let spec = shown(&app.spec.services[service]);
    if name.slot.is_none() {
        return Ok(Some(json!({"type": "service", "app": app.app, "service": service, "spec": spec, "tasks": tasks})));
    }
    Ok(present(&tasks).into_values().next().map(|task| {
        let mut value = tagged("task")(task);
        value["spec"] = spec;
        value
    }))
}
