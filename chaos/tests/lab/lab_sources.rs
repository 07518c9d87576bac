//! Apps follow a repository on a real Git server.

use std::fs;
use std::process::{Child, Stdio};

use rialto_chaos::netns::{GitServer, Lab, Machine, run, run_within, until};
use rialto_operations::sources::{SourceRow, SourceState};
use rialto_protocol::api::Envelope;

use crate::{TIMEOUT, cluster_of, in_namespace, live, require_lab, tool, wait_for_output};

const COMPOSE: &str = "deploy/compose.yaml";

fn compose(command: &str) -> String {
    format!(
        "services:\n  web:\n    image: host\n    command: [sh, -c, '{command}']\n    stop_grace_period: 0s\n    \
         env_file: web.env\n    environment: [COMMIT=$RIALTO_COMMIT]\n    volumes: ['./site:/site:ro']\n"
    )
}

fn set_secret(lab: &Lab, namespace: &str, name: &str, value: &str) {
    let file = lab.folder().join("secret");
    fs::write(&file, value).unwrap();
    in_namespace(lab.machine(0), namespace, &["secret", "set", name, file.to_str().unwrap()]).ok().unwrap();
}

fn push(server: &GitServer, subject: &str, files: &[(&str, &str)]) -> String {
    let commit = server.commit(subject, files).unwrap();
    server.push().unwrap();
    commit
}

/// Waits until the source `shop` has a state, and has seen the commit `head`.
fn wait_for(machine: &Machine, state: SourceState, head: &str) -> SourceRow {
    let probe = || match machine.api::<SourceRow>("/v1/sources/shop") {
        Ok(row) if row.state == state && row.head.as_ref().is_some_and(|commit| commit.id == head) => Ok(row),
        other => Err(format!("{other:?}")),
    };
    until(state.word(), 3 * TIMEOUT, probe).unwrap().0
}

/// Waits until the app's task has a page and a commit.
fn wait_for_task(machine: &Machine, page: &str, commit: &str) {
    let exec = ["exec", "shop.web.1", "--", "sh", "-c", "echo $(cat /site/index) $GREETING $COMMIT"];
    wait_for_output("the commit's task", machine, &exec, |output| output.stdout == format!("{page} hello {commit}\n"));
}

#[test]
fn an_app_follows_its_branch_through_bad_commits_and_the_loss_of_the_polling_peer() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    lab.set_flags(&["--api", "0.0.0.0:7401"]);
    lab.found_with(3).unwrap();
    let (server, good) = (GitServer::start(&lab, lab.machine(3)).unwrap(), compose("sleep 600"));
    let files = [(COMPOSE, good.as_str()), ("deploy/web.env", "GREETING=hello"), ("deploy/site/index", "one")];
    let first = push(&server, "Open the shop", &files);
    set_secret(&lab, "default", "login", GitServer::LOGIN);
    set_secret(&lab, "default", "hook", &format!("{}\n", GitServer::WEBHOOK_SECRET));

    let add = ["source", "add", "shop", "--repo", &server.url(), "--path", "deploy/", "--interval", "1h"];
    let refused = lab.machine(0).cli(&add).unwrap();
    assert!(refused.code == 1 && refused.stderr.contains("cannot fetch"), "{refused:?}");
    let update = ["source", "update", "shop", "--secret", "login", "--webhook-secret", "hook"];
    let row: SourceRow = lab.machine(0).json(&update).unwrap();
    let worker = lab.index_of(&row.machine.unwrap()).unwrap();
    let (at, other) = ((worker + 1) % 3, lab.machine((worker + 1) % 3));
    wait_for_task(other, "one", &first);
    assert!(other.done(&["history", "shop"]).unwrap().stdout.contains(&format!("git {}", &first[..12])));

    // With an interval of an hour, only webhooks bring these commits.
    let hook = format!("http://{}:7401{}", other.address(), row.webhook.unwrap());
    let mut curl = lab.machine(3).inside("curl");
    curl.args(["-s", "--noproxy", "*", "-w", "%{http_code}", "-H", "X-Gitlab-Token: wrong", "-d", "{}", &hook]);
    assert!(run_within(&mut curl, TIMEOUT).unwrap().stdout.ends_with("401"));
    server.notify(&hook).unwrap();
    let invalid = push(&server, "Misspell a key", &[(COMPOSE, &good.replace("image", "imgae"))]);
    assert!(wait_for(other, SourceState::Failed, &invalid).error.unwrap().contains("compose.yaml:3"));
    let crashing = push(&server, "Crash", &[(COMPOSE, &compose("exit 3"))]);
    let row = wait_for(other, SourceState::Failed, &crashing);
    assert!(row.error.unwrap().contains("last state: exited (3)") && row.commit.unwrap().id == first);
    wait_for_task(other, "one", &first);
    assert_eq!(lab.machine(worker).metrics().unwrap()[r#"rialto_source_failed{namespace="default",app="shop"}"#], 1.0);

    other.done(&["source", "update", "shop", "--interval", "2s", "--detach"]).unwrap();
    lab.die(worker).unwrap();
    let other = lab.machine(at);
    let fixed = push(&server, "Change the page", &[(COMPOSE, &good), ("deploy/site/index", "two")]);
    wait_for_task(other, "two", &fixed);
    assert_eq!(wait_for(other, SourceState::Synced, &fixed).error, None);

    other.done(&["scale", "shop.web=2"]).unwrap();
    assert_eq!(wait_for(other, SourceState::Drifted, &fixed).drift, ["root: scale web to 2"]);
    other.done(&["scale", "shop.web=1"]).unwrap();
    wait_for(other, SourceState::Synced, &fixed);
    other.done(&["scale", "shop.web=2"]).unwrap();
    other.done(&["source", "sync", "shop"]).unwrap();
    other.done(&["source", "rm", "shop"]).unwrap();
    let is_alone = || {
        let rows = other.ps().map_err(|error| error.to_string())?;
        let has_git = rows.iter().any(|row| row.service == "git" && row.state == "running" && row.reason.is_none());
        if live(&rows, "shop").len() == 1 && !has_git { Ok(()) } else { Err(format!("{rows:?}")) }
    };
    until("only the app's task", 6 * TIMEOUT, is_alone).unwrap();
}

/// An SSH server that ends when this is dropped.
struct Sshd(Child);

impl Drop for Sshd {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

#[test]
fn a_source_over_ssh_has_only_the_rights_of_its_namespace() {
    let Some(sshd) = tool("sshd") else { return };
    let Some(lab) = cluster_of(1, 1) else { return };
    let (machine, at) = (lab.machine(0), |name: &str| lab.folder().join(name).display().to_string());
    let server = GitServer::start(&lab, machine).unwrap();
    for key in ["host", "user"] {
        run("ssh-keygen", &["-q", "-t", "ed25519", "-N", "", "-f", &at(key)]).unwrap();
    }
    // An sshd that is not root needs no directory of its own. Its account exists only in its mount namespace.
    fs::write(at("passwd"), "git:x:65534:65534::/:/bin/sh\n").unwrap();
    let enter = r#"mount --bind "$0" /etc/passwd && exec unshare --map-user=65534 --map-group=65534 "$@""#;
    let mut command = machine.inside("unshare");
    command.args(["--mount", "sh", "-c", enter, &at("passwd")]).arg(sshd);
    command.args(["-D", "-f", "/dev/null", "-p", "2222", "-h", &at("host"), "-oStrictModes=no", "-oPidFile=none"]);
    command.arg(format!("-oAuthorizedKeysFile={}", at("user.pub"))).stdout(Stdio::null()).stderr(Stdio::null());
    let _sshd = Sshd(command.spawn().unwrap());
    let trust = |key: &str| {
        let line = format!("[{}]:2222 {}", machine.address(), fs::read_to_string(at(key)).unwrap());
        fs::write(at("known_hosts"), line).unwrap();
    };
    let fails_with = |arguments: &[&str], text: &str| {
        let output = in_namespace(machine, "team", arguments);
        assert!(output.code == 1 && output.stderr.contains(text), "{output:?}");
    };

    push(&server, "Start", &[("compose.yaml", "services: {web: {image: host}}")]);
    machine.done(&["namespace", "create", "team"]).unwrap();
    set_secret(&lab, "team", "key", &fs::read_to_string(at("user")).unwrap());
    trust("user.pub");
    let url = format!("ssh://git@{}:2222{}", machine.address(), server.repository().display());
    let add = ["source", "add", "shop", "--repo", &url, "--secret", "key", "--known-hosts", &at("known_hosts")];
    fails_with(&add, "connect to host");

    machine.done(&["namespace", "set", "team", "--allow", "network=machines"]).unwrap();
    let sync = ["--namespace", "team", "source", "sync", "shop"];
    wait_for_output("a connection", machine, &sync, |output| output.stderr.contains("Host key verification failed"));
    trust("host.pub");
    fails_with(&["source", "update", "shop", "--known-hosts", &at("known_hosts")], "--allow image=host");

    machine.done(&["namespace", "set", "team", "--allow", "image=host"]).unwrap();
    for (service, text) in [("x-rialto: {api: admin}", "above your role deployer"), ("env_file: ../x", "outside")] {
        push(&server, "Ask for more", &[("compose.yaml", &format!("services: {{web: {{image: host, {service}}}}}"))]);
        fails_with(&sync[2..], text);
    }
    assert_eq!(machine.json::<Vec<SourceRow>>(&["source", "ls"]).unwrap(), []);

    // The idle task of git must not hold a drain up until the next poll.
    fails_with(&["source", "update", "shop", "--interval", "1h"], "outside");
    machine.done(&["machine", "drain", machine.name()]).unwrap();
    let all_tasks = ["--namespace", "team", "ps", "-o", "json"];
    wait_for_output("no task", machine, &all_tasks, |output| {
        output.code == 0 && !output.stdout.contains("\"running\"")
    });
}

#[test]
fn a_source_has_variables_stops_at_damage_and_can_be_held() {
    let Some(lab) = cluster_of(1, 1) else { return };
    let machine = lab.machine(0);
    let server = GitServer::start(&lab, machine).unwrap();
    // Without tasks, a commit is good at once.
    let commit = |version: &str, volume: &str| {
        let web = format!("{{image: host, scale: 0, command: ['{version}', 'u:$KEY@'], volumes: ['{volume}:/data']}}");
        let id = server
            .commit(version, &[("compose.yaml", &format!("services: {{web: {web}}}\nvolumes: {{{volume}: {{}}}}"))])
            .unwrap();
        server
            .git(&["-c", "user.name=Ada", "-c", "user.email=ada@example.com", "tag", "-m", version, version])
            .unwrap();
        server.push().unwrap();
        id
    };
    let source = |line: &str| machine.cli(&Vec::from_iter(["source"].into_iter().chain(line.split(' ')))).unwrap();
    let gives = |line: &str, command: &str| {
        source(line).ok().unwrap();
        let app: Envelope<serde_json::Value> = machine.api("/v1/apps/shop").unwrap();
        assert_eq!(
            app.data["spec"]["services"]["web"]["command"],
            serde_json::json!(Vec::from_iter(command.split(' ')))
        );
    };
    let fails = |line: &str, text: &str| {
        let output = source(line);
        assert!(output.code != 0 && output.stderr.contains(text) && !output.stderr.contains("hunter2"), "{output:?}");
    };
    let first = commit("v1.9", "old");
    for tag in ["v1.10", "v1.10rc1", "v1.11.0-0", "vendor"] {
        commit(tag, "old");
    }
    let last = commit("v2.0-rc1", "new");
    set_secret(&lab, "default", "login", GitServer::LOGIN);
    set_secret(&lab, "default", "key", "hunter2\n");

    gives(
        &format!("add shop --repo {} --secret login --env-secret KEY=key --tag v*", server.url()),
        "v1.10 u:hunter2@",
    );
    fails("update shop --env-rm KEY", "web would lose the value of command; set KEY");
    gives(&format!("update shop --env KEY=plain --commit {first}"), "v1.9 u:plain@");
    fails("update shop --branch main", "starts without the data that it has at /data");
    source("pause shop").ok().unwrap();
    fails("sync shop", "is paused");
    gives(&format!("update shop --accept {}", &last[..7]), "v1.9 u:plain@");
    gives("resume shop", "v2.0-rc1 u:plain@");
    fails("update shop --env-rm KEY", "would lose the value");
}
