//! The top-level help page: command headings, exit codes and environment variables.
//!
//! clap lists all subcommands under one heading, so this module supplies its own help template.

use std::convert::identity;
use std::ffi::OsString;
use std::fmt::Write;

use clap::error::ErrorKind;
use clap::{Arg, Command, FromArgMatches};

use super::{Args, CliCommand, frequent, regular, run};

/// The headings of `rialto --help` and the commands under each, in display order.
pub(super) const HEADINGS: &[(&str, &[&str])] = &[
    (
        "Apps",
        &[
            "deploy", "plan", "config", "check", "app", "inspect", "scale", "restart", "stop", "start", "rm", "down",
            "wait",
        ],
    ),
    ("Revisions", &["history", "rollback", "rollout", "source"]),
    ("Web traffic", &["route", "address"]),
    (
        "Tasks",
        &[
            "run",
            "job",
            "framework",
            "ps",
            "logs",
            "log-receiver",
            "exec",
            "attach",
            "cp",
            "port",
            "port-forward",
            "stats",
            "top",
            "usage",
            "advise",
        ],
    ),
    ("Images and data", &["image", "registry", "volume", "snapshot", "backups", "secret"]),
    (
        "Cluster",
        &[
            "status",
            "machine",
            "pool",
            "invite",
            "upgrade",
            "events",
            "notify",
            "explain",
            "simulate",
            "forecast",
            "rebalance",
            "doctor",
            "ui",
        ],
    ),
    ("Users and quotas", &["namespace", "token", "sso", "whoami", "audit"]),
    ("Locks and elections", &["locks", "elect"]),
    ("Other", &["context", "version", "completion"]),
];

/// The commands of `rialto -h`, which must fit into a terminal of 24 lines and 80 columns.
const EVERYDAY: [(&str, &str); 16] = [
    ("deploy", "Create or update an app from its Compose file"),
    ("plan", "Show the changes that a deploy would make"),
    ("check", "Say whether an app is safe, and how to make it so"),
    ("ps", "List tasks"),
    ("logs", "Print the output of tasks, services or apps"),
    ("exec", "Run a command in a task"),
    ("run", "Run a container somewhere in the cluster"),
    ("scale", "Set the number of replicas of a service"),
    ("restart", "Restart apps, services or tasks"),
    ("rollback", "Return an app or a service to an earlier revision"),
    ("rm", "Remove apps"),
    ("status", "Show a summary of the cluster"),
    ("machine", "Add, list, drain and remove machines"),
    ("volume", "List, move and restore volumes"),
    ("backups", "Back up the cluster, an app or a volume"),
    ("ui", "Open the dashboard"),
];

/// The exit codes of most commands.
pub(super) const EXIT_CODES: &[(&str, &str)] = &[
    ("0", "Success"),
    ("1", "Failure"),
    ("2", "Invalid command line"),
    ("3", "App, task, machine, image or file not found"),
    ("4", "Request rejected or invalid"),
    ("5", "No peer is reachable"),
    ("6", "Timed out"),
    ("7", "No known machine could ever run the task"),
];

/// Introduces [`CHILD_EXIT_CODES`].
pub(super) const CHILD_EXIT: &str =
    "`run`, `exec`, `locks run` and `elect` exit with the code of their command, or with:";

/// The exit codes of the commands that run another program.
pub(super) const CHILD_EXIT_CODES: &[(&str, &str)] = &[
    ("124", "The lock or leadership was not acquired in time"),
    ("125", "Rialto failed, or the lock was lost; the cause is on stderr"),
    ("126", "The program could not be started"),
    ("127", "The program was not found"),
    ("128+n", "Terminated by signal n; 130 after Ctrl-C"),
];

/// The environment variables that `rialto` reads.
pub(super) const VARIABLES: &[(&str, &str)] = &[
    ("RIALTO_CONTEXT", "Default for `--context`; overrides `RIALTO_API` and `RIALTO_SOCKET`"),
    ("RIALTO_API", "Default for `--api`; comma-separated addresses are tried in order"),
    ("RIALTO_SOCKET", "Default for `--socket`; ignored if `RIALTO_API` is set"),
    ("RIALTO_API_TOKEN", "Token from `rialto token create`, or a peer's `DATA/api-token`"),
    ("RIALTO_NAMESPACE", "Default for `--namespace`"),
    ("RIALTO_CA_CERT", "Default for `--api-ca`"),
    ("RIALTO_BACKUP_PASSPHRASE", "Passphrase for `backups enable` and `backups export`, instead of a prompt"),
    ("XDG_RUNTIME_DIR", "Non-root users try `rialto/rialto.sock` here before `/run/rialto/rialto.sock`"),
    ("XDG_DATA_HOME", "Used if `XDG_RUNTIME_DIR` is not set; defaults to `$HOME/.local/share`"),
    ("XDG_CONFIG_HOME", "Contexts are in `rialto/contexts.json` here; defaults to `$HOME/.config`"),
    ("COMPOSE_FILE", "Default for `--file`"),
    ("COMPOSE_PROJECT_NAME", "Default for `--app`"),
    ("COMPOSE_PROFILES", "Default for `--profile`"),
];

/// The width of an argument's long help, which clap indents by ten columns.
const LONG_HELP_COLUMNS: usize = 90;

/// Parses the command line of this process. `--version` prints `version`.
pub fn parse(version: &'static str) -> Result<Args, clap::Error> {
    parse_words(version, &std::env::args_os().collect::<Vec<_>>())
}

/// Parses a command line. `run` has two grammars, because it takes either an image or `--service`.
pub fn parse_words(version: &'static str, words: &[OsString]) -> Result<Args, clap::Error> {
    if let Some(words) = regular::as_help(words).or_else(|| regular::as_list(words)) {
        return parse_words(version, &words);
    }
    let parse_with = |adapt: fn(Command) -> Command| {
        let quick = adapt(frequent::grammar(words).version(version)).try_get_matches_from(words);
        match quick.and_then(|mut matches| Args::from_arg_matches_mut(&mut matches)) {
            Err(error) if error.kind() != ErrorKind::DisplayVersion => {}
            parsed => return parsed,
        }
        let mut command = adapt(command().version(version));
        if !words.iter().any(|word| word == "--help") {
            let template = short_template(&command);
            command = command.help_template(template);
        }
        let mut matches = command.try_get_matches_from_mut(words)?;
        Args::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))
    };
    if !words.iter().any(|word| word == "run") {
        return parse_with(identity);
    }
    let has_service = words.iter().any(|word| word.as_encoded_bytes().starts_with(b"--service"));
    let of_service = match has_service.then(|| parse_with(run::without_image)) {
        Some(Ok(args)) if matches!(&args.subcommand, CliCommand::Run(run) if run.service.is_some()) => return Ok(args),
        other => other.and_then(Result::err).filter(clap::Error::use_stderr),
    };
    // The help and the other errors come from the grammar that is documented.
    let of_release = parse_with(run::as_released).or_else(|_| parse_with(run::without_batch));
    let of_image = of_release.or_else(|_| parse_with(run::without_service));
    of_image.or_else(|_| of_service.map_or_else(|| parse_with(identity), Err))
}

/// Returns the grammar with the grouped help page.
pub(super) fn command() -> Command {
    let command = wrap_long_help(regular::grammar());
    let template = template(&command);
    command.help_template(template)
}

fn short_template(command: &Command) -> String {
    let header = command.get_styles().get_header();
    let literal = command.get_styles().get_literal();
    let mut text =
        format!("{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Everyday commands:{header:#}\n");
    for (name, summary) in EVERYDAY {
        let _ = writeln!(text, "  {literal}{name:8}{literal:#}  {summary}");
    }
    text + "\n`rialto --help` lists all commands, and `rialto COMMAND --help` has examples."
}

fn template(command: &Command) -> String {
    let (header, literal) = (command.get_styles().get_header(), command.get_styles().get_literal());
    let rows = |rows: &[(&str, &str)], width: usize| -> String {
        rows.iter().map(|(name, text)| format!("  {literal}{name:width$}{literal:#}  {text}\n")).collect()
    };
    let widest = |rows: &[(&str, &str)]| rows.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
    let name_width = command.get_subcommands().map(|one| one.get_name().len()).max().unwrap_or(0);

    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_string();
    for (heading, names) in HEADINGS {
        let _ = writeln!(text, "\n{header}{heading}:{header:#}");
        for one in names.iter().filter_map(|name| command.find_subcommand(name)) {
            text +=
                &rows(&[(one.get_name(), &one.get_about().map(ToString::to_string).unwrap_or_default())], name_width);
        }
    }
    let code_width = widest(CHILD_EXIT_CODES);
    let _ = write!(text, "\n{header}Options:{header:#}\n{{options}}\n");
    let _ = write!(text, "\n{header}Environment:{header:#}\n{}", rows(VARIABLES, widest(VARIABLES)));
    let _ = write!(text, "\n{header}Exit codes:{header:#}\n{}", rows(EXIT_CODES, code_width));
    let _ = write!(text, "\n  {CHILD_EXIT}\n{}", rows(CHILD_EXIT_CODES, code_width));
    text + "\nRun `rialto COMMAND --help` for a command's options and examples."
}

/// Wraps the long help of every argument. clap wraps text only with its `wrap_help` feature.
fn wrap_long_help(command: Command) -> Command {
    let wrap_argument = |argument: Arg| match argument.get_long_help().map(ToString::to_string) {
        Some(help) => argument.long_help(wrap(&help, LONG_HELP_COLUMNS)),
        None => argument,
    };
    command.mut_args(wrap_argument).mut_subcommands(wrap_long_help)
}

/// Breaks each line of `text` at spaces so that it fits into `columns`.
fn wrap(text: &str, columns: usize) -> String {
    let mut lines: Vec<String> = Vec::new();
    for paragraph in text.lines() {
        let mut line = String::new();
        for word in paragraph.split_whitespace() {
            if !line.is_empty() && line.len() + 1 + word.len() > columns {
                lines.push(std::mem::take(&mut line));
            }
            line += if line.is_empty() { "" } else { " " };
            line += word;
        }
        lines.push(line);
    }
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_is_under_exactly_one_heading() {
        let mut command = command();
        let visible = command.get_subcommands().filter(|one| !one.is_hide_set());
        let mut visible: Vec<String> = visible.map(|one| one.get_name().to_string()).collect();
        let mut listed: Vec<&str> = HEADINGS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        visible.sort();
        listed.sort_unstable();
        assert_eq!(listed, visible);

        let page = command.render_help().to_string();
        for (heading, names) in HEADINGS {
            let (_, section) = page.split_once(&format!("\n{heading}:\n")).expect(heading);
            let shown: Vec<&str> = section.lines().map_while(|line| line.split_whitespace().next()).collect();
            assert_eq!(shown, *names, "{page}");
        }
    }

    #[test]
    fn the_short_help_fits_one_screen_and_the_long_help_has_all_commands() {
        let page = |line: &str| crate::args::tests::read(line).unwrap_err().to_string();
        for short in [page("-h"), page("")] {
            assert!(short.lines().count() < 24 && short.lines().all(|line| line.len() <= 80), "{short}");
        }
        for (name, _) in EVERYDAY {
            assert!(HEADINGS.iter().any(|(_, names)| names.contains(&name)), "{name}");
        }
        let long = page("--help");
        for name in HEADINGS.iter().flat_map(|(_, names)| *names) {
            assert!(long.contains(&format!("\n  {name} ")), "{name}");
        }
    }

    #[test]
    fn every_command_and_argument_has_help() {
        fn check(command: &Command) {
            assert!(command.get_about().is_some(), "{}", command.get_name());
            for argument in command.get_arguments() {
                assert!(argument.get_help().is_some(), "{} {}", command.get_name(), argument.get_id());
            }
            command.get_subcommands().for_each(check);
        }
        check(&command());
    }

    #[test]
    fn long_help_is_wrapped_between_words() {
        assert_eq!(wrap("one two three\n\nunbreakable x", 7), "one two\nthree\n\nunbreakable\nx");
    }
}
