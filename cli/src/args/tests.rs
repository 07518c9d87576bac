//! Tests of argument parsing and of the help text.

use std::time::Duration;

use super::*;
use clap::CommandFactory;

pub(super) fn read(line: &str) -> Result<Args, clap::Error> {
    parse_words("1", &std::iter::once("rialto").chain(line.split_whitespace()).map(Into::into).collect::<Vec<_>>())
}

#[test]
fn clap_definitions_are_consistent() {
    help::command().debug_assert();
}

#[test]
fn arguments_after_the_image_are_the_command() {
    for (line, image, command) in [
        ("run host true", "host", vec!["true"]),
        ("run host -- true", "host", vec!["true"]),
        ("run host sh -c x -o json --memory", "host", vec!["sh", "-c", "x", "-o", "json", "--memory"]),
        ("run host --service x -T", "host", vec!["--service", "x", "-T"]),
        ("run -T host cat", "host", vec!["cat"]),
        ("run host -e A=1 -T", "host", vec!["-T"]),
        ("run host -- --help", "host", vec!["--help"]),
        ("run host echo -- a", "host", vec!["echo", "--", "a"]),
        ("-o json run -d --retries 2 web:1", "web:1", vec![]),
    ] {
        let CliCommand::Run(run) = read(line).unwrap().subcommand else { panic!("{line}") };
        assert_eq!(
            (run.image.as_deref(), run.command),
            (Some(image), command.iter().map(ToString::to_string).collect())
        );
    }
}

#[test]
fn all_arguments_after_a_service_are_the_command() {
    for (line, command) in [
        ("run --service shop.web", ""),
        ("run --service shop.web -- /bin/sh -c x", "/bin/sh -c x"),
        ("run -T --service=shop.web -e A=1 ls -d -e", "ls -d -e"),
    ] {
        let CliCommand::Run(run) = read(line).unwrap().subcommand else { panic!("{line}") };
        assert_eq!((run.service.as_deref(), &run.image), (Some("shop.web"), &None), "{line}");
        assert_eq!((run.command.join(" ").as_str(), run.detach), (command, false), "{line}");
    }
    for line in ["run --service", "run --service a.b --bogus ls", "run -tT --service a.b"] {
        assert!(read(line).is_err_and(|error| error.use_stderr()), "{line}");
    }
    assert!(read("run --service a.b --help").unwrap_err().to_string().contains("--no-tty"));
}

#[test]
fn run_flags_are_parsed() {
    let line = "run --name job --cpus 0.5 --memory 128m -e A=1 -e B=x=y -e C -p 8080:80 -p 53/udp --timeout 30s web";
    let CliCommand::Run(run) = read(line).unwrap().subcommand else { panic!() };
    assert_eq!((run.name.as_deref(), run.cpus, run.memory), (Some("job"), Some(500), Some(128 << 20)));
    let env: Vec<_> = run.env.iter().map(|v| (v.name.as_str(), v.value.as_deref())).collect();
    assert_eq!(env, [("A", Some("1")), ("B", Some("x=y")), ("C", None)]);
    assert_eq!(run.publish[0].host, Some(8080));
    assert_eq!(run.publish[1].protocol, "udp");
    assert_eq!(run.timeout, Some(Duration::from_secs(30)));
}

#[test]
fn global_flags_may_follow_the_command() {
    let args = read("ps -o json --socket /x").unwrap();
    assert_eq!((args.output, args.endpoint.socket), (Format::Json, Some("/x".into())));
}

#[test]
fn a_token_takes_the_global_namespace_or_several() {
    for (line, namespaces) in [
        ("--namespace a token create --user u --role viewer", vec!["a"]),
        ("token create --user u --role viewer --namespace a,b --namespace c", vec!["a", "b", "c"]),
    ] {
        let CliCommand::Token(Token::Create(create)) = read(line).unwrap().subcommand else { panic!("{line}") };
        assert_eq!(create.namespace, namespaces);
    }
}

#[test]
fn invalid_arguments_are_rejected() {
    for line in [
        "",
        "nothing",
        "ps --bogus",
        "ps -o xml",
        "run",
        "run --cpus x host",
        "run --cpus 0 host",
        "run --memory 5x host",
        "run --memory 1k host",
        "run -e =1 host",
        "run -p 0 host",
        "run -p 5-1 host",
        "run --gpus 0 host",
        "run --constraint zone host",
        "run -i --retries 1 host",
        "run -d --rm host",
        "machine label m2 zone",
        "run --timeout 5 host",
        "run --timeout 5s -d host",
        "run --retries -1 host",
        "run ../x",
        "exec -tT a.b sh",
        "logs --tail x a",
        "wait",
        "wait a --until never",
        "plan --yes",
        "deploy --app Shop",
        "rm",
        "rm Shop",
        "scale",
        "machine drain",
        "machine drain m2 --timeout 1m",
        "machine add",
        "machine add root@",
        "machine add root@m2:22",
        "machine add -- -oProxyCommand=x",
        "machine rm --last x m2",
        "explain",
        "explain a b",
        "foresee",
        "foresee --lose",
        "foresee --add 2",
        "foresee --add 0 --like m1",
        "foresee --add 201 --like m1",
        "foresee --like m1",
        "foresee --lose m1 --seed x",
        "foresee --deploy",
        "rebalance m1",
        "rebalance --dry-run=maybe",
        "invite --uses 0",
        "invite --reusable --uses 2",
        "invite revoke",
        "invite --ttl forever",
        "token create --user ada",
        "token create --user ada --role owner",
        "token create --user ada --cluster-admin --role viewer",
        "token revoke",
        "image import",
        "completion cmd",
    ] {
        assert!(read(line).is_err_and(|error| error.use_stderr() || line.is_empty()), "{line}");
    }
}

#[test]
fn app_commands_suggest_the_equivalent_for_a_service() {
    for (line, hint) in [
        ("rm shop.web", "`rialto stop shop.web`"),
        ("down shop.web", "`rialto stop shop.web`"),
        ("history shop.web.1", "`rialto events shop.web.1`"),
    ] {
        let message = read(line).unwrap_err().to_string();
        assert!(message.contains(hint), "{line}: {message}");
    }
}

#[test]
fn aliases_mean_the_same() {
    for line in ["up -f a -f b --yes", "deploy -f a -f b -y"] {
        let CliCommand::Deploy(deploy) = read(line).unwrap().subcommand else { panic!("{line}") };
        assert_eq!((deploy.files.file.len(), deploy.yes), (2, true));
    }
    assert!(matches!(read("diff --offline").unwrap().subcommand, CliCommand::Plan(Plan { offline: true, .. })));
    assert!(matches!(read("down").unwrap().subcommand, CliCommand::Down(Down { yes: false, .. })));
}

#[test]
fn an_invalid_run_command_is_recognized() {
    let means = |line: &str| names_runner(std::iter::once("rialto").chain(line.split_whitespace()).map(Into::into));
    assert!(means("run --bogus"));
    assert!(means("-o json --api=http://run:1 run"));
    assert!(means("--socket run run"));
    assert!(means("--namespace shop run"));
    assert!(means("locks -o json run"));
    assert!(!means("locks ls"));
    assert!(!means("ps run"));
    assert!(!means("--socket run"));
    assert!(!means(""));
}

#[test]
fn every_command_has_examples() {
    fn check(command: &clap::Command) {
        for subcommand in command.get_subcommands().filter(|one| !one.is_hide_set()) {
            let help = subcommand.get_after_help().map(ToString::to_string).unwrap_or_default();
            assert!(help.contains("Example"), "{}", subcommand.get_name());
            check(subcommand);
        }
    }
    check(&Args::command());
}

#[test]
fn lock_and_elect_arguments_are_parsed() {
    let CliCommand::Lock(lock) = read("lock --ttl 20s --wait 1m a/b -- sh -c x --wait 2s").unwrap().subcommand else {
        panic!()
    };
    assert_eq!((lock.lease.ttl, lock.wait, lock.name.as_str()), (20, Some(Duration::from_secs(60)), "a/b"));
    assert_eq!(lock.command, ["sh", "-c", "x", "--wait", "2s"]);
    let CliCommand::Elect(elect) = read("elect db --value m1").unwrap().subcommand else { panic!() };
    assert_eq!((elect.value.as_deref(), elect.command.len(), elect.lease.ttl), (Some("m1"), 0, 15));
    for line in [
        "lock a",
        "lock --no-wait --wait 1s a -- x",
        "lock --ttl 1s a -- x",
        "lock --ttl 3500ms a -- x",
        "elect db",
        "elect db --observe --value x",
        "elect db --observe -- x",
        "locks show",
        "locks break",
    ] {
        assert!(read(line).is_err(), "{line}");
    }
    assert!(read("elect db --observe").is_ok());
}
