//! Refuses a secret of `basic_auth` that would admit nobody.

use std::collections::BTreeSet;

use rialto_node_proxy::table::Auth;
use rialto_protocol::model::AppSpec;

use crate::Shared;
use crate::http::error::Problem;
use crate::secrets::stored_name;

fn check(name: &str, value: &[u8]) -> Result<(), Problem> {
    match Auth::fault_of_secret(value) {
        Some(cause) => Err(Problem::invalid(format!("the secret {name} cannot serve for basic_auth: {cause}"))),
        None => Ok(()),
    }
}

/// Checks the secrets that an app's routes name. `new` has the values that the deploy sets.
pub async fn check_app(api: &Shared, app: &str, spec: &AppSpec, new: &[(String, Vec<u8>)]) -> Result<(), Problem> {
    let named = spec.routes().filter_map(|(.., route)| route.basic_auth.as_ref());
    let names: BTreeSet<String> = named.map(|secret| secret.of(app)).collect();
    for name in names {
        if let Some((_, value)) = new.iter().find(|(other, _)| *other == name) {
            check(&name, value)?;
        } else if let Ok(Some(value)) = api.secrets.read(stored_name(api, &name)?).await {
            check(&name, &value)?;
        }
    }
    Ok(())
}

/// Checks the new value of a secret if a route has its users in it.
pub async fn check_secret(api: &Shared, name: &str, value: &[u8]) -> Result<(), Problem> {
    let Err(problem) = check(name, value) else { return Ok(()) };
    let stored = stored_name(api, name)?;
    let is_used = api.read(move |view| {
        let routes = view.served_routes();
        routes.iter().any(|(_, app, route)| route.basic_auth.as_ref().is_some_and(|one| one.stored(app) == stored))
    });
    if is_used.await? { Err(problem) } else { Ok(()) }
}
