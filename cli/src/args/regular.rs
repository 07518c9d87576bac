//! Completes the command tree by the rules that all commands share, so that no command has to repeat them.

use std::ffi::OsString;

use clap::{Arg, ArgAction, Command, CommandFactory};

use super::{Args, command_words};

/// The groups that have a list, each with its plural. The plural is an alias, and alone it lists.
const PLURALS: [(&str, &str); 18] = [
    ("address", "addresses"),
    ("app", "apps"),
    ("context", "contexts"),
    ("framework", "frameworks"),
    ("image", "images"),
    ("invite", "invites"),
    ("job", "jobs"),
    ("log-receiver", "log-receivers"),
    ("machine", "machines"),
    ("namespace", "namespaces"),
    ("pool", "pools"),
    ("registry", "registries"),
    ("route", "routes"),
    ("secret", "secrets"),
    ("snapshot", "snapshots"),
    ("source", "sources"),
    ("token", "tokens"),
    ("volume", "volumes"),
];

/// The groups whose name is a plural, because the singular is a released command that takes any word as a name.
const ONLY_PLURAL: [&str; 2] = ["backups", "locks"];

/// Returns the whole grammar.
pub fn grammar() -> Command {
    Args::command().mut_subcommands(|command| complete(with_plural(command)))
}

fn with_plural(group: Command) -> Command {
    let found = PLURALS.iter().find(|(name, _)| *name == group.get_name());
    match found {
        Some((_, plural)) => group.alias(plural),
        None => group,
    }
}

fn complete(command: Command) -> Command {
    with_both_ways_to_wait(command).mut_subcommands(complete)
}

/// Adds the opposite of `--detach` or `--wait`. It states the default, so a script need not know which one that is.
fn with_both_ways_to_wait(command: Command) -> Command {
    // `rialto run` passes unknown flags to its program, and a `status` starts no work.
    let takes_program = command.get_arguments().any(Arg::is_trailing_var_arg_set);
    if takes_program || command.get_name() == "status" {
        return command;
    }
    let default = |name: &'static str, opposite: &'static str| {
        Arg::new(name).long(name).action(ArgAction::SetTrue).conflicts_with(opposite)
    };
    if has_switch(&command, "detach") {
        command.arg(default("wait", "detach").help("Wait for the result; this is the default"))
    } else if has_switch(&command, "wait") {
        command.arg(default("detach", "wait").short('d').help("Do not wait; this is the default"))
    } else {
        command
    }
}

fn has_switch(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|flag| flag.get_long() == Some(name) && !flag.get_action().takes_values())
}

/// If a command line has a plural without a verb, such as `rialto volumes -o json`, returns it with the verb `ls`.
pub(super) fn as_list(words: &[OsString]) -> Option<Vec<OsString>> {
    let mut names = command_words(words);
    let (at, name) = names.next()?;
    let is_plural = ONLY_PLURAL.contains(&name) || PLURALS.iter().any(|(_, plural)| *plural == name);
    let asks_for_help = words.iter().any(|word| word == "-h" || word == "--help");
    if !is_plural || asks_for_help || names.next().is_some() {
        return None;
    }
    let mut words = words.to_vec();
    words.insert(at + 1, "ls".into());
    Some(words)
}

#[cfg(test)]
mod tests;
