//! Hints for released command lines that look like a regular command and mean something else. They keep their meaning,
//! unless they would write a file in the place of that command.

use std::ffi::OsString;
use std::path::Path;

use super::{App, Args, Backups, CliCommand, Image, Job, LogReceiver, Notify, Source, Sso, Volume, command_words};
use crate::exit::Failure;

/// Words that a user means as a subcommand.
const VERBS: [&str; 28] = [
    "add",
    "break",
    "cancel",
    "check",
    "create",
    "delete",
    "disable",
    "enable",
    "export",
    "help",
    "info",
    "inspect",
    "list",
    "ls",
    "now",
    "prune",
    "remove",
    "restore",
    "rm",
    "rotate-password",
    "run",
    "schedule",
    "show",
    "start",
    "status",
    "update",
    "verify",
    "voters",
];

/// Refuses a verb after `backup`. These commands look like a noun, but their next word is a file to write.
pub fn verb_as_file(args: &Args) -> Option<Failure> {
    let (CliCommand::Backup(super::Backup { file, .. }) | CliCommand::Volume(Volume::Backup { file, .. })) =
        &args.subcommand
    else {
        return None;
    };
    let word = as_verb(file)?;

    let failure = Failure::usage(format!("this command would write a file named '{word}'; nothing was backed up"));
    Some(failure.hint(format!("{}; to write that file, name it ./{word}", suggestion("backups", word))))
}

/// Returns a note on what the command line does, if its user probably means something else.
pub fn trap(args: &Args) -> Option<String> {
    if let Some(word) = written_path(&args.subcommand).and_then(as_verb) {
        return Some(format!("warning: '{word}' is the path that this command writes to; ./{word} confirms that"));
    }

    let (word, meaning, regular) = match &args.subcommand {
        CliCommand::Lock(lock) => (lock.name.as_str(), "runs a program under a lock named", "locks"),
        CliCommand::App(App::Backup { app }) => (app.as_str(), "backs up an app named", "backups"),
        CliCommand::Volume(Volume::Backup { volume, .. }) => (volume.name.as_str(), "reads a volume named", "backups"),
        CliCommand::Volume(Volume::Snapshot { name, .. }) => (name.as_str(), "acts on a volume named", "snapshot"),
        _ => return misplaced_authority(args),
    };
    VERBS.contains(&word).then(|| format!("note: this command {meaning} '{word}'; {}", suggestion(regular, word)))
}

/// The positional argument that a command with a verb of its own writes to.
fn written_path(command: &CliCommand) -> Option<&Path> {
    match command {
        CliCommand::Backups(Backups::Export(backup)) => Some(&backup.file),
        CliCommand::Volume(Volume::Export { file, .. }) | CliCommand::Image(Image::Save { file, .. }) => Some(file),
        CliCommand::Job(Job::Fetch(fetch)) => fetch.dir.as_deref(),
        CliCommand::Man(man) => Some(&man.dir),
        _ => None,
    }
}

fn as_verb(path: &Path) -> Option<&str> {
    path.to_str().filter(|word| VERBS.contains(word))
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
            ("backups export status", "'status' is the path"),
            ("volume export shop/db ls", "./ls confirms"),
            ("image save web:1 help", "./help confirms"),
            ("job fetch sweep status", "./status confirms"),
            ("lock show nightly", "`rialto locks inspect`"),
            ("volume backup ls shop/db", "`rialto backups ls`"),
            ("volume snapshot ls", "`rialto snapshot ls`"),
            ("app backup create", "`rialto backups create`"),
            ("notify add ops --webhook https://a.example --ca-cert a.pem", "use --ca"),
        ] {
            let note = trap(&read(line).unwrap()).unwrap_or_default();
            assert!(note.contains(hint), "{line}: {note}");
        }
        for line in ["backup ./status", "backups export ./status", "locks run show -- true", "volume export ls", "ps"] {
            assert_eq!(trap(&read(line).unwrap()), None, "{line}");
        }
    }

    #[test]
    fn a_verb_after_backup_is_refused() {
        for (line, hint) in [
            ("backup create", "`rialto backups create`; to write that file, name it ./create"),
            ("backup status", "`rialto backups status`"),
            ("backup restore", "`rialto backups --help`"),
            ("volume backup shop/db now", "`rialto backups create`"),
        ] {
            let failure = verb_as_file(&read(line).unwrap()).expect(line);
            assert!(failure.hint.as_ref().is_some_and(|found| found.contains(hint)), "{line}: {failure:?}");
        }
        for line in ["backup ./create", "backup nightly", "backup -", "volume backup shop/db", "backups create"] {
            assert_eq!(verb_as_file(&read(line).unwrap()), None, "{line}");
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
