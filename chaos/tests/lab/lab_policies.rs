//! Namespace policies and images on real peers: what a namespace may use, and that it gets no other namespace's image.

use std::fs;
use std::os::unix::fs::symlink;

use rialto_chaos::netns::{Lab, Machine, Output, until};
use rialto_protocol::api::ImageRow;

use crate::registry::{self, Registry};
use crate::{TIMEOUT, app_file, in_namespace, require_lab, wait_for_output};

/// The registry's user and password in the format of Docker's `config.json`.
const AUTH: &str = "YWRhOnNlY3JldA==";

fn in_team(machine: &Machine, arguments: &[&str]) -> Output {
    in_namespace(machine, "team", arguments)
}

fn deploy(lab: &Lab, service: &str) -> Output {
    let file = app_file(lab, "shop", &format!("services: {{web: {{stop_grace_period: 100ms, {service}}}}}"));
    in_team(lab.machine(0), &["deploy", "--detach", "--app", "shop", "-f", &file.to_string_lossy()])
}

/// Waits until the JSON output of a command in the namespace contains a text.
fn shows(machine: &Machine, arguments: &[&str], text: &str) {
    let arguments = [&["--namespace", "team", "-o", "json"], arguments].concat();
    wait_for_output(text, machine, &arguments, |output| output.stdout.contains(text));
}

fn images(machine: &Machine, namespace: &str) -> Vec<ImageRow> {
    machine.json(&["--namespace", namespace, "image", "ls"]).unwrap()
}

#[test]
fn a_namespace_uses_only_what_its_policy_and_its_own_images_allow() {
    if !require_lab() {
        return;
    }
    if !registry::can_run() {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    let registry = Registry::start(&lab, 2);
    let (shared, credentials) = (lab.folder().join("shared"), lab.folder().join("config.json"));
    fs::write(&credentials, format!(r#"{{"auths": {{"{}": {{"auth": "{AUTH}"}}}}}}"#, registry.name)).unwrap();
    for machine in lab.machines() {
        let allow = format!("allow = [\"bind={}/*\"]\n", shared.display());
        let settings = format!("{allow}{}credentials = {credentials:?}\n", Registry::settings(&registry.name));
        fs::write(machine.data().with_file_name("rialtod.toml"), settings).unwrap();
    }
    lab.found_with(2).unwrap();
    let token = lab.machine(0).invite(&[]).unwrap();
    lab.machine_mut(2).start(&["--join", &token, "--task-range", "none"]).unwrap();
    let (first, second) = (lab.machine(0), lab.machine(1));
    first.sees(3, TIMEOUT).unwrap();
    first.done(&["namespace", "create", "team", "--priorities", "-5..5"]).unwrap();

    // A new namespace has no host access.
    for (service, forbidden) in [
        ("image: host", "image=host"),
        ("image: web, privileged: true", "privileged"),
        ("image: web, network_mode: host", "network=host"),
        ("image: web, devices: [/dev/null]", "device=/dev/null"),
        ("image: web, volumes: ['/srv:/srv']", "bind=/srv"),
        ("image: web, ports: ['80:80']", "port 80"),
        ("image: web, x-rialto: {priority: 6}", "priority 6"),
    ] {
        let refused = deploy(&lab, service);
        assert!(refused.code == 4 && refused.stderr.contains(forbidden), "{service}: {refused:?}");
    }
    assert!(in_team(first, &["run", "host", "--", "true"]).stderr.contains("--allow image=host"));

    // The machines' credentials and the cached image serve only the default namespace, even by digest.
    registry.push(&lab, 2, &registry::image(&lab, "web", &[]), "shop/web:1");
    let image = format!("{}/shop/web:1", registry.name);
    [first, second].iter().for_each(|machine| drop(machine.done(&["image", "pull", &image]).unwrap()));
    let pinned = format!("{image}@{}", images(first, "default")[0].digest);
    assert_eq!(images(first, "team"), []);
    assert!(in_team(first, &["image", "pull", &image]).stderr.contains("credentials"));
    assert_eq!(deploy(&lab, &format!("image: '{pinned}', command: sleep 600")).code, 0);
    shows(first, &["ps", "--all"], "credentials");
    registry.log_in(first, "team");
    shows(first, &["ps"], "\"running\"");

    // An imported name is the namespace's own, and its other machines fetch the image. Default limits apply.
    let layout = registry::image(&lab, "own", &["marker"]);
    in_team(first, &["image", "import", "--name", "own", &layout.to_string_lossy()]).ok().unwrap();
    assert!(images(first, "default").iter().all(|row| row.name != "own"));
    first.done(&["namespace", "set", "team", "--default-limits", "memory=16m"]).unwrap();
    let on = |machine: &str| format!("deploy: {{placement: {{constraints: ['node.hostname == {machine}']}}}}");
    let command = "command: [sh, -c, 'test -f /marker && tail /dev/zero']";
    assert_eq!(deploy(&lab, &format!("image: own, restart: no, {command}, {}", on("m2"))).code, 0);
    shows(first, &["ps", "--all"], "\"oom_killed\":true");

    // A machine without a task network takes none of the namespace's tasks.
    in_team(first, &["rm", "shop"]).ok().unwrap();
    assert_eq!(deploy(&lab, &format!("image: own, {}", on("m3"))).code, 0);
    shows(first, &["explain", "shop"], "without a task network");

    // A symlink does not lead out of the directory that the policy allows.
    fs::create_dir_all(shared.join("team")).unwrap();
    fs::create_dir_all(shared.join("other")).unwrap();
    symlink(shared.join("other"), shared.join("team/link")).unwrap();
    first.done(&["namespace", "set", "team", "--allow", &format!("bind={}/team/*", shared.display())]).unwrap();
    assert_eq!(deploy(&lab, &format!("image: own, volumes: ['{}/team/link:/data']", shared.display())).code, 0);
    shows(first, &["ps", "--all"], "contains a symlink");

    // Only an empty namespace is removed, and its successor inherits nothing.
    let refused = first.cli(&["namespace", "rm", "team"]).unwrap();
    assert!(refused.stderr.contains("app shop") && refused.stderr.contains("login "), "{refused:?}");
    in_team(first, &["rm", "shop"]).ok().unwrap();
    in_team(first, &["logout", "--yes", &registry.name]).ok().unwrap();
    until("the removal", TIMEOUT, || first.done(&["namespace", "rm", "team"]).map_err(|error| error.to_string()))
        .unwrap();
    first.done(&["namespace", "create", "team"]).unwrap();
    until("no images", TIMEOUT, || match images(first, "team") {
        rows if rows.is_empty() => Ok(()),
        rows => Err(format!("{rows:?}")),
    })
    .unwrap();
    assert_eq!(images(first, "default").len(), 1);
}
