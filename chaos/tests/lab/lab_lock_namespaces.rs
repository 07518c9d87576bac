//! The etcd API, locks and singletons of two namespaces on real peers, at a voter and at a non-voter.

use rialto_chaos::netns::{Lab, Machine, Output, run_within, until};
use rialto_protocol::api::{LockQueues, Locks};

use crate::{TIMEOUT, app_file, in_namespace, require_lab};

const SHOP: &str = "services:
  db:
    image: host
    command: [sleep, '3600']
    environment: {ETCDCTL_API: '3'}
    deploy: {placement: {constraints: ['node.hostname == MACHINE']}}
    x-rialto: {singleton: strict}
";

/// Runs a script in the namespace's task.
fn in_task(machine: &Machine, namespace: &str, script: &str) -> Output {
    in_namespace(machine, namespace, &["exec", "shop.db.1", "--", "sh", "-c", script])
}

/// Repeats a command until it succeeds, and returns its output.
fn stdout_of(run: impl Fn() -> Output) -> String {
    until("a command", TIMEOUT, || run().ok().map_err(|error| error.to_string())).unwrap().0.stdout
}

fn lock_names(machine: &Machine, namespace: &str) -> Vec<String> {
    let listed =
        || machine.json::<LockQueues>(&["--namespace", namespace, "locks", "ls"]).map_err(|error| error.to_string());
    until("the locks", TIMEOUT, listed).unwrap().0.queues.into_iter().map(|queue| queue.name).collect()
}

#[test]
fn tasks_and_users_reach_only_the_lock_store_of_their_namespace() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(2).unwrap();
    lab.set_flags(&["--etcd", "0.0.0.0:2379"]);
    lab.found_with(2).unwrap();
    let (voter, other) = (lab.machine(0), lab.machine(1));
    let at_machine = |arguments: &[&str]| {
        stdout_of(|| run_within(other.inside("etcdctl").env("ETCDCTL_API", "3").args(arguments), TIMEOUT).unwrap())
    };
    at_machine(&["put", "key", "default"]);
    let tenants = [("red", other), ("blue", voter)];
    for (namespace, machine) in tenants {
        machine.done(&["namespace", "create", namespace, "--allow", "image=host"]).unwrap();
        let file = app_file(&lab, namespace, &SHOP.replace("MACHINE", machine.name()));
        in_namespace(machine, namespace, &["deploy", "--app", "shop", "-f", file.to_str().unwrap()]).ok().unwrap();
        stdout_of(|| in_task(machine, namespace, &format!("etcdctl --endpoints $RIALTO_ETCD put key {namespace}")));
    }
    assert!(!other.json::<Locks>(&["locks", "status"]).unwrap().votes);

    for (namespace, machine) in tenants {
        let all = stdout_of(|| in_task(machine, namespace, "etcdctl --endpoints $RIALTO_ETCD get --prefix ''"));
        let (lines, singleton) = (Vec::from_iter(all.lines()), format!("_rialto/singleton/{namespace}/shop/db"));
        assert!(lines.len() == 4 && lines[0].starts_with(&singleton) && lines[2..] == ["key", namespace], "{all}");
        for peer in [voter, other] {
            assert_eq!(lock_names(peer, namespace), [singleton.as_str()]);
            assert_ne!(peer.cli(&["locks", "break", &singleton]).unwrap().code, 0, "`default` has no such lock");
        }
    }
    assert_eq!(at_machine(&["get", "--prefix", ""]), "key\ndefault\n");
    assert!(lock_names(other, "default").is_empty());

    // The `--etcd` address of a machine does not serve `default` to another namespace.
    let get = |peer: &Machine| format!("etcdctl --endpoints {}:2379 --command-timeout 1s get key &", peer.address());
    let dialled = in_task(other, "red", &format!("{} {} wait; echo done", get(voter), get(other)));
    assert!(dialled.stdout.contains("done") && !dialled.stdout.contains("default"), "{dialled:?}");

    // A lock excludes only clients of its own namespace.
    for (inner, code) in [("blue", 0), ("default", 0), ("red", 124)] {
        let nested = voter.cli_command(&["--namespace", inner, "lock", "--no-wait", "job", "--", "true"]);
        let mut outer = other.cli_command(&["--namespace", "red", "lock", "job", "--"]);
        let output = run_within(outer.arg(nested.get_program()).args(nested.get_args()), TIMEOUT).unwrap();
        assert_eq!(output.code, code, "{inner}: {output:?}");
    }

    // A new namespace with the same name starts empty, and the old keys are deleted.
    in_namespace(other, "red", &["rm", "shop"]).ok().unwrap();
    stdout_of(|| other.cli(&["namespace", "rm", "red"]).unwrap());
    let deleted = || if voter.log().contains("deleted the lock store") { Ok(()) } else { Err(voter.last_words(5)) };
    until("the deletion of the keys", TIMEOUT, deleted).unwrap();
    for command in [&["lock", "job", "--", "true"][..], &["elect", "job", "--observe"]] {
        let refused = in_namespace(voter, "red", command);
        assert!(refused.code != 0 && refused.stderr.contains("namespace red"), "{refused:?}");
    }
    voter.done(&["namespace", "create", "red"]).unwrap();
    let keys = |namespace| voter.json::<Locks>(&["--namespace", namespace, "locks", "status"]).unwrap().keys;
    assert_eq!(["red", "blue", "default"].map(keys), [0, 2, 1]);
}
