//! A small grammar for the commands that scripts call in loops. Building the whole grammar takes milliseconds.

use std::ffi::OsString;

use clap::{Args as _, Command, CommandFactory, Subcommand};

use super::{Cp, Exec, Inspect, Lock, Locks, Logs, Port, Ps, Rm, Root, Run, Scale, Status, Wait};

type Augment = fn(Command) -> Command;

const COMMANDS: [(&str, Augment); 13] = [
    ("run", Run::augment_args),
    ("ps", Ps::augment_args),
    ("inspect", Inspect::augment_args),
    ("logs", Logs::augment_args),
    ("exec", Exec::augment_args),
    ("cp", Cp::augment_args),
    ("port", Port::augment_args),
    ("wait", Wait::augment_args),
    ("rm", Rm::augment_args),
    ("scale", Scale::augment_args),
    ("status", Status::augment_args),
    ("lock", |lock| Lock::augment_args(lock).hide(true)),
    ("locks", |locks| Locks::augment_subcommands(locks).subcommand_required(true).arg_required_else_help(true)),
];

/// Returns the global options, and the frequent commands that appear among `words`. A line that this grammar accepts means
/// the same in the whole grammar. Its help and its errors are incomplete.
pub(super) fn grammar(words: &[OsString]) -> Command {
    let named = COMMANDS.iter().filter(|(name, _)| words.iter().any(|word| word == name));
    Root::<()>::command().subcommands(named.map(|(name, augment)| augment(Command::new(name))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::Args;

    #[test]
    fn each_command_is_that_of_the_whole_grammar() {
        let whole = Args::command();
        for (name, _) in COMMANDS {
            let small = grammar(&[name.into()]);
            let [small, whole] =
                [&small, &whole].map(|root| root.find_subcommand(name).unwrap().clone().display_order(0));
            assert_eq!(format!("{small:?}"), format!("{whole:?}"));
        }
    }
}
