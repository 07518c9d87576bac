//! Users' tokens on real peers: roles, and the end of streams, sessions and lock waits after a revocation.

use std::thread;

use rialto_chaos::netns::{Machine, Output, run_within};
use rialto_protocol::api::TokenRow;

use crate::lab_terminal::Terminal;
use crate::{TIMEOUT, cluster_of, wait_for_output};

/// Runs `rialto` with a token.
fn with(token: &str, machine: &Machine, arguments: &[&str]) -> Output {
    run_within(machine.cli_command(arguments).env("RIALTO_API_TOKEN", token), 2 * TIMEOUT).unwrap()
}

fn assert_refused(output: &Output, reason: &str) {
    assert!(output.code != 0 && output.stderr.contains(reason), "expected `{reason}`: {output:?}");
}

fn wait_for(what: &str, machine: &Machine, arguments: &[&str], is_expected: impl Fn(&str) -> bool) {
    wait_for_output(what, machine, arguments, |output| is_expected(&output.stdout));
}

#[test]
fn a_token_works_at_every_peer_until_it_is_revoked_or_its_signer_is_removed() {
    let Some(lab) = cluster_of(2, 2) else { return };
    let (first, second) = (lab.machine(0), lab.machine(1));
    let create = |machine: &Machine, role: &str| {
        let created = machine.done(&["token", "create", "--user", "ada", "--namespace", "default", "--role", role]);
        created.unwrap().stdout.trim().to_string()
    };
    let (deployer, viewer) = (create(first, "deployer"), create(second, "viewer"));
    with(&deployer, second, &["run", "-d", "--name", "job", "host", "sh", "-c", "echo up; sleep 600"]).ok().unwrap();
    for machine in lab.machines() {
        wait_for("the task runs", machine, &["ps", "job"], |text| text.contains("running"));
        assert!(with(&viewer, machine, &["history", "job"]).stdout.contains("ada"));
        assert_refused(&with(&viewer, machine, &["exec", "job", "true"]), "needs the role deployer");
        assert_refused(&with(&deployer, machine, &["invite"]), "needs a cluster administrator");
    }

    // One peer serves each request itself, and the other forwards it.
    thread::scope(|scope| {
        let open = |machine, arguments: &'static [&'static str]| {
            let token = &deployer;
            scope.spawn(move || with(token, machine, arguments))
        };
        let mut clients = Vec::new();
        for machine in lab.machines() {
            clients.push(open(machine, &["logs", "-f", "job"]));
            clients.push(open(machine, &["events", "-f"]));
            clients.push(open(machine, &["exec", "job", "sh", "-c", "echo entered > /proc/1/fd/1; sleep 600"]));
            clients.push(open(machine, &["lock", "--ttl", "8s", "turn", "--", "sleep", "600"]));
        }
        wait_for("both sessions are open", first, &["logs", "job"], |text| text.matches("entered").count() == 2);
        wait_for("the lock is held", first, &["locks", "ls"], |text| text.contains("turn"));
        second.done(&["token", "revoke", &deployer]).unwrap();
        for output in clients.into_iter().map(|client| client.join().unwrap()) {
            // The task's peer may end a forwarded session before the client's own peer knows the reason.
            let is_cut = output.code == 125 && output.stderr.contains("the connection closed");
            assert_refused(&output, if is_cut { "the connection closed" } else { "the API token was revoked" });
        }
    });
    let listed: Vec<TokenRow> = first.json(&["token", "ls", "--all"]).unwrap();
    assert_eq!(listed.iter().map(|row| row.state.as_str()).collect::<Vec<_>>(), ["revoked", "active"]);

    let removed = first.done(&["machine", "rm", second.name(), "--force", "--yes"]).unwrap();
    assert!(removed.stderr.contains("invalidates the tokens that it signed, for ada"), "{removed:?}");
    assert_refused(&with(&viewer, first, &["ps"]), "the machine that signed it was removed");
}

#[test]
fn a_removal_can_keep_the_tokens_of_a_machine_that_then_refuses_changes() {
    let Some(lab) = cluster_of(2, 2) else { return };
    let (first, second) = (lab.machine(0), lab.machine(1));
    let token = second.done(&["token", "create", "--user", "ada", "--cluster-admin"]).unwrap().stdout;
    let token = token.trim();
    wait_for("the token's record arrives", first, &["token", "ls"], |text| text.contains("ada"));

    // A user who only answers "no" keeps the machine, and with it the token.
    let mut terminal = Terminal::begin(first, 200, 50, &["machine", "rm", second.name(), "--force"]);
    for question in ["has signed? [y/N]", "and end the 1 token? [y/N]"] {
        terminal.until_shown(question);
        terminal.press("n\n");
    }
    assert_eq!(terminal.code(), 1);

    // The user's own token is at stake. The second command stands for one that follows an interruption.
    for _ in 0..2 {
        let removed = with(token, first, &["machine", "rm", second.name(), "--force", "--keep-tokens"]).ok().unwrap();
        assert!(removed.stderr.contains("kept 1 token that it signed, for ada"), "{removed:?}");
        assert!(!removed.stderr.contains("invalidates"), "{removed:?}");
    }
    assert!(with(token, first, &["token", "ls"]).ok().unwrap().stdout.contains("ada"));

    wait_for("the machine knows", second, &["status"], |text| text.contains("was removed from the cluster"));
    let refused = second.cli(&["namespace", "create", "lost"]).unwrap();
    assert!(refused.code == 1 && refused.stderr.contains("accepts no changes"), "{refused:?}");
    let doctor = second.cli(&["doctor"]).unwrap();
    assert!(doctor.code == 1 && doctor.stdout.contains("was removed from the cluster"), "{doctor:?}");

    first.done(&["token", "revoke", token]).unwrap();
    assert_refused(&with(token, first, &["ps"]), "the API token was revoked");
}
