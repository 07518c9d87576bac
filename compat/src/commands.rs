//! The commands, aliases, flags and defaults of `rialto` and `rialtod`.
//!
//! Each command has a section, such as `[rialto image rm]`, with these facts:
//!
//! | Fact | Meaning |
//! |---|---|
//! | `accepts --timeout 30s` | The parser accepts these arguments |
//! | `alias remove` | The alias selects the same command |
//! | `short -f --force` | The short flag stands for the long flag |
//! | `default --timeout 5m` | The help shows this default; `#1` stands for the first positional argument |
//! | `argument #1 required repeated` | The help shows this positional argument |
//!
//! Every probe ends with `--help`, so no command runs. The wording of the help is not recorded.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Binaries, Output, run_within};

use crate::cluster::TIMEOUT;
use crate::facts::Facts;
use crate::settings::{ADDED_SETTINGS, SETTINGS};

/// Values to try for a flag, each with the text that its help must contain. The recording keeps the first accepted one.
const SAMPLES: &[(&str, &str)] = &[
    ("<URL>", "http://peer.example:7401"),
    ("<TIME>", "30s"),
    ("<SIZE>", "512m"),
    ("<K=V>", "A=1"),
    ("<KEY=VALUE>", "A=1"),
    ("<DURATION>", "30s"),
    ("<NAME=AMOUNT", "cpus=1"),
    ("<LOWEST..HIGHEST>", "0..10"),
    ("<https://HOST:PORT>", "https://peer.example:7443"),
    ("<[SOURCE:]PATH", "files:/data"),
    ("<viewer|", "viewer"),
    ("<ROLE>", "viewer"),
    ("<CONDITION>", "node.labels.zone==a"),
    ("<NAME=COUNT>", "licence=1"),
    ("<NAME=VALUE>", "A=1"),
    ("<NAME=SECRET>", "A=sample"),
    ("<[SERVICE[:PORT]=]NAME>", "web:8000=shop.example.com"),
    ("<IP>", "192.0.2.1"),
    ("<CIDR,", "192.0.2.0/24"),
    ("<CRON>", "@daily"),
    ("<DOMAIN>", "apps.example.com"),
    ("<MAIL>", "ada@example.com"),
    ("<SOURCE:PATH", "/nonexistent/files:/data"),
    ("<TARGET>", "/nonexistent/backups"),
    ("<ok|", "ok"),
    ("<ordinary|", "spare"),
    ("", "sample"),
    ("", "1"),
    ("", "host"),
];

/// Released commands whose arguments the help now hides, each with the spelling whose help shows their defaults.
const SUCCESSORS: [(&str, &str); 1] = [("rialto invite", "rialto invite create")];

/// Released optional arguments that the help now hides, each with one of its values.
const HIDDEN_ARGUMENTS: [(&str, &str, &str); 1] = [("rialto forecast", "argument #1 optional", "auto")];

/// Walks the help of both programs and returns the facts of every command.
pub fn discover(binaries: &Binaries) -> Result<Facts> {
    let mut facts = Facts::default();
    let mut pending = vec!["rialto".to_owned(), "rialtod".to_owned(), "rialtod join".to_owned()];
    while let Some(command) = pending.pop() {
        // The short help of `rialto` has only the everyday commands.
        let flag = if command == "rialto" { "--help" } else { "-h" };
        for entry in parse_help(&probe(binaries, &format!("{command} {flag}"))?.ok()?.stdout) {
            facts.add(&command, entry.facts());
            match &entry.kind {
                Kind::Command(name) => {
                    let subcommand = format!("{command} {name}");
                    let aliases = entry.list("alias").chain(entry.list("aliases"));
                    facts.add(&subcommand, aliases.map(|alias| format!("alias {alias}")));
                    pending.push(subcommand);
                }
                Kind::Flag { short, long, takes_value } => {
                    for flag in short.iter().chain([long]) {
                        let accepted = accepted_uses(binaries, &command, flag, takes_value.then_some(&entry))?;
                        facts.add(&command, accepted.iter().map(|arguments| format!("accepts {arguments}")));
                    }
                }
                Kind::Argument { .. } => {
                    for value in entry.list("possible values") {
                        facts.add(&command, [format!("accepts {value}")]);
                    }
                }
            }
        }
    }
    Ok(facts)
}

/// Returns the uses of a flag that the parser accepts: one for each possible value, or one with a sample value.
fn accepted_uses(binaries: &Binaries, command: &str, flag: &str, with_value: Option<&Entry>) -> Result<Vec<String>> {
    let Some(entry) = with_value else { return Ok(vec![flag.to_owned()]) };
    let possible: Vec<String> = entry.list("possible values").map(|value| format!("{flag} {value}")).collect();
    if !possible.is_empty() {
        return Ok(possible);
    }
    let settings = SETTINGS.iter().chain(ADDED_SETTINGS);
    let settings = settings.filter(|(name, ..)| command.starts_with("rialtod") && flag == format!("--{name}"));
    let samples = SAMPLES.iter().filter(|(hint, _)| entry.text.contains(hint)).map(|(_, value)| *value);
    for value in settings.map(|(_, value, _)| *value).chain(samples) {
        if probe(binaries, &format!("{command} {flag} {value} --help"))?.code == 0 {
            return Ok(vec![format!("{flag} {value}")]);
        }
    }
    anyhow::bail!("`{command} {flag}` accepts no sample value; add one to SAMPLES")
}

/// Returns the recorded facts that still hold. The layout of the command list in the help does not matter.
pub fn confirm(binaries: &Binaries, recorded: &Facts) -> Result<Facts> {
    let mut confirmed = Facts::default();
    for (command, facts) in &recorded.sections {
        let short_help = probe(binaries, &format!("{command} -h"))?.stdout;
        let successor = SUCCESSORS.iter().find(|(released, _)| released == command);
        let shown_by = successor.map_or(command.as_str(), |(_, successor)| successor);
        let long_help = probe(binaries, &format!("{shown_by} --help"))?.stdout;
        let entries = [&short_help, &long_help].into_iter().flat_map(|help| parse_help(help));
        let shown: BTreeSet<String> = entries.flat_map(|entry| entry.facts()).collect();
        for fact in facts {
            let hidden = HIDDEN_ARGUMENTS.iter().find(|(released, hidden, _)| released == command && hidden == fact);
            let probed = hidden.map_or(fact.clone(), |(.., value)| format!("accepts {value}"));
            let holds = match probed.split_once(' ') {
                Some(("accepts", arguments)) => probe(binaries, &format!("{command} {arguments} --help"))?.code == 0,
                Some(("alias", alias)) => {
                    let (parent, _) = command.rsplit_once(' ').context("a program has no alias")?;
                    let output = probe(binaries, &format!("{parent} {alias} -h"))?;
                    output.code == 0 && output.stdout == short_help
                }
                // An argument may become optional or repeated, because every command line that gives it still works.
                Some(("argument", _)) => [fact.clone(), fact.replace(" required", " optional")]
                    .iter()
                    .any(|fact| shown.contains(fact) || shown.contains(&format!("{fact} repeated"))),
                _ => shown.contains(fact),
            };
            confirmed.add(command, holds.then(|| fact.clone()));
        }
    }
    Ok(confirmed)
}

/// Runs a command line that asks for help.
fn probe(binaries: &Binaries, line: &str) -> Result<Output> {
    ensure!(line.ends_with(" -h") || line.ends_with(" --help"), "`{line}` would run a command");
    let mut words = line.split(' ');
    let mut command = Command::new(if words.next() == Some("rialtod") { &binaries.rialtod } else { &binaries.rialto });
    // If a broken parser runs the command anyway, it finds no peer and no settings.
    command.env_clear().env("RIALTO_SOCKET", "/nonexistent/api.sock").env("RIALTO_CONFIG", "/nonexistent/rialtod.toml");
    Ok(run_within(command.args(words), TIMEOUT)?)
}

/// One command, flag or positional argument in a help text.
#[derive(Debug)]
struct Entry {
    kind: Kind,
    /// The whole entry on one line.
    text: String,
}

#[derive(Debug)]
enum Kind {
    Command(String),
    Flag { short: Option<String>, long: String, takes_value: bool },
    Argument { position: usize, required: bool, repeated: bool },
}

impl Entry {
    /// Returns the content of an annotation such as `[default: 5m]`.
    fn annotation(&self, label: &str) -> Option<&str> {
        Some(self.text.split_once(&format!("[{label}: "))?.1.split_once(']')?.0)
    }

    fn list(&self, label: &str) -> impl Iterator<Item = &str> {
        self.annotation(label).into_iter().flat_map(|values| values.split(", "))
    }

    fn facts(&self) -> Vec<String> {
        let (name, mut facts) = match &self.kind {
            Kind::Command(_) => return Vec::new(),
            Kind::Flag { short, long, .. } => {
                (long.clone(), short.iter().map(|short| format!("short {short} {long}")).collect())
            }
            Kind::Argument { position, required, repeated } => {
                let presence = if *required { "required" } else { "optional" };
                let count = if *repeated { " repeated" } else { "" };
                (format!("#{position}"), vec![format!("argument #{position} {presence}{count}")])
            }
        };
        // A default of several words, the name of a variable or quoted text describes a value and may be reworded.
        let is_value = |default: &&str| !default.contains([' ', '_', '`']);
        facts.extend(self.annotation("default").filter(is_value).map(|default| format!("default {name} {default}")));
        facts
    }
}

/// Parses the entries of a help text that clap has formatted.
fn parse_help(help: &str) -> Vec<Entry> {
    let mut entries: Vec<Entry> = Vec::new();
    let (mut heading, mut position, mut is_open) = ("", 0, false);
    for line in help.lines().filter(|line| !line.trim().is_empty()) {
        let indent = line.len() - line.trim_start().len();
        let line = line.trim();
        // Two spaces separate the name of an entry from its description.
        let name = line.split("  ").next().unwrap_or_default();
        let kind = if indent == 0 {
            (heading, is_open) = (line, false);
            continue;
        } else if indent <= 6 && name.starts_with('-') {
            let mut words = name.split([' ', ',']).filter(|word| word.starts_with('-')).map(str::to_owned);
            let (first, second) = (words.next().unwrap_or_default(), words.next());
            let takes_value = name.contains('<');
            match second {
                Some(long) => Kind::Flag { short: Some(first), long, takes_value },
                None => Kind::Flag { short: None, long: first, takes_value },
            }
        } else if indent == 2 && heading == "Arguments:" {
            position += 1;
            Kind::Argument { position, required: name.starts_with('<'), repeated: name.ends_with("...") }
        } else if indent == 2
            && !heading.starts_with("Example")
            && name.chars().all(|c| c.is_ascii_lowercase() || c == '-')
        {
            Kind::Command(name.to_owned())
        } else {
            if let Some(entry) = entries.last_mut().filter(|_| is_open) {
                entry.text += &format!(" {line}");
            }
            continue;
        };
        entries.push(Entry { kind, text: line.to_owned() });
        is_open = true;
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_yields_arguments_short_flags_and_literal_defaults() {
        let help = "\
Arguments:
  <NAME>...  The names
  [FILE]     The file [default: -]

Options:
  -t, --timeout <TIME>  The limit [default:
                        5m]
      --name <NAME>     The name [default: a random name]

Examples:
  rialto sample [default: 1]
";
        let facts: Vec<String> = parse_help(help).iter().flat_map(Entry::facts).collect();
        let expected = [
            "argument #1 required repeated",
            "argument #2 optional",
            "default #2 -",
            "short -t --timeout",
            "default --timeout 5m",
        ];
        assert_eq!(facts, expected);
    }
}
