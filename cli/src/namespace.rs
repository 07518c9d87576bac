//! Selects the namespace that a command acts on, and repeats the selection in suggested commands.

use std::env;
use std::sync::OnceLock;

use rialto_client::Client;
use rialto_protocol::model::app::is_dns_label;

use crate::exit::Failure;

const VARIABLE: &str = "RIALTO_NAMESPACE";

/// The value of `--namespace`.
static FLAG: OnceLock<String> = OnceLock::new();
/// The value of `--context`.
static CONTEXT_FLAG: OnceLock<String> = OnceLock::new();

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

/// Notes the value of `--context`, for [`in_suggestions`].
pub fn remember_context(name: &str) {
    CONTEXT_FLAG.get_or_init(|| name.into());
}

/// Repeats `--context` and `--namespace` in the commands that a message suggests. Without them, those would act on
/// another cluster or namespace.
pub fn in_suggestions(message: &str) -> String {
    let flags = [("namespace", &FLAG), ("context", &CONTEXT_FLAG)].into_iter();
    let given = flags.filter_map(|(flag, value)| Some((flag, value.get()?)));
    given.fold(message.into(), |text, (flag, value)| with_flag(&text, flag, value))
}

/// Adds a flag to each command in backquotes, unless the command has the flag or manages what the flag selects.
fn with_flag(message: &str, flag: &str, value: &str) -> String {
    let command = |command: &str| match command.strip_prefix("rialto ") {
        Some(rest) if !rest.contains(&format!("--{flag} ")) && !rest.starts_with(&format!("{flag} ")) => {
            format!("rialto --{flag} {value} {rest}")
        }
        _ => command.into(),
    };
    let mut parts = message.split('`');
    let first = parts.next().unwrap_or_default().to_string();
    parts.fold(first, |text, part| format!("{text}`{}", part.split(" | ").map(command).collect::<Vec<_>>().join(" | ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suggested_command_keeps_the_namespace() {
        let in_team = |message| with_flag(message, "namespace", "team");
        assert_eq!(
            in_team("run `rialto rm shop` or `rialto --namespace a ps`; `rialtod` is up"),
            "run `rialto --namespace team rm shop` or `rialto --namespace a ps`; `rialtod` is up"
        );
        assert_eq!(in_team("see `rialto namespace ls`"), "see `rialto namespace ls`");
        assert_eq!(in_team("`cat a | rialto image import -`"), "`cat a | rialto --namespace team image import -`");
    }

    #[test]
    fn a_suggested_command_keeps_the_context() {
        assert_eq!(
            with_flag("`rialto namespace ls` or `rialto context ls`", "context", "prod"),
            "`rialto --context prod namespace ls` or `rialto context ls`"
        );
    }
}
