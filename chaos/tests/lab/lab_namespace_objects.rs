//! Namespaces with identical names for their apps, volumes and secrets see only their own, at every peer.

use std::fs;

use rialto_chaos::netns::{Lab, Output, run_within, until};
use rialto_protocol::api::{TaskRow, VolumeRow};
use serde_json::Value;

use crate::{TIMEOUT, app_file, cluster_of};

/// A task on the second machine that writes its namespace and its secret to its log and its volume.
const SHOP: &str = "services:
  db:
    image: host
    command: [sh, -c, 'echo $$RIALTO_NAMESPACE $$(cat /run/secrets/key) | tee -a /srv/data/mark; exec sleep 3600']
    stop_grace_period: 0s
    volumes: ['data:/srv/data']
    secrets: [key]
    deploy: {placement: {constraints: [node.hostname == m2]}}
secrets: {key: {external: true}}
volumes: {data: {}}
";
/// A service that publishes a port and waits for a volume, so that it appears in warnings.
const HIDDEN: &str = "services:
  web: {image: host, command: [sleep, '3600'], ports: ['18098:80'], volumes: ['absent:/srv/data']}
volumes: {absent: {external: true}}
";

/// A deployer in one namespace.
#[derive(Clone)]
struct User<'a> {
    lab: &'a Lab,
    name: &'a str,
    namespace: &'a str,
    token: String,
    /// The index of the peer that the user connects to.
    at: usize,
}

impl<'a> User<'a> {
    fn new(lab: &'a Lab, name: &'a str, namespace: &'a str) -> Self {
        let create = ["token", "create", "--user", name, "--namespace", namespace, "--role", "deployer"];
        let token = lab.machine(0).done(&create).unwrap().stdout.trim().to_string();
        let user = Self { lab, name, namespace, token, at: 0 };
        user.at(1).prints(&["ps"], "");
        user
    }

    fn at(&self, at: usize) -> Self {
        Self { at, ..self.clone() }
    }

    fn cli(&self, arguments: &[&str]) -> Output {
        let mut command = self.lab.machine(self.at).cli_command(arguments);
        command.env("RIALTO_API_TOKEN", &self.token).env("RIALTO_NAMESPACE", self.namespace);
        run_within(&mut command, TIMEOUT).unwrap()
    }

    fn done(&self, arguments: &[&str]) -> Output {
        self.cli(arguments).ok().unwrap()
    }

    /// Repeats a command until it succeeds and prints `text`. Returns its output.
    fn prints(&self, arguments: &[&str], text: &str) -> Output {
        let attempt = || match self.cli(arguments) {
            output if output.code == 0 && output.stdout.contains(text) => Ok(output),
            other => Err(format!("{other:?}")),
        };
        until(text, TIMEOUT, attempt).unwrap().0
    }

    /// The line that the user's task writes.
    fn mark(&self) -> String {
        format!("{} secret-of-{}\n", self.namespace, self.name)
    }

    fn path(&self, suffix: &str) -> String {
        self.lab.folder().join(format!("{}.{suffix}", self.name)).to_string_lossy().into()
    }

    fn deploy(&self, app: &str, text: &str) -> Output {
        self.cli(&["deploy", "--detach", "--app", app, "-f", &app_file(self.lab, app, text).to_string_lossy()])
    }

    /// Returns the only task and the only volume.
    fn objects(&self) -> (TaskRow, VolumeRow) {
        let tasks: Vec<TaskRow> = self.prints(&["ps", "shop", "-o", "json"], "running").json().unwrap();
        let volumes: Vec<VolumeRow> = self.prints(&["volume", "ls", "-o", "json"], "shop/data").json().unwrap();
        let ([task], [volume]) = (&tasks[..], &volumes[..]) else { panic!("{tasks:?} {volumes:?}") };
        assert_eq!((volume.name.as_str(), volume.services.join(",").as_str()), ("shop/data", "shop/db"));
        (task.clone(), volume.clone())
    }

    /// Checks that every name stands for the user's own object.
    fn sees_own_objects(&self) {
        let (task, _) = self.objects();
        assert_eq!(self.prints(&["logs", "shop.db.1"], "secret").stdout, self.mark());
        assert_eq!(self.done(&["exec", "shop.db.1", "--", "cat", "/srv/data/mark"]).stdout, self.mark());
        assert!(self.done(&["volume", "backup", "shop/data", "-"]).stdout.contains(&self.mark()));
        let stats: Vec<serde_json::Value> = self.done(&["stats", "--no-stream", "-o", "json"]).json().unwrap();
        assert_eq!(Vec::from_iter(stats.iter().map(|row| row["claim"].as_str())), [task.claim.as_deref()]);
        self.done(&["explain", "shop"]);
        self.prints(&["history", "shop"], self.name);
        self.prints(&["events", "shop"], &format!("{} deployed shop", self.name));
    }

    /// Checks that the IDs of another user's objects give the same response as IDs that do not exist.
    fn cannot_reach(&self, other: &User<'_>) {
        let (task, volume) = other.objects();
        let (claim, stored) = (task.claim.unwrap(), format!("{}|shop", other.namespace));
        let stored_volume = format!("{stored}/data");
        for (command, name) in [
            ("logs ID", claim.as_str()),
            ("logs ID", &claim[..12]),
            ("logs ID", &stored),
            ("exec ID -- true", &claim),
            ("volume inspect ID", &volume.id),
            ("volume inspect ID", &stored_volume),
            ("volume backup ID -", &volume.id),
            ("volume rm --yes --force ID", &volume.id),
        ] {
            let outcome = |name: &str| {
                let output = self.cli(&command.replace("ID", name).split(' ').collect::<Vec<_>>());
                (output.code, output.stdout, output.stderr.replace(name, "ID"))
            };
            let unknown = name.replace(|c: char| c.is_ascii_hexdigit(), "0");
            let refusal = outcome(name);
            assert!(refusal.0 != 0 && refusal == outcome(&unknown), "{command} {name}: {refusal:?}");
        }
    }

    /// Checks that no listing contains any of these words.
    fn never_sees(&self, words: &[&str]) {
        for command in ["ps -a", "status", "events", "events shop", "history shop --all", "explain shop", "secret ls"] {
            let output = self.cli(&command.split(' ').collect::<Vec<_>>());
            let text = output.stdout + &output.stderr;
            assert!(!words.iter().any(|word| text.contains(word)), "{command} shows one of {words:?}: {text}");
        }
    }
}

fn namespaces_of(objects: &[Value]) -> Vec<&str> {
    let mut names: Vec<&str> = objects.iter().map(|object| object["namespace"].as_str().unwrap()).collect();
    names.dedup();
    names
}

#[test]
fn namespaces_with_identical_names_see_only_their_own_objects() {
    let Some(lab) = cluster_of(2, 2) else { return };
    let admin = lab.machine(0);
    let create = ["namespace", "create", "team", "--allow", "image=host"];
    admin.done(&create).unwrap();
    assert_eq!(admin.cli(&["--namespace", "nosuch", "ps"]).unwrap().code, 3);
    let (ada, bob) = (User::new(&lab, "ada-of-default", "default"), User::new(&lab, "bob", "team"));
    for user in [&ada, &bob] {
        fs::write(user.path("key"), format!("secret-of-{}", user.name)).unwrap();
        user.done(&["secret", "set", "key", &user.path("key")]);
        user.at(1).prints(&["secret", "ls"], "key");
        user.deploy("shop", SHOP).ok().unwrap();
    }
    ada.deploy("hidden", HIDDEN).ok().unwrap();
    for at in [0, 1] {
        let (ada, bob) = (ada.at(at), bob.at(at));
        ada.prints(&["status"], "hidden.web is pending");
        for (user, other) in [(&ada, &bob), (&bob, &ada)] {
            user.sees_own_objects();
            user.cannot_reach(other);
        }
        ada.never_sees(&["bob", "team", "|"]);
        bob.never_sees(&[ada.name, "hidden", "absent", "|"]);
    }
    for noun in ["app", "volume", "secret"] {
        let admins = admin.json::<Vec<Value>>(&[noun, "ls", "-A"]).unwrap();
        assert_eq!(namespaces_of(&admins), ["default", "team"], "{noun}");
        let bobs: Vec<Value> = bob.done(&[noun, "ls", "-A", "-o", "json"]).json().unwrap();
        assert_eq!(namespaces_of(&bobs), ["team"], "{noun}");
    }
    for noun in ["job", "source", "framework", "image", "locks"] {
        bob.done(&[noun, "ls", "-A"]);
    }
    let clash = bob.deploy("open", HIDDEN);
    assert!(clash.stderr.contains("published by another namespace") && !clash.stderr.contains("hidden"), "{clash:?}");

    // A cluster administrator sees all namespaces.
    assert_eq!(admin.status().unwrap().tasks_running, 2);
    let status = admin.done(&["--namespace", "team", "status"]).unwrap().stdout;
    assert!(status.contains("hidden.web in namespace default is pending"), "{status}");
    let all: Vec<serde_json::Value> = admin.json(&["ps", "--all-namespaces"]).unwrap();
    assert_eq!(Vec::from_iter(all.iter().filter_map(|row| row["namespace"].as_str())), ["default", "default", "team"]);

    // A restart reaches the right task, and its event names the user.
    bob.done(&["restart", "shop.db.1"]);
    bob.prints(&["events", "shop"], "restart requested by bob");
    bob.prints(&["exec", "shop.db.1", "--", "cat", "/srv/data/mark"], &bob.mark().repeat(2));
    bob.prints(&["events"], "secret key was set by bob");

    // A deployer cannot enter a task with a higher role, or its volume.
    let file = app_file(&lab, "boss", &SHOP.replace("    secrets: [key]", "    x-rialto: {api: admin}"));
    admin.set_up(&["deploy", "--app", "boss", "-f", &file.to_string_lossy()]).unwrap();
    for at in [0, 1] {
        for command in [
            "exec boss.db.1 -- true",
            "attach boss.db.1",
            "cp boss.db.1:/srv -",
            "volume backup boss/data -",
            "run --service boss.db --api-role viewer -- true",
        ] {
            let output = ada.at(at).cli(&command.split(' ').collect::<Vec<_>>());
            assert!(output.code != 0 && output.stderr.contains("above your role deployer"), "{output:?}");
        }
    }
    admin.done(&["exec", "boss.db.1", "--", "true"]).unwrap();

    // Removals leave the other namespace alone, and a new namespace of the same name inherits nothing.
    let revisions = bob.done(&["history", "shop", "-o", "json"]).stdout;
    let revision = revisions.split('"').find(|word| word.len() == 32).unwrap();
    bob.done(&["rm", "--yes", "shop"]);
    bob.prints(&["volume", "rm", "--yes", "shop/data"], "");
    bob.done(&["secret", "rm", "--yes", "key"]);
    assert_eq!(ada.done(&["exec", "shop.db.1", "--", "cat", "/srv/data/mark"]).stdout, ada.mark());
    ada.prints(&["secret", "ls"], "key");
    until("the removal", TIMEOUT, || admin.done(&["namespace", "rm", "team"]).map_err(|error| error.to_string()))
        .unwrap();
    admin.done(&create).unwrap();
    let eve = User::new(&lab, "eve", "team");
    for at in [0, 1] {
        eve.at(at).never_sees(&["bob", "shop.db"]);
        assert_eq!(eve.at(at).cli(&["logs", "shop.db.1"]).code, 3);
    }
    assert_eq!(eve.cli(&["rollback", "shop", "--to", revision]).code, 3);
    eve.deploy("shop", &HIDDEN.replace("ports: ['18098:80'], ", "")).ok().unwrap();
    eve.done(&["rm", "--yes", "shop"]);
    eve.prints(&["history", "shop", "--all"], "eve");
    eve.prints(&["events", "shop"], "eve removed shop");
    eve.never_sees(&["bob", "shop.db"]);
}
