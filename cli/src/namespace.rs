//! Selects the namespace that a command acts on.

use std::env;
use std::sync::OnceLock;

use rialto_client::Client;
use rialto_protocol::model::app::is_dns_label;

use crate::exit::Failure;

const VARIABLE: &str = "RIALTO_NAMESPACE";

/// The value of `--namespace`.
static FLAG: OnceLock<String> = OnceLock::new();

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
    if source != VARIABLE {
        FLAG.get_or_init(|| name.clone());
    }
    Ok(client.with_namespace(name))
}

/// Repeats `--namespace` in the commands that a message suggests. Without it, they would act on another namespace.
pub fn in_suggestions(message: &str) -> String {
    FLAG.get().map_or_else(|| message.into(), |namespace| with_flag(message, namespace))
}

fn with_flag(message: &str, namespace: &str) -> String {
    const START: &str = "`rialto ";
    let mut parts = message.split(START);
    let first = parts.next().unwrap_or_default().to_string();
    parts.fold(first, |text, rest| {
        let names_one = |command: &str| command.contains("--namespace") || command.starts_with("namespace ");
        match rest.split('`').next().is_some_and(names_one) {
            true => format!("{text}{START}{rest}"),
            false => format!("{text}{START}--namespace {namespace} {rest}"),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_command_keeps_the_namespace() {
        assert_eq!(
            with_flag("run `rialto rm shop` or `rialto --namespace a ps`; `rialtod` is up", "team"),
            "run `rialto --namespace team rm shop` or `rialto --namespace a ps`; `rialtod` is up"
        );
        assert_eq!(with_flag("see `rialto namespace ls`", "team"), "see `rialto namespace ls`");
    }
}
