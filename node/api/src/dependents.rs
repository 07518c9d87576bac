//! `GET /v1/dependents`: reports the users of an object, so that a client can warn before it removes the object.

use axum::Json;
use rialto_protocol::api::{Dependents, Envelope, ErrorCode, ObjectKind};
use schemars::JsonSchema;
use serde::Deserialize;

use super::Shared;
use super::cluster::machines::removal_target;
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
}

pub async fn list(
    api: Shared,
    Options(Object { kind, name, machine, force }): Options<Object>,
) -> Result<Json<Envelope<Dependents>>, Problem> {
    if kind == ObjectKind::Machine && !api.caller.is_cluster_admin {
        return Err(Problem::new(ErrorCode::Denied, "only a cluster administrator can list a machine's dependents"));
    }
    let earlier = if kind == ObjectKind::Image { api.images.earlier_uses().await? } else { Default::default() };
    api.answer(move |view| match kind {
        ObjectKind::App => Ok(view.app_dependents(&name)),
        ObjectKind::Image => {
            let mut found = view.image_dependents(&name);
            found.warnings = view.image_removal_warnings(&name, &earlier);
            Ok(found)
        }
        ObjectKind::Login => Ok(view.login_dependents(&name)),
        ObjectKind::Machine => Ok(view.machine_dependents(&removal_target(view, &name, force)?.0)),
        ObjectKind::Secret if !view.has_secret(&name) => Ok(Dependents::default()),
        ObjectKind::Secret => Ok(view.secret_dependents(&name)),
        ObjectKind::Volume => {
            Ok(view.volume_dependents(&super::volumes::select(view, &name, machine.as_deref())?.volume.id))
        }
        _ => Err(Problem::invalid(format!("{} has no dependents", kind.name())).at("kind")),
    })
    .await
}
