//! Checks that the manual, the help and the hints in messages show only command lines and app files that parse.
//!
//! A command line must also have the regular spelling. `shell` finds the commands in a script.

mod shell;

use std::fs;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Command};
use rialto_protocol::compose::{self, Inputs, Options, ReadError, Source};

use super::{grammar, regular, run};

/// The first keys of YAML examples that configure other programs.
const FOREIGN_KEYS: [&str; 7] =
    ["scrape_configs", "permissions", "limits_config", "processors", "on", "jobs", "groups"];

/// Returns the project's files with this extension, except build output, tests and the recordings of releases.
fn files(extension: &str) -> Vec<(PathBuf, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
    let mut found = Vec::new();
    let mut pending = vec![root.to_path_buf()];
    while let Some(directory) = pending.pop() {
        for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            let is_output = name.starts_with('.') || name.starts_with("target") || name == "node_modules";
            if is_output || name.contains("tests") || path == root.join("compat") {
                continue;
            } else if path.is_dir() {
                pending.push(path);
            } else if path.extension().is_some_and(|own| own == extension) {
                found.push((path.strip_prefix(root).unwrap().into(), fs::read_to_string(&path).unwrap()));
            }
        }
    }
    assert!(!found.is_empty(), "no {extension} files");
    found
}

/// Splits Markdown into its prose and its code blocks, each with its language.
fn split(page: &str) -> (String, Vec<(&str, String)>) {
    let mut prose = String::new();
    let mut blocks = Vec::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let Some((indent, language)) = line.split_once("```").filter(|(indent, _)| indent.trim().is_empty()) else {
            prose += &format!("{line}\n");
            continue;
        };
        let body = lines.by_ref().take_while(|line| line.trim() != "```");
        blocks.push((language, body.map(|line| format!("{}\n", line.strip_prefix(indent).unwrap_or(line))).collect()));
    }
    (prose, blocks)
}

/// The commands that a text quotes in backticks.
fn quoted(text: &str) -> Vec<Vec<String>> {
    let spans = text.split("`rialto ").skip(1).filter_map(|rest| rest.split_once('`'));
    spans
        .flat_map(|(span, _)| shell::commands(&format!("rialto {}", span.replace('\n', " ").replace("\\|", "|"))))
        .collect()
}

/// Makes the hidden commands, the hidden flags and all aliases unusable.
fn only_regular(command: Command) -> Command {
    let flag = |flag: Arg| match (flag.is_hide_set(), flag.get_long()) {
        (false, _) => flag.alias(None),
        (true, Some(long)) => {
            let unusable: &str = format!("{long} ").leak();
            flag.long(unusable)
        }
        (true, None) => flag.value_parser([" "]),
    };
    // The flags of such a group are the released spellings of its subcommands.
    let is_group = command.has_subcommands() && command.get_arguments().all(Arg::is_hide_set);
    let command = if is_group { command.subcommand_required(true) } else { command };
    // `rialto man` is hidden only because packages are its users.
    let is_released = command.is_hide_set() && command.get_name() != "man";
    let unusable: &str = format!("{} ", command.get_name()).leak();
    let command = if is_released { command.name(unusable) } else { command };
    command.alias(None).mut_args(flag).mut_subcommands(only_regular)
}

fn is_placeholder(word: &str) -> bool {
    word.contains(['$', '…', '{', '*']) || word.contains("...") || word.contains(char::is_uppercase)
}

/// Parses command lines with the regular grammar, and collects the failures.
struct Parser {
    of_image: Command,
    of_service: Command,
    checked: usize,
    faults: Vec<String>,
}

impl Parser {
    fn new() -> Self {
        let regular = only_regular(grammar());
        Self { of_service: run::without_image(regular.clone()), of_image: regular, checked: 0, faults: Vec::new() }
    }

    /// A mention in a sentence may leave out arguments. A line in an example may not.
    fn check(&mut self, place: &Path, words: &[String], is_mention: bool) {
        self.checked += 1;
        let is_of_service = words.iter().any(|word| word.starts_with("--service"));
        let grammar = if is_of_service { &mut self.of_service } else { &mut self.of_image };
        let Err(error) = grammar.try_get_matches_from_mut(words) else { return };
        let culprit = [ContextKind::InvalidValue, ContextKind::InvalidSubcommand, ContextKind::InvalidArg];
        let culprit = culprit.iter().find_map(|kind| error.get(*kind)).map(ToString::to_string).unwrap_or_default();
        let is_accepted = match error.kind() {
            ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => true,
            ErrorKind::MissingRequiredArgument
            | ErrorKind::MissingSubcommand
            | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => is_mention,
            ErrorKind::InvalidValue if culprit.is_empty() => is_mention,
            ErrorKind::InvalidValue | ErrorKind::ValueValidation => is_placeholder(&culprit),
            ErrorKind::InvalidSubcommand | ErrorKind::UnknownArgument => {
                // The manual may say that a plural lists.
                let is_list = || regular::as_list(&words.iter().map(Into::into).collect::<Vec<_>>()).is_some();
                is_mention && (is_list() || is_placeholder(&culprit) && !culprit.starts_with('-'))
            }
            _ => false,
        };
        if !is_accepted {
            let cause = error.to_string().lines().next().unwrap_or_default().to_string();
            self.faults.push(format!("{}: {}: {cause}", place.display(), words.join(" ")));
        }
    }

    fn check_text(&mut self, place: &Path, text: &str) {
        quoted(text).iter().for_each(|words| self.check(place, words, true));
    }

    fn check_script(&mut self, place: &Path, script: &str) {
        shell::commands(script).iter().for_each(|words| self.check(place, words, false));
    }

    fn check_help(&mut self, command: &Command) {
        let place = Path::new(command.get_name());
        let after = command.get_after_help().map(ToString::to_string).unwrap_or_default();
        let (examples, notes) = after.split_once("\n\n").unwrap_or((&after, ""));
        self.check_script(place, examples);
        self.check_text(place, notes);
        command.get_subcommands().filter(|one| !one.is_hide_set()).for_each(|one| self.check_help(one));
    }

    #[track_caller]
    fn assert_passed(&self, at_least: usize) {
        assert!(self.faults.is_empty(), "\n{}", self.faults.join("\n"));
        assert!(self.checked >= at_least, "only {} command lines were found", self.checked);
    }
}

#[test]
fn every_command_line_of_the_manual_parses_and_is_regular() {
    let mut parser = Parser::new();
    for (path, page) in files("md") {
        let (prose, blocks) = split(&page);
        parser.check_text(&path, &prose);
        for (language, block) in blocks {
            match language {
                "sh" | "bash" => parser.check_script(&path, &block),
                "console" => parser.check_script(&path, &shell::typed(&block)),
                _ => parser.check_text(&path, &block),
            }
        }
    }
    parser.assert_passed(500);
}

#[test]
fn every_example_of_the_help_parses_and_is_regular() {
    let mut parser = Parser::new();
    parser.check_help(&grammar());
    parser.assert_passed(200);
}

#[test]
fn every_hint_in_a_message_parses_and_is_regular() {
    let mut parser = Parser::new();
    for (path, source) in ["rs", "js", "py"].into_iter().flat_map(files) {
        let product = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        let lines = product.lines().map(str::trim_start).filter(|line| !line.starts_with("//"));
        let text: String = lines.map(|line| line.strip_suffix('\\').map_or(format!("{line}\n"), Into::into)).collect();
        if !path.starts_with("chaos") && !path.starts_with("cli/src/args/manual") {
            parser.check_text(&path, &text.replace("`{cli} ", "`rialto "));
        }
    }
    parser.assert_passed(200);
}

#[test]
fn a_wrong_or_hidden_command_line_is_reported() {
    let mut parser = Parser::new();
    for line in [
        "rialto volume lst",
        "rialto volume rm",
        "rialto backup a",
        "rialto token revoke a",
        "rialto invite",
        "rialto forecast off",
        "rialto volume move a --to b",
        "rialto pool update a --pause",
        "a | X=1 rialto ps --bogus",
        "id=$(rialto logs --tail many a)",
    ] {
        parser.faults.clear();
        parser.check_script(Path::new("page"), line);
        assert_eq!(parser.faults.len(), 1, "{line}");
    }
}

/// Every file that an example names exists and is empty, and every variable is set.
struct AnyInputs;

impl Inputs for AnyInputs {
    fn read(&self, _: &str, path: &str) -> Result<Source, ReadError> {
        Ok(Source { name: path.into(), text: String::new() })
    }

    fn variable(&self, name: &str) -> Option<String> {
        (!name.starts_with("COMPOSE_")).then(|| "1".into())
    }
}

/// Returns the errors of an example, or nothing if it configures another program. An example may leave out the images.
fn app_file_faults(text: &str) -> Vec<String> {
    let first_key = text.lines().find(|line| !line.starts_with('#')).and_then(|line| line.split(':').next());
    if FOREIGN_KEYS.contains(&first_key.unwrap_or_default()) {
        return Vec::new();
    }
    let in_services = text.lines().skip_while(|line| !line.starts_with("services:")).skip(1);
    let in_services = in_services.take_while(|line| line.is_empty() || line.starts_with([' ', '#']));
    let names = in_services.filter_map(|line| line.strip_prefix("  ")?.split_once(':')).map(|(name, _)| name);
    let mut names: Vec<&str> = names.filter(|name| !name.starts_with([' ', '#'])).collect();
    if names.is_empty() {
        names.push("any");
    }
    let images: String = names.iter().map(|name| format!("  {name}: {{image: any}}\n")).collect();
    let base = Source { name: "base".into(), text: format!("services:\n{images}") };
    let example = Source { name: "example".into(), text: text.into() };
    let problems = compose::load_files(vec![base, example], &Options::default(), &AnyInputs).err().unwrap_or_default();
    problems.iter().map(ToString::to_string).collect()
}

#[test]
fn every_app_file_of_the_manual_parses() {
    let mut faults = Vec::new();
    let mut checked = 0;
    for (path, page) in files("md") {
        for (language, block) in split(&page).1 {
            let examples = match language {
                "yaml" | "yml" => vec![block],
                "sh" | "bash" | "console" => shell::yaml_documents(&block),
                _ => Vec::new(),
            };
            for example in examples {
                checked += 1;
                faults.extend(app_file_faults(&example).iter().map(|fault| format!("{}: {fault}", path.display())));
            }
        }
    }
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
    assert!(checked >= 40, "only {checked} app files were found");
}

#[test]
fn a_wrong_app_file_is_reported() {
    assert_eq!(app_file_faults("services:\n  web:\n    x-rialto: {canary: 1}\n"), Vec::<String>::new());
    for text in ["services:\n  web:\n    x-rialto: {rutes: [a.test]}\n", "volumes:\n  a: {x-rialto: {copies: many}}\n"]
    {
        assert!(!app_file_faults(text).is_empty(), "{text}");
    }
}
