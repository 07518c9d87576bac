//! Selects the namespace that a command acts on.

use std::env;

use rialto_client::Client;
use rialto_protocol::model::app::is_dns_label;

use crate::exit::Failure;

const VARIABLE: &str = "RIALTO_NAMESPACE";

/// Directs `client` to the namespace from `--namespace`, or else from `RIALTO_NAMESPACE`.
///
/// # Errors
///
/// The name is invalid.
pub fn select(client: Client, flag: Option<String>) -> Result<Client, Failure> {
    let variable = || env::var_os(VARIABLE).filter(|value| !value.is_empty());
    let (source, name) = match (flag, variable()) {
        (Some(name), _) => ("--namespace", name),
        (None, Some(name)) => (VARIABLE, name.to_string_lossy().into_owned()),
        (None, None) => return Ok(client),
    };
    if !is_dns_label(&name) {
        let failure = Failure::usage(format!("{source}: {name:?} is not a valid namespace name"));
        return Err(failure.hint("use at most 63 lower-case letters, digits and hyphens"));
    }
    Ok(client.with_namespace(name))
}
