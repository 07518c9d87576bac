//! The audit log on real peers: sessions, addresses, copies, and the loss of machines.

use rialto_chaos::netns::{Lab, Machine, Output, run_within, until};
use rialto_operations::audit::{AuditEntry, AuditLog, AuditResult};

use crate::{TIMEOUT, app_file, in_namespace, require_lab, wait_for_output};

const APP: &str = "services:
  db:
    image: host
    command: [sleep, '600']
    stop_grace_period: 0s
    deploy: {placement: {constraints: [node.hostname == m2]}}
";

/// Runs `rialto` on one machine, with a token, against the TCP listener of another.
fn remote(from: &Machine, to: &Machine, token: &str, arguments: &[&str]) -> Output {
    let mut command = from.inside(from.cli_command(&[]).get_program());
    command.args(["--api", &format!("http://{}:7401", to.address())]).args(arguments);
    run_within(command.env("RIALTO_API_TOKEN", token), 2 * TIMEOUT).unwrap()
}

/// Waits until a machine itself stores these entries.
fn wait_for_copies(machine: &Machine, entries: &[AuditEntry]) {
    let has_all = || {
        let stored: AuditLog = machine.api("/v1/audit/here").map_err(|error| error.to_string())?;
        entries.iter().all(|entry| stored.entries.contains(entry)).then_some(()).ok_or(format!("{stored:?}"))
    };
    until("the copies", 2 * TIMEOUT, has_all).unwrap();
}

#[test]
fn entries_outlast_their_app_and_their_machine() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    lab.set_flags(&["--api", "0.0.0.0:7401"]);
    lab.found().unwrap();
    let file = app_file(&lab, "shop", APP).to_string_lossy().into_owned();
    // The third machine misses everything, and catches up later.
    lab.machine_mut(2).kill_peer();
    let (first, second) = (lab.machine(0), lab.machine(1));
    let create_team = |machine: &Machine| {
        machine.done(&["namespace", "create", "team", "--allow", "image=host"]).unwrap();
        let token = machine.done(&["token", "create", "--user", "ada", "--namespace", "team", "--role", "admin"]);
        token.unwrap().stdout.trim().to_string()
    };
    let token = create_team(first);
    let ada = |arguments: &[&str]| remote(second, first, &token, arguments);
    ada(&["deploy", "--app", "shop", "-f", &file]).ok().unwrap();
    assert_eq!(ada(&["exec", "-e", "KEY=hunter2", "shop.db", "sh", "-c", "exit 3 # hunter2"]).code, 3);
    ada(&["cp", &file, "shop.db:/tmp"]).ok().unwrap();
    assert_ne!(ada(&["invite"]).code, 0);
    ada(&["rm", "--yes", "shop"]).ok().unwrap();

    let entries: Vec<AuditEntry> = second.json(&["audit", "--user", "ada"]).unwrap();
    let of = |action: &str| entries.iter().filter(|entry| entry.action == action).collect::<Vec<_>>();
    let [exec] = of("tasks.exec")[..] else { panic!("{entries:#?}") };
    assert_eq!((exec.target.as_str(), exec.app.as_deref()), ("shop.db.1", Some("shop")));
    assert_eq!(
        (exec.result, exec.detail.as_str()),
        (AuditResult::Failed, "on m2, run sh with 2 arguments, exit code 3")
    );
    assert!(of("tasks.copy").iter().any(|copy| copy.result == AuditResult::Ok && copy.detail.contains("write /tmp")));
    for (action, result) in [("apps.deploy", "ok"), ("invitations.create", "refused"), ("apps.remove", "ok")] {
        assert_eq!(of(action).iter().map(|entry| entry.result.word()).collect::<Vec<_>>(), [result], "{entries:#?}");
    }
    let address = second.address().to_string();
    assert!(entries.iter().all(|entry| entry.address == address && entry.machine == first.name()), "{entries:#?}");
    assert!(!format!("{entries:?}{}", first.log()).contains("hunter2"));
    assert!(first.log().lines().any(|line| line.contains("ada") && line.contains("tasks.exec")));

    wait_for_copies(second, &entries);
    lab.machine_mut(0).kill_peer();
    let without_first = lab.machine(1).done(&["audit", "--app", "shop", "--action", "exec"]).unwrap();
    assert!(without_first.stdout.contains("shop.db.1") && without_first.stderr.contains("m1, m3"), "{without_first:?}");
    lab.machine_mut(2).start(&[]).unwrap();
    wait_for_copies(lab.machine(2), &entries);

    let second = lab.machine(1);
    second.done(&["audit", "retention", "7"]).unwrap();
    wait_for_output("the retention", lab.machine(2), &["audit", "retention"], |shown| shown.stdout.contains("7 days"));
    wait_for_output("the removal", second, &["namespace", "rm", "team"], |removed| removed.code == 0);
    let successor = remote(second, second, &create_team(second), &["audit"]);
    assert!(successor.code == 0 && !successor.stdout.contains("shop"), "{successor:?}");
    assert!(in_namespace(second, "team", &["audit"]).stdout.contains("shop.db.1"));
}
