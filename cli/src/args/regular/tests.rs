//! The rules that keep the visible commands regular, and the released spellings that must keep their meaning.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Arg, Command};
use clap_complete::Shell;

use super::{ONLY_PLURAL, PLURALS, grammar, has_switch, visible_grammar};
use crate::args::tests::read;
use crate::args::{CliCommand, Invite, InviteAction, Route};

/// The one verb for each action that several kinds of object have.
const VERBS: [&str; 12] =
    ["create", "ls", "inspect", "status", "update", "rm", "enable", "disable", "pause", "resume", "cancel", "run"];

/// Actions that no verb above describes. Before you add one, check that it is not a synonym.
const OWN_ACTIONS: [(&str, &str); 16] = [
    ("app", "restore drill"),
    ("audit", "retention"),
    ("backups", "export rotate-password"),
    ("context", "login use connect-string root"),
    ("image", "pull import save gc"),
    ("job", "retry"),
    ("locks", "break voters force-new-group"),
    // `add` installs Rialto on a machine that exists.
    ("machine", "add drain undrain confirm declare-off unfreeze tolerance"),
    ("namespace", "rights"),
    ("notify", "test"),
    ("registry", "login logout"),
    ("rollout", "promote"),
    ("route", "renew root"),
    ("route acme", "retry"),
    ("source", "sync"),
    ("volume", "move promote scrub release export dump restore"),
];

/// The one flag for each meaning, with words that must not be used for it.
const FLAGS: [(&str, &str); 9] = [
    ("ca", "ca-cert ca-file cacert root repo-ca tls-ca"),
    ("machine", "node peer on"),
    ("yes", "confirm no-confirm assume-yes"),
    ("replace", "overwrite update"),
    ("detach", "background async"),
    ("timeout", "deadline max-time wait-timeout"),
    ("all-namespaces", "all-ns"),
    ("dry-run", "simulate preview"),
    ("revision", "rev"),
];

/// A flag with one of these names has this letter, wherever it appears.
const LETTERS: [(&str, char); 7] = [
    ("yes", 'y'),
    ("force", 'f'),
    ("detach", 'd'),
    ("all-namespaces", 'A'),
    ("watch", 'w'),
    ("follow", 'f'),
    ("env", 'e'),
];

/// Returns the visible commands below `parent` with their paths, such as `volume ls`.
fn visible<'a>(parent: &'a Command, path: &str) -> Vec<(String, &'a Command)> {
    let mut all = Vec::new();
    for command in parent.get_subcommands().filter(|one| !one.is_hide_set()) {
        let path = format!("{path} {}", command.get_name()).trim_start().to_string();
        all.extend(visible(command, &path));
        all.push((path, command));
    }
    all
}

fn flags(command: &Command) -> impl Iterator<Item = (&str, &Arg)> {
    command.get_arguments().filter(|flag| !flag.is_hide_set()).filter_map(|flag| Some((flag.get_long()?, flag)))
}

/// Returns the rules that the visible commands of a grammar break.
fn faults(root: &Command) -> Vec<String> {
    let mut faults = Vec::new();
    let commands = visible(root, "");
    let paths: BTreeSet<&str> = commands.iter().map(|(path, _)| path.as_str()).collect();
    let own = BTreeMap::from(OWN_ACTIONS);
    for (path, command) in &commands {
        let mut require = |holds: bool, rule: &str| faults.extend((!holds).then(|| format!("{path}: {rule}")));
        let name = command.get_name();
        require(command.get_visible_aliases().next().is_none(), "the help shows one spelling");
        require(!paths.contains(format!("{path}s").as_str()), "no command differs from another by an s");
        if let Some((group, _)) = path.rsplit_once(' ').filter(|_| !command.has_subcommands()) {
            let is_own = own.get(group).is_some_and(|actions| actions.split(' ').any(|action| action == name));
            require(VERBS.contains(&name) || is_own, "a subcommand is one of the shared verbs");
        }
        if command.has_subcommands() {
            let is_plural = name.ends_with('s') && !name.ends_with("ss");
            require(!is_plural || ONLY_PLURAL.contains(&name), "a group has a singular name");
        }
        if command.find_subcommand("create").is_some() && name != "backups" {
            require(command.find_subcommand("ls").is_some(), "what can be created can be listed");
            require(command.find_subcommand("rm").is_some(), "what can be created can be removed");
        }
        if command.find_subcommand("ls").is_some() && !path.contains(' ') {
            let has_plural = PLURALS.iter().any(|(group, _)| *group == name) || ONLY_PLURAL.contains(&name);
            require(has_plural || ["notify", "sso"].contains(&name), "a noun with a list has a plural");
        }
        for (one, opposite) in [("enable", "disable"), ("pause", "resume")] {
            let has = |verb: &str| command.find_subcommand(verb).is_some();
            require(has(one) == has(opposite), "a switch goes both ways");
        }
        if has_switch(command, "wait") || has_switch(command, "detach") {
            require(flags(command).any(|(long, _)| long == "timeout"), "a wait has --timeout");
        }
        for (long, flag) in flags(command) {
            let mut require = |holds: bool, rule: &str| require(holds, &format!("--{long}: {rule}"));
            let value = flag.get_value_names().and_then(|names| names.first()).map(|name| name.as_str());
            require(flag.get_visible_aliases().is_none_or(|all| all.is_empty()), "the help shows one spelling");
            for (regular, synonyms) in FLAGS {
                // The released `app restore --detach` returns only with the data restored, and programs rely on that.
                // A job's `--deadline` is the key of its app file, which limits its tasks and not the command's wait.
                let is_other_meaning =
                    matches!((path.as_str(), long), ("app restore", "background") | ("job retry", "deadline"));
                require(
                    is_other_meaning || !synonyms.split(' ').any(|synonym| synonym == long),
                    &format!("use --{regular}"),
                );
            }
            if let Some((_, letter)) = LETTERS.iter().find(|(name, _)| *name == long) {
                require(flag.get_short() == Some(*letter), &format!("its letter is -{letter}"));
            }
            let is_verb = VERBS.contains(&long) || ["list", "delete", "now", "retry"].contains(&long);
            // `run --rm` is Docker's spelling.
            require(!is_verb || path == "run", "an action is a subcommand");
            require(!long.starts_with("remove-") && !long.starts_with("rm-"), "the opposite of --x is --x-rm");
            require(long != "wait" || !flag.get_action().takes_values(), "the limit of a wait is --timeout");
            require(value != Some("DURATION") && (long != "timeout" || value == Some("TIME")), "a duration is a TIME");
            require(long != "to" || value == Some("ADDRESS"), "name the flag after its value");
        }
    }
    faults
}

#[test]
fn the_visible_commands_are_regular() {
    assert_eq!(faults(&grammar()), Vec::<String>::new());
}

#[test]
fn an_irregular_command_is_reported() {
    let flag = |name: &'static str| Arg::new(name).long(name);
    for (command, rule) in [
        (Command::new("add"), "shared verbs"),
        (Command::new("exports"), "by an s"),
        (Command::new("enable"), "both ways"),
        (Command::new("run").visible_alias("go"), "one spelling"),
        (Command::new("run").arg(flag("cacert")), "use --ca"),
        (Command::new("run").arg(flag("yes")), "its letter"),
        (Command::new("run").arg(flag("wait")), "limit of a wait"),
        (Command::new("run").arg(flag("delete")), "is a subcommand"),
    ] {
        let found = faults(&grammar().mut_subcommand("volume", |volume| volume.subcommand(command)));
        assert!(found.iter().any(|fault| fault.contains(rule)), "{rule}: {found:?}");
    }
}

#[test]
fn each_own_action_exists() {
    let root = grammar();
    let paths: BTreeSet<String> = visible(&root, "").into_iter().map(|(path, _)| path).collect();
    for (group, actions) in OWN_ACTIONS {
        for action in actions.split_whitespace() {
            assert!(paths.contains(&format!("{group} {action}")), "{group} {action}");
        }
    }
}

#[test]
fn completions_offer_only_the_regular_spellings() {
    visible_grammar().debug_assert();
    for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut visible_grammar(), "rialto", &mut script);
        let script = String::from_utf8(script).unwrap();
        assert!(["simulate", "api-ca", "label-rm", "json"].iter().all(|word| script.contains(word)), "{shell}");
        assert!(
            !["foresee", "ca-cert", "dispatch", "--now", "-l now"].iter().any(|word| script.contains(word)),
            "{shell}"
        );
    }
}

#[test]
fn help_before_a_command_shows_its_help() {
    let page = |line: &str| read(line).unwrap_err().to_string();
    assert_eq!(page("help volume ls"), page("volume ls --help"));
    assert_eq!(page("help"), page("--help"));
}

/// What a command line means, as text.
fn meaning(line: &str) -> String {
    let args = read(line).unwrap_or_else(|error| panic!("{line}: {error}"));
    let command = match args.subcommand {
        CliCommand::Forecast(forecast) => format!("{:?}", forecast.into_action()),
        CliCommand::Route(Route::Acme(acme)) => format!("{:?}", acme.into_action()),
        CliCommand::Invite(
            Invite { action: None, invitation } | Invite { action: Some(InviteAction::Create(invitation)), .. },
        ) => format!("{invitation:?}"),
        other => format!("{other:?}"),
    };
    format!("{:?} {command}", args.endpoint)
}

#[test]
fn a_released_spelling_means_the_same_as_the_regular_one() {
    for (released, regular) in [
        ("--ca-cert a.pem ps", "--api-ca a.pem ps"),
        ("address add 192.0.2.1", "address create 192.0.2.1"),
        ("backups now", "backups create"),
        ("context connect-string --root a.pem", "context connect-string --ca a.pem"),
        ("forecast", "forecast status"),
        ("forecast on", "forecast enable"),
        ("forecast auto", "forecast enable --auto"),
        ("forecast off", "forecast disable"),
        ("foresee --lose m1", "simulate --lose m1"),
        ("invite", "invite create --ttl 24h --uses 10"),
        ("invite --reusable --ttl 1h", "invite create --reusable --ttl 1h"),
        ("job dispatch a.b", "job run a.b"),
        ("lock --wait 1s a -- b", "lock --timeout 1s a -- b"),
        ("locks show a", "locks inspect a"),
        ("namespace set a --disallow b --remove-domain c", "namespace update a --allow-rm b --domain-rm c"),
        ("rollback a --to 1", "rollback a --revision 1"),
        ("route acme", "route acme status"),
        ("route acme --retry", "route acme retry"),
        ("route acme --disable", "route acme disable"),
        ("route acme --directory a --contact b --root c", "route acme enable --directory a --contact b --ca c"),
        ("route config --domain a", "route update --domain a"),
        ("source add a --repo b --repo-ca c", "source create a --repo b --ca c"),
        ("token revoke a", "token rm a"),
        ("volume move a --to m1", "volume move a --machine m1"),
    ] {
        assert_eq!(meaning(released), meaning(regular), "{released}");
    }
}

#[test]
fn a_plural_lists_and_a_stated_default_changes_nothing() {
    for (short, long) in [
        ("volumes", "volume ls"),
        ("--namespace a apps --all", "app ls --all"),
        ("routes -o json -A", "route ls -A"),
        ("backups", "backups ls"),
        ("machines drain m1", "machine drain m1"),
        ("deploy --wait", "deploy"),
        ("stop a --wait", "stop a"),
        ("scale a=1 -d", "scale a=1"),
        ("machine drain m1 --detach", "machine drain m1"),
    ] {
        assert_eq!(meaning(short), meaning(long), "{short}");
    }
    for line in
        ["deploy --wait -d", "scale a=1 --wait --detach", "scale a=1 --timeout 1s", "backups ls --target a --secret b"]
    {
        assert!(read(line).is_err(), "{line}");
    }
    let CliCommand::Run(run) = read("run web --wait").unwrap().subcommand else { panic!() };
    assert_eq!(run.command, ["--wait"]);
}
