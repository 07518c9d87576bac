//! Sidecars, steps before a task, and disruption budgets.

use rialto_protocol::compose::{AppFile, parse};
use rialto_protocol::model::Resources;
use rialto_protocol::model::volume::Named;

fn read(text: &str) -> AppFile {
    parse(text, "compose.yaml").unwrap_or_else(|problems| panic!("{problems:?}"))
}

#[test]
fn a_sidecar_gets_the_size_network_and_volumes_of_its_owner() {
    let app = read(
        "volumes: {data: }
services:
  db:
    image: db
    volumes: ['data:/data']
    deploy: {replicas: 3, resources: {reservations: {cpus: '1', memory: 1g}}}
    x-rialto: {max_unavailable: 1}
  backup: {image: backup, mem_reservation: 1g, x-rialto: {sidecar_of: db}}
",
    );
    assert_eq!(app.warnings, []);
    let (db, backup) = (&app.spec.services["db"], &app.spec.services["backup"]);
    assert_eq!((backup.replicas, backup.container.network.shared_with.as_deref()), (3, Some("db")));
    assert_eq!(backup.container.mounts.volumes, db.container.mounts.volumes);
    assert!(backup.depends_on.is_empty() && app.spec.network_fault(backup).is_none());
    assert_eq!((db.need(), backup.need()), (Resources::of(1_099, (2 << 30) - 1), Resources::of(1, 1)));

    let mut without = db.clone();
    assert_eq!(without.rollout.max_unavailable.take(), Some(1));
    assert_eq!(without.revision(), db.revision(), "a new budget restarts no task");
}

#[test]
fn the_replicas_of_an_owner_do_not_share_an_anonymous_volume() {
    let app = read(
        "services:
  db: {image: db, scale: 3, volumes: [/data]}
  backup: {image: backup, x-rialto: {sidecar_of: db}}
",
    );
    let [db, backup] = ["db", "backup"].map(|name| &app.spec.services[name].container.mounts.volumes);
    assert_eq!(db, backup);
    assert!(matches!(&db[0].name, Some(Named::Own(name)) if name.ends_with("-{{.Task.Slot}}")), "{db:?}");
}

#[test]
fn steps_keep_their_order_and_warn_if_compose_would_run_them_once() {
    let text = "services:
  db:
    image: db
    pre_start:
      - {command: chown -R 70 /data, image: busybox, user: root, privileged: false}
      - {command: [migrate], working_dir: /srv, environment: [LEVEL=2], per_replica: true}
";
    let app = read(text);
    assert_eq!(app.warnings, []);
    let expected = serde_json::json!([
        {"image": "busybox", "command": ["chown", "-R", "70", "/data"], "user": "root"},
        {"command": ["migrate"], "working_dir": "/srv", "environment": {"LEVEL": "2"}},
    ]);
    assert_eq!(serde_json::to_value(&app.spec.services["db"].container.pre_start).unwrap(), expected);
    let warnings = read(&format!("{text}    scale: 2\n")).warnings;
    assert!(
        matches!(&warnings[..], [one] if one.line == 5 && one.message.contains("before every task")),
        "{warnings:?}"
    );
}

#[test]
fn invalid_settings_are_rejected_with_their_reason() {
    for (keys, expected) in [
        ("x-rialto: {sidecar_of: dbb}", "no such service"),
        ("x-rialto: {sidecar_of: web}", "needs its own network"),
        ("x-rialto: {sidecar_of: job}", "cannot have a sidecar"),
        ("x-rialto: {sidecar_of: [db]}", "expected a single value"),
        ("x-rialto: {sidecar_of: db}, restart: 'no'", "use pre_start"),
        ("x-rialto: {sidecar_of: db}, scale: 2", "one task for each task"),
        ("x-rialto: {sidecar_of: db}, network_mode: host", "network of its owner"),
        ("x-rialto: {sidecar_of: db}, ports: ['80:80']", "cannot publish ports"),
        ("x-rialto: {sidecar_of: db, max_unavailable: 1}", "on the sidecar's owner"),
        ("x-rialto: {max_unavailable: -1}", "invalid number of replicas"),
        ("x-rialto: {max_unavailable: 101}", "cannot exceed 100"),
        ("x-rialto: {max_unavailable: 1}, restart: 'no'", "a job cannot"),
        ("x-rialto: {max_unavailable: 1}, deploy: {mode: global}", "a global service cannot"),
        ("pre_start: [{user: root}]", "needs a command or an image"),
        ("pre_start: [{command: a, image: '../b'}]", "image name is invalid"),
        ("pre_start: [{command: a, working_dir: b}]", "absolute"),
        ("pre_start: [{command: a, privileged: true}]", "unsupported value"),
    ] {
        let text =
            format!("services:\n  db: {{image: a}}\n  job: {{image: a, restart: 'no'}}\n  web: {{image: a, {keys}}}\n");
        let problems = parse(&text, "compose.yaml").expect_err(keys);
        assert!(problems.iter().any(|one| one.line == 4 && one.message.contains(expected)), "{keys}: {problems:?}");
    }
}
