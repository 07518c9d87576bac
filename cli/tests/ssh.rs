//! SSH contexts, with a stand-in for `ssh` that runs the real relay against fake peers. `lab_ssh` uses a real `sshd`.

mod program;

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use program::fake::Peer;
use serde_json::{Value, json};
use tempfile::TempDir;

const RIALTO: &str = env!("CARGO_BIN_EXE_rialto");
/// Notes the host, and runs the script of that name. The remote command is `$1`.
const SSH: &str = r#"#!/bin/sh
cd "$HOME"
case " $* " in *' -G '*) exit ;; esac
while [ "$1" != -- ]; do shift; done
echo "$2" >>logins
exec sh "hosts/$2" "$3"
"#;
const DEAD: &str = "echo 'ssh: connect to host port 22: Connection timed out' >&2; exit 255";

struct Laptop(TempDir);

impl Laptop {
    fn new() -> Self {
        let laptop = Self(tempfile::tempdir().unwrap());
        fs::create_dir(laptop.at("hosts")).unwrap();
        fs::write(laptop.at("ssh"), SSH).unwrap();
        fs::set_permissions(laptop.at("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
        laptop
    }

    fn at(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn set_host(&self, host: &str, script: &str) {
        fs::write(self.at("hosts").join(host), script).unwrap();
    }

    /// Gives `host` a peer whose ID is that name. `states` are those of the machines m1, m2 and so on. The peer closes the
    /// connection of a change without a response.
    fn set_peer(&self, host: &'static str, cluster: &'static str, states: [&'static str; 3]) -> Peer {
        let directory = tempfile::tempdir_in(self.0.path()).unwrap().keep();
        let peer = Peer::start(&directory, move |request, response| match request.path.split('?').next().unwrap() {
            "/v1/status" => response.json(json!({
                "cluster_id": cluster, "machine": host, "version": "1", "machines_alive": 3, "machines_known": 3,
                "tasks_running": 0, "tasks_pending": 0, "holding_back": 0,
            })),
            "/v1/machines" => {
                let rows = (1..).zip(states).map(|(number, state)| machine_row(&format!("m{number}"), state, host));
                response.json(json!({ "machines": rows.collect::<Vec<_>>() }));
            }
            "/v1/version" => response.json(json!({ "version": format!("of-{host}"), "protocol": 6 })),
            _ => {}
        });

        // A shell's start-up files may print anything.
        let socket = peer.socket.display();
        self.set_host(host, &format!("printf 'welcome\\nback'; RIALTO_SOCKET={socket} exec {RIALTO} ${{1#rialto }}"));
        peer
    }

    /// Returns the exit code and all output.
    fn run(&self, line: &str) -> (i32, String) {
        let mut command = Command::new(RIALTO);
        command.args(line.split_whitespace()).env_clear().stdin(Stdio::null());
        command.env("HOME", self.0.path()).env("PATH", format!("{}:/usr/bin:/bin", self.0.path().display()));
        let output = command.output().unwrap();
        (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    }

    #[track_caller]
    fn expect(&self, line: &str, code: i32, parts: &[&str]) {
        let (actual, text) = self.run(line);
        assert!(actual == code && parts.iter().all(|part| text.contains(part)), "{line}: exit {actual}: {text}");
    }

    /// Returns the hosts of the logins since the last call.
    fn take_logins(&self) -> String {
        let logins = fs::read_to_string(self.at("logins")).unwrap_or_default();
        fs::write(self.at("logins"), "").unwrap();
        logins.trim().replace('\n', " ")
    }

    /// Creates the current context `prod` for three machines.
    fn with_cluster() -> (Self, [Peer; 3]) {
        let laptop = Self::new();
        let peers = ["m1", "m2", "m3"].map(|host| laptop.set_peer(host, "ours", ["alive"; 3]));
        laptop.expect("context create prod ssh://root@m1 ssh://m2:2222 ssh://m3", 0, &["added context prod"]);
        laptop.expect("context use prod", 0, &[]);
        laptop.take_logins();
        (laptop, peers)
    }
}

fn machine_row(id: &str, state: &str, responder: &str) -> Value {
    json!({
        "name": id, "id": id, "state": state, "this": id == responder, "cpu_millis": 0, "memory_bytes": 0,
        "cpu_millis_free": 0, "memory_bytes_free": 0, "labels": {}, "version": "1", "age_seconds": 0,
    })
}

#[test]
fn each_failure_of_a_login_names_its_cause() {
    let laptop = Laptop::new();
    for (script, cause) in [
        (DEAD, "ssh://m1: connect to host port 22: Connection timed out"),
        ("echo 'ada@m1: Permission denied (publickey).' >&2; exit 255", "the login was refused: ada@m1"),
        ("exit 127", "the machine has no `rialto`"),
        ("echo \"error: unrecognized subcommand '${1#rialto }'\" >&2; exit 2", "too old"),
        ("echo 'This account is not available.' >&2; exit 1", "code 1: This account is not available."),
        (
            &format!("RIALTO_SOCKET=absent.sock exec {RIALTO} ssh-relay"),
            "its peer is not running (absent.sock: no such",
        ),
    ] {
        laptop.set_host("m1", script);
        laptop.expect("--api ssh://m1 ps", 5, &[cause]);
        assert_eq!(laptop.take_logins(), "m1");
    }

    let without_ssh = Command::new(RIALTO).args(["--api", "ssh://m1", "ps"]).env("PATH", laptop.at("hosts")).output();
    assert!(String::from_utf8_lossy(&without_ssh.unwrap().stderr).contains("install the OpenSSH client"));
}

#[test]
fn a_context_is_stored_only_for_the_machines_of_one_cluster() {
    let laptop = Laptop::new();
    laptop.set_peer("m1", "ours", ["alive"; 3]);
    laptop.set_peer("m2", "theirs", ["alive"; 3]);
    laptop.set_host("m3", DEAD);

    laptop.expect("context create prod ssh://m1 ssh://m2", 4, &["different clusters"]);
    laptop.expect("context create prod ssh://m3", 5, &["timed out"]);
    laptop.expect("context create prod ssh://m1 https://m2", 2, &["expected ssh://"]);
    laptop.expect("context use prod", 3, &[]);
    laptop.expect("context create prod ssh://m3 ssh://m1", 0, &["warning: ssh://m3"]);
    laptop.expect("context ls", 0, &["ssh://m1, ssh://m3"]);
}

#[test]
fn a_command_logs_in_once_and_the_next_one_starts_at_the_machine_that_worked() {
    let (laptop, _peers) = Laptop::with_cluster();
    laptop.set_host("m1", DEAD);

    laptop.expect("--namespace team version", 0, &["of-m2", "warning: skipped ssh://root@m1"]);
    assert_eq!(laptop.take_logins(), "m1 m2");
    laptop.expect("version", 0, &["of-m2"]);
    assert_eq!(laptop.take_logins(), "m2");
}

#[test]
fn a_change_that_may_have_arrived_goes_to_no_other_machine() {
    let (laptop, peers) = Laptop::with_cluster();

    laptop.expect("invite create", 1, &["lost the connection to ssh://root@m1"]);
    let changes = peers.map(|peer| peer.requests().iter().filter(|request| request.method == "POST").count());
    assert_eq!(changes, [1, 0, 0]);
}

#[test]
fn a_machine_that_is_no_member_is_not_used() {
    let (laptop, _peers) = Laptop::with_cluster();
    laptop.set_peer("m1", "theirs", ["alive"; 3]);
    laptop.set_peer("m2", "ours", ["alive", "left", "alive"]);
    laptop.expect(
        "version",
        0,
        &["of-m3", "m1: the machine belongs to another cluster", "2222: the machine was removed"],
    );

    // This machine is cut off, and does not know of its removal.
    let (laptop, _peers) = Laptop::with_cluster();
    laptop.set_peer("m1", "ours", ["alive", "down", "down"]);
    laptop.set_peer("m2", "ours", ["left", "alive", "alive"]);
    laptop.expect("version", 0, &["of-m2", "ssh://root@m1 was removed from the cluster"]);
    assert!(!laptop.run("context ls").1.contains("m1"));
}

#[test]
fn the_files_keep_their_format_and_older_programs_lose_nothing_by_rewriting_theirs() {
    let (laptop, _peers) = Laptop::with_cluster();
    let read = |name: &str| {
        serde_json::from_slice::<Value>(&fs::read(laptop.at(".config/rialto").join(name)).unwrap()).unwrap()
    };

    let addresses = ["ssh://root@m1", "ssh://m2:2222", "ssh://m3"];
    let released = json!({ "addresses": addresses, "peers": [], "root": null, "server_name": null, "token": "" });
    assert_eq!(read("contexts.json"), json!({ "version": 1, "current": "prod", "contexts": { "prod": released } }));

    let machine = |(address, id)| json!({ "address": address, "id": id, "identity": null, "options": [] });
    let machines: Vec<Value> = addresses.into_iter().zip(["m1", "m2", "m3"]).map(machine).collect();
    let contexts = json!({ "prod": { "cluster": "ours", "machines": machines } });
    assert_eq!(read("ssh-contexts.json"), json!({ "version": 1, "contexts": contexts }));
}

#[test]
fn machine_add_creates_no_cluster_beside_one_that_is_unreachable_or_not_selected() {
    let (laptop, _peers) = Laptop::with_cluster();
    ["m1", "m2", "m3"].iter().for_each(|host| laptop.set_host(host, DEAD));

    laptop.expect("machine add root@new", 5, &["no peer is reachable"]);
    laptop.expect("machine add root@new --context prdo", 3, &["context prdo not found"]);
    laptop.expect("machine add root@new --new-cluster prod", 4, &["already exists"]);
    laptop.expect("machine add root@new --socket absent.sock", 5, &["absent.sock"]);
    assert_eq!(laptop.take_logins(), "m1 m2 m3");
}

#[test]
fn a_new_cluster_is_not_another_name_for_a_known_one() {
    let (laptop, _peers) = Laptop::with_cluster();
    let relay = fs::read_to_string(laptop.at("hosts/m1")).unwrap();
    let responses = "ready 'architecture amd64' 'format deb' 'machines []' started authorized";
    let installer = format!("printf '@rialto %s\\n' {responses}; exec cat >/dev/null");
    laptop.set_host("m1", &format!("case $1 in 'sh -c '*) {installer} ;; esac; {relay}"));

    laptop.expect("machine add m1 --new-cluster staging", 4, &["belongs to the cluster of context prod"]);
    assert!(!laptop.run("context ls").1.contains("staging"));
}

#[test]
fn machine_add_at_a_removed_machine_changes_no_other() {
    let laptop = Laptop::new();
    let peer = Peer::start(laptop.0.path(), |request, response| match request.is("GET", "/v1/healthz") {
        true => response.refuse(503, "busy", "machine m1 was removed from the cluster"),
        false => response.json(json!({ "checks": [] })),
    });

    laptop.expect(&format!("machine add root@new --socket {}", peer.socket.display()), 1, &["m1 was removed"]);
    assert_eq!(laptop.take_logins(), "");
}
