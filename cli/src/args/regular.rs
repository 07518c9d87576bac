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

/// Returns the grammar without the released spellings. The generator of completions would offer them.
pub fn visible_grammar() -> Command {
    fn visible(command: &Command) -> Command {
        let flags = command.get_arguments().filter(|flag| !flag.is_hide_set()).map(copy_without_relations);
        let subcommands = command.get_subcommands().filter(|one| !one.is_hide_set()).map(visible);
        let name: &str = command.get_name().to_string().leak();
        let copy = Command::new(name).about(command.get_about().cloned().unwrap_or_default());
        copy.disable_help_subcommand(true).args(flags).subcommands(subcommands)
    }
    visible(&grammar()).version(env!("CARGO_PKG_VERSION"))
}

/// Copies what a completion needs. A requirement or a conflict could name a hidden flag.
fn copy_without_relations(flag: &Arg) -> Arg {
    let copy = Arg::new(flag.get_id()).action(flag.get_action().clone()).global(flag.is_global_set());
    let copy = copy.help(flag.get_help().cloned().unwrap_or_default()).short(flag.get_short());
    let copy = copy.long(flag.get_long().map(|long| &*long.to_string().leak()));
    match flag.get_action().takes_values() {
        true => copy.value_parser(flag.get_value_parser().clone()).value_hint(flag.get_value_hint()),
        false => copy,
    }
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

/// If a command line is `rialto help COMMAND...`, returns `rialto COMMAND... --help`.
pub(super) fn as_help(words: &[OsString]) -> Option<Vec<OsString>> {
    let (program, [first, rest @ ..]) = words.split_first()? else { return None };
    let flag = OsString::from("--help");
    (first == "help").then(|| [program].into_iter().chain(rest).chain([&flag]).cloned().collect())
}

#[cfg(test)]
mod tests;
