//! Generates `docs/reference/cli-reference.md` from the clap definitions and checks that the page is current.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use clap::{Arg, ArgAction, Command};

use super::help::{CHILD_EXIT, CHILD_EXIT_CODES, EXIT_CODES, HEADINGS, VARIABLES};

const REGENERATE: &str = "RIALTO_WRITE=1 cargo test --workspace --lib reference";

fn page() -> String {
    let mut root = super::grammar();
    root.build();
    let commands = |names: &[&str]| -> Vec<&Command> {
        names.iter().map(|name| root.find_subcommand(name).expect("headings list only real commands")).collect()
    };

    let mut page = format!(
        "# CLI reference\n\n\
         <!-- Generated from cli/src/args. Regenerate with: {REGENERATE} -->\n\n\
         This page lists every command and option of `rialto`. `rialto COMMAND --help` prints the same text.\n\
         For an introduction, see the [CLI guide](../start/cli.md).\n\n\
         | Group | Commands |\n|---|---|\n"
    );
    for (heading, names) in HEADINGS {
        let links: Vec<String> = names.iter().map(|name| format!("[`{name}`](#rialto-{name})")).collect();
        let _ = writeln!(page, "| {heading} | {} |", links.join(", "));
    }
    page += "\nA task is named `APP.SERVICE.SLOT`, such as `shop.web.1`. [Durations and sizes](units.md) look like\n\
             `1h30m` and `2Gi`.\n";
    page += "\n## Global options\n\nEvery command accepts these options, except that `--version` stands alone.\n";
    page += &arguments(&root, root.get_arguments());
    page += "\n## Environment variables\n";
    page += &table("Variable", VARIABLES);
    page += "\n## Exit codes\n";
    page += &table("Code", EXIT_CODES);
    let _ = writeln!(page, "\n{CHILD_EXIT}");
    page += &table("Code", CHILD_EXIT_CODES);
    for (heading, names) in HEADINGS {
        let _ = writeln!(page, "\n## {heading}");
        for command in commands(names) {
            section(&mut page, command, "rialto", 3);
        }
    }
    page
}

fn table(header: &str, rows: &[(&str, &str)]) -> String {
    let rows: String = rows.iter().map(|(name, text)| format!("| `{name}` | {text} |\n")).collect();
    format!("\n| {header} | Meaning |\n|---|---|\n{rows}")
}

/// Appends the section of a command, followed by those of its subcommands.
fn section(page: &mut String, command: &Command, parent: &str, level: usize) {
    let path = format!("{parent} {}", command.get_name());
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    let _ = writeln!(page, "\n{} {path}\n\n{about}.", "#".repeat(level));

    let usage = command.clone().render_usage().to_string();
    let _ = writeln!(page, "\n```text\n{}\n```", usage.trim_start_matches("Usage: "));

    let is_own = |argument: &&Arg| !argument.is_global_set() && argument.get_id() != "help";
    *page += &arguments(command, command.get_arguments().filter(is_own));

    let after_help = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let (examples, notes) = after_help.split_once("\n\n").unwrap_or((&after_help, ""));
    if !notes.is_empty() {
        let _ = writeln!(page, "\n{notes}");
    }
    let examples: String = examples.lines().skip(1).map(|line| format!("{}\n", line.trim_start())).collect();
    let _ = writeln!(page, "\n```sh\n{examples}```");

    for subcommand in command.get_subcommands().filter(|one| !one.is_hide_set() && one.get_name() != "help") {
        section(page, subcommand, &path, level + 1);
    }
}

/// Returns a table of arguments, positional ones first, or nothing if there are none.
fn arguments<'a>(command: &Command, arguments: impl Iterator<Item = &'a Arg>) -> String {
    let mut arguments: Vec<&Arg> = arguments.filter(|argument| !argument.is_hide_set()).collect();
    arguments.sort_by_key(|argument| !argument.is_positional());
    let row = |argument: &&Arg| {
        let cells = [format!("`{}`", syntax(argument)), description(command, argument)];
        format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "))
    };
    let rows: String = arguments.iter().map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Description |\n|---|---|\n{rows}") }
}

fn syntax(argument: &Arg) -> String {
    match argument.get_short() {
        Some(short) => format!("-{short}, {argument}"),
        None => argument.to_string(),
    }
}

fn description(command: &Command, argument: &Arg) -> String {
    let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
    let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
    let help = help.trim_end_matches('.');
    // A default that is computed at run time is written in the help text, in clap's notation.
    let mut text = match help.strip_suffix(']').and_then(|help| help.split_once(" [default: ")) {
        Some((help, default)) => format!("{help}. Default: {default}."),
        None => format!("{help}."),
    };
    let mut add = |label: &str, values: Vec<String>| {
        if !values.is_empty() {
            let _ = write!(text, " {label} `{}`.", values.join("`, `"));
        }
    };
    if argument.get_action().takes_values() {
        add("Values:", argument.get_possible_values().iter().map(|value| value.get_name().into()).collect());
        add("Default:", argument.get_default_values().iter().map(|value| value.to_string_lossy().into()).collect());
    }
    let mut conflicts = command.get_arg_conflicts_with(argument);
    conflicts.retain(|other| !other.is_hide_set());
    let name = |other: &&Arg| other.get_long().map_or_else(|| other.to_string(), |long| format!("--{long}"));
    add("Conflicts with", conflicts.iter().map(name).collect());
    if !argument.is_positional() && matches!(argument.get_action(), ArgAction::Append) {
        text += " Repeatable.";
    }
    text
}

#[test]
fn the_reference_page_is_up_to_date() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/cli-reference.md");
    let page = page();
    if std::env::var_os("RIALTO_WRITE").is_some() {
        fs::write(&path, &page).unwrap();
    }
    let found = fs::read_to_string(&path).unwrap_or_default();
    assert!(found == page, "docs/reference/cli-reference.md is out of date; regenerate it with `{REGENERATE}`");
}
