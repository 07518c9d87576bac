//! `GET /v1/dependents`: reports the users of an object, so that a client can warn before it removes the object.

use axum::Json;
use rialto_operations::forwarding::LogReceiver;
use rialto_operations::sources::Source;
use rialto_protocol::api::{Dependent, Dependents, Envelope, ErrorCode, ObjectKind};
use rialto_protocol::model::namespace::{cli_for, qualify};
use rialto_protocol::view::View;
use schemars::JsonSchema;
use serde::Deserialize;

use super::Shared;
use super::cluster::machines::foresee_removal;
use super::http::error::Problem;
use super::http::extract::{Options, switch};

/// The query. `machine` and `force` select the object as they do in the request that removes it.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Object {
    kind: ObjectKind,
    /// The name of the object.
    name: String,
    /// For a volume, the machine that holds it.
    machine: Option<String>,
    /// Selects the object as a forced removal does.
    #[serde(default, deserialize_with = "switch")]
    force: bool,
    /// For a machine, describes a removal that keeps its tokens. The request fails if the cluster cannot keep them.
    #[serde(default, deserialize_with = "switch")]
    keep_tokens: bool,
}

pub async fn list(
    api: Shared,
    Options(Object { kind, name, machine, force, keep_tokens }): Options<Object>,
) -> Result<Json<Envelope<Dependents>>, Problem> {
    if kind == ObjectKind::Machine && !api.caller.is_cluster_admin {
        return Err(Problem::new(ErrorCode::Denied, "only a cluster administrator can list a machine's dependents"));
    }
    let earlier = if kind == ObjectKind::Image { api.images.earlier_uses().await? } else { Default::default() };
    api.answer(move |view| match kind {
        ObjectKind::App => Ok(of_app(view, &name)),
        ObjectKind::Image => {
            let mut found = view.image_dependents(&name);
            found.warnings = view.image_removal_warnings(&name, &earlier);
            Ok(found)
        }
        ObjectKind::Login => Ok(view.login_dependents(&name)),
        ObjectKind::Machine => Ok(foresee_removal(view, &name, force, keep_tokens)?.2),
        ObjectKind::Secret if !view.has_secret(&name) => Ok(Dependents::default()),
        ObjectKind::Secret => Ok(of_secret(view, &name)),
        ObjectKind::Volume => {
            Ok(view.volume_dependents(&super::volumes::removal_target(view, &name, machine.as_deref())?.volume.id))
        }
        _ => Err(Problem::invalid(format!("{} has no dependents", kind.name())).at("kind")),
    })
    .await
}

/// Adds the source that would bring the app back.
fn of_app(view: View<'_>, name: &str) -> Dependents {
    let mut found = view.app_dependents(name);
    if view.setting::<Source>(view.current_namespace(), name).is_some() {
        let cli = cli_for(view.current_namespace());
        found.warnings.push(format!("source {name} deploys the app again; `{cli} source rm {name}` ends that"));
    }
    found
}

/// Adds the settings that the brain does not read.
fn of_secret(view: View<'_>, name: &str) -> Dependents {
    let mut found = view.secret_dependents(name);
    for source in view.settings_in::<Source>(view.current_namespace()) {
        let spec = &source.value.spec;
        if spec.secrets().into_iter().any(|(_, secret)| secret == name) {
            found.dependents.push(Dependent::named(format!("source {}", source.name)));
        }
    }
    let stored = qualify(view.current_namespace(), name);
    for receiver in view.settings::<LogReceiver>() {
        if receiver.value.secret().as_ref() == Some(&stored) {
            found.dependents.push(Dependent::named(format!("log receiver {}", receiver.name)));
        }
    }
    found
}
