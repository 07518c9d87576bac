//! Hints for released command lines that look like a regular command and mean something else. They keep their meaning.

use std::ffi::OsString;

use super::{App, Args, CliCommand, LogReceiver, Notify, Source, Sso, Volume, command_words};

/// Words that a user means as a subcommand.
const VERBS: [&str; 18] = [
    "break", "create", "delete", "disable", "enable", "export", "help", "inspect", "list", "ls", "now", "remove",
    "restore", "rm", "run", "show", "status", "voters",
];

/// Returns a note on what the command line does, if its user probably means something else.
pub fn trap(args: &Args) -> Option<String> {
    let (word, meaning, regular) = match &args.subcommand {
        CliCommand::Backup(backup) => (backup.file.to_str()?, "writes a backup to a file named", "backups"),
        CliCommand::Lock(lock) => (lock.name.as_str(), "runs a program under a lock named", "locks"),
        CliCommand::App(App::Backup { app }) => (app.as_str(), "backs up an app named", "backups"),
        CliCommand::Volume(Volume::Backup { volume, .. }) => (volume.name.as_str(), "reads a volume named", "backups"),
        CliCommand::Volume(Volume::Snapshot { name, .. }) => (name.as_str(), "acts on a volume named", "snapshot"),
        _ => return misplaced_authority(args),
    };
    VERBS.contains(&word).then(|| format!("note: this command {meaning} '{word}'; {}", suggestion(regular, word)))
}

/// Returns a note for an invalid command line that has the singular of `backups` or `locks` before a verb.
pub fn misspelt_group(words: &[OsString]) -> Option<String> {
    let mut names = command_words(words).map(|(_, word)| word);
    let singular = names.next().filter(|name| ["backup", "lock"].contains(name))?;
    let verb = names.next().filter(|word| VERBS.contains(word))?;
    Some(format!("note: {}", suggestion(&format!("{singular}s"), verb)))
}

/// Returns a note for an invalid `rialto run` that takes the global `--output` for a directory.
pub fn misused_output(error: &clap::Error, words: &[OsString]) -> Option<String> {
    let is_run = command_words(words).next().is_some_and(|(_, word)| word == "run");
    let is_output = error.kind() == clap::error::ErrorKind::InvalidValue && words.iter().any(|word| word == "--output");
    (is_run && is_output).then(|| "note: --output sets the format; for a task's results, use --output-dir".into())
}

fn suggestion(group: &str, word: &str) -> String {
    let grammar = super::grammar();
    let verb = grammar.find_subcommand(group).and_then(|group| group.find_subcommand(word));
    format!("you may mean `rialto {group} {}`", verb.map_or("--help", clap::Command::get_name))
}

/// The global `--api-ca` was released as `--ca-cert`, which looks like the authority of the server that a command names.
fn misplaced_authority(args: &Args) -> Option<String> {
    if args.endpoint.ca_cert.is_none() || args.endpoint.api.is_some() || std::env::var_os("RIALTO_API").is_some() {
        return None;
    }
    let own = match &args.subcommand {
        CliCommand::Notify(Notify::Add(add)) => &add.ca,
        CliCommand::LogReceiver(LogReceiver::Add { ca, .. }) => ca,
        CliCommand::Sso(Sso::Create(add) | Sso::Add(add)) => &add.root,
        CliCommand::Source(source) => match source.as_ref() {
            Source::Add(settings) | Source::Update(settings) => &settings.repo_ca,
            _ => return None,
        },
        _ => return None,
    };
    own.is_none().then(|| "note: that CA file applies only to --api; for the server in this command, use --ca".into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::tests::read;

    #[test]
    fn a_verb_in_the_place_of_a_name_gets_a_hint() {
        for (line, hint) in [
            ("backup status", "file named 'status'; you may mean `rialto backups status`"),
            ("backup restore", "`rialto backups --help`"),
            ("lock show nightly", "`rialto locks inspect`"),
            ("volume backup ls shop/db", "`rialto backups ls`"),
            ("volume snapshot ls", "`rialto snapshot ls`"),
            ("app backup create", "`rialto backups create`"),
            ("notify add ops --webhook https://a.example --ca-cert a.pem", "use --ca"),
        ] {
            let note = trap(&read(line).unwrap()).unwrap_or_default();
            assert!(note.contains(hint), "{line}: {note}");
        }
        for line in ["backup ./status", "backups export status", "locks run show -- true", "volume export ls", "ps"] {
            assert_eq!(trap(&read(line).unwrap()), None, "{line}");
        }
    }

    #[test]
    fn a_singular_group_gets_a_hint() {
        let note = |line: &str| misspelt_group(&line.split(' ').map(Into::into).collect::<Vec<_>>());
        assert_eq!(note("rialto -o json lock ls").unwrap(), "note: you may mean `rialto locks ls`");
        assert_eq!(note("rialto backup enable /mnt").unwrap(), "note: you may mean `rialto backups enable`");
        assert_eq!(note("rialto lock nightly"), None);
    }
}
