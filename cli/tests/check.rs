//! `rialto check --offline` and its patch, on small files and on real projects, and the output for a deployed app.

mod program;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rialto_operations::findings::{FindingRow, findings};
use rialto_operations::forecast::{Answer, Facts, Job, NAME};
use rialto_protocol::api::findings::{KINDS, Severity};
use rialto_protocol::event::{ClientRequest, Description};
use rialto_protocol::model::resources::DISK_BYTES;
use rialto_protocol::model::setting::{CLUSTER, SettingChange};
use rialto_protocol::model::volume::Named;
use rialto_protocol::model::{AppSpec, Condition, FailureAction, Resources, Sequence};
use rialto_sim::World;
use rialto_sim::foresee::check_losses;
use rialto_sim::test_cluster::TestCluster;
use serde_json::{Value, json};
use tempfile::TempDir;

/// Compose files, and a directory for their patch.
struct Project {
    files: String,
    scratch: TempDir,
}

impl Project {
    fn of(text: &str) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        fs::write(scratch.path().join("compose.yaml"), format!("name: shop\n{text}")).unwrap();
        Self { files: "-f compose.yaml".into(), scratch }
    }

    fn run(&self, line: &str) -> (i32, String, String) {
        let mut command = program::rialto(Path::new("/nonexistent"), &format!("{line} {}", self.files));
        let output = command.current_dir(&self.scratch).env("HOME", self.scratch.path()).output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        (output.status.code().unwrap(), stdout, stderr)
    }

    /// The exit code, and each finding as `KIND SUBJECT`.
    fn check(&self) -> (i32, Vec<String>) {
        let (code, stdout, stderr) = self.run("check --offline -o json");
        let rows: Vec<FindingRow> = serde_json::from_str(&stdout).expect(&stderr);
        assert!(rows.iter().all(|row| !row.text.is_empty() && !row.cure.is_empty()), "{rows:?}");
        (code, rows.iter().map(|row| format!("{} {}", row.kind, row.subject)).collect())
    }

    /// Writes the patch over an earlier one. Returns the app that the files then plan.
    fn patch(&mut self, flags: &str) -> AppSpec {
        let (code, patch, stderr) = self.run(&format!("check --offline --patch {flags}"));
        assert_eq!(code, 0, "{stderr}");
        fs::write(self.scratch.path().join("patch.yaml"), &patch).unwrap();
        self.files = format!("{} -f patch.yaml", self.files.trim_end_matches(" -f patch.yaml"));
        let (code, plan, stderr) = self.run("plan --offline -o json");
        assert_eq!(code, 0, "{stderr}\n{patch}");
        serde_json::from_value(serde_json::from_str::<Value>(&plan).unwrap()["app"].take()).unwrap()
    }
}

const READY: &str = "image: host, command: x, mem_limit: 1g, healthcheck: {test: 'true'}";

#[test]
fn the_patch_cures_each_form_of_volume_and_survives_being_written_again() {
    let mut project = Project::of(&format!(
        "services:
  web: {{{READY}, ports: ['80:8080'], volumes: ['./up/loads:/a', 'no:/b', 'films:/c', 'old:/d']}}
  db: {{{READY}, volumes: ['each:/a'], deploy: {{replicas: 3}}}}
volumes:
  'no': {{x-rialto: {{copies: 1, size: 100m}}}}
  films: {{name: all-films, x-rialto: {{snapshots: {{}}}}}}
  old: {{external: true}}
  each: {{x-rialto: {{per_replica: true}}}}"
    ));
    let (code, found) = project.check();
    assert_eq!((code, found.iter().filter(|one| one.starts_with("single_copy")).count()), (1, 5), "{found:?}");
    let first = project.patch("--backup-to s3:https://s3.test/a --host shop.test");
    assert_eq!(project.check(), (0, vec![]));
    let web = &first.services["web"];
    assert_eq!(
        (web.replicas, web.options().routes[0].port, web.container.mounts.sizes["/b"]),
        (1, Some(8080), 100 << 20)
    );
    let films = web.options().volume("/c");
    assert_eq!((films.snapshots.is_some(), &*films.backup.unwrap().to), (true, "s3:https://s3.test/a"));
    assert_eq!(project.patch(""), first);
}

#[test]
fn an_accepted_finding_is_neither_reported_nor_patched() {
    let file = |service: &str, volume: &str| {
        Project::of(&format!(
            "services: {{cache: {{image: redis, volumes: ['data:/data', '/srv:/srv'], x-rialto: {{accept: [{service}]}}}}}}
volumes: {{data: {{x-rialto: {{accept: [{volume}]}}}}}}"
        ))
    };
    assert_eq!(file("", "").check().1.len(), 5);
    let mut project = file("local_data, no_reservation", "single_copy, backup_missing");
    assert_eq!(project.check(), (0, vec!["no_health_check shop.cache".into()]));
    let options = project.patch("--backup-to /nas").services["cache"].options().volume("/data");
    assert_eq!((options.copies, options.backup), (0, None));
    let (code, _, error) = file("service_down", "").run("check");
    assert!(code == 4 && error.contains("a service cannot accept 'service_down'"), "{error}");
}

#[test]
fn a_route_is_not_guessed_among_several_servers() {
    let mut project = Project::of("services: {a: {image: a, ports: ['81:80']}, b: {image: b, ports: ['82:80']}}");
    assert!(project.run("check --patch --host shop.test").2.contains("--host SERVICE:PORT=shop.test"));
    assert_eq!(project.patch("--host shop.test").routes().count(), 0);
    assert_eq!(project.patch("--host b:90=shop.test").services["b"].options().routes[0].port, Some(90));
}

#[test]
fn the_patch_closes_or_names_a_port_of_plain_http() {
    for (keys, stays_open) in [
        ("ports: ['8000:8000']", false),
        ("ports: ['8000']", false),
        ("ports: ['80:8000', '0.0.0.0:81:8000']", false),
        ("ports: ['192.0.2.1:8000:8000']", true),
        ("ports: ['8000-8999:8000-8999']", true),
        ("ports: ['8000:8000', '3000:3000']", true),
        ("ports: ['8000:8000'], network_mode: host", true),
    ] {
        let mut project = Project::of(&format!("services: {{web: {{{READY}, {keys}}}}}"));
        let said = project.run("check --patch --host web:8000=a.test").2;
        assert_eq!(said.contains("still publishes"), stays_open, "{keys}: {said}");

        let first = project.patch("--host web:8000=a.test");
        let is_open = first.services["web"].ports.iter().any(|port| port.host_ip.is_none_or(|ip| !ip.is_loopback()));
        assert_eq!(is_open, stays_open, "{keys}");
        assert_eq!(project.check().1.contains(&"no_https shop.web".to_string()), stays_open, "{keys}");
        assert_eq!(project.patch(""), first);
    }
}

#[test]
fn the_patch_syncs_the_data_that_no_known_database_owns() {
    let mut project = Project::of(
        "services:
  web: {image: web, volumes: ['./media:/media', 'mirror:/m', 'own:/own', 'db:/db:ro']}
  db: {image: postgres, volumes: ['db:/var/lib/postgresql/data', 'dumps:/dumps']}
  queue: {image: redis, volumes: ['queue:/data']}
volumes: {db: {}, dumps: {}, queue: {}, mirror: {x-rialto: {copies: 2}}, own: {x-rialto: {accept: [unflushed_writes]}}}",
    );
    let unflushed = |project: &Project| {
        Vec::from_iter(project.check().1.into_iter().filter(|finding| finding.starts_with("unflushed")))
    };
    assert_eq!(unflushed(&project), ["unflushed_writes shop/mirror"]);
    let said = project.run("check --patch").2;
    assert!(said.contains("much slower") && said.contains("appendonly"), "{said}");

    let first = project.patch("");
    let volumes = first.services.values().flat_map(|service| service.options().volumes());
    let synced = BTreeSet::from_iter(volumes.filter(|(_, options)| options.sync_always).map(|(path, _)| path));
    assert_eq!(synced, ["/dumps", "/m", "/media"].into());
    assert_eq!(unflushed(&project), ["unflushed_writes shop/queue"]);
    assert_eq!(project.patch(""), first);
}

#[test]
fn data_that_a_failure_would_lose_has_a_finding() {
    let daily = "x-rialto: {schedule: '@daily'}";
    for (keys, expected) in [
        ("volumes: [/data], deploy: {mode: global}", "local_data shop.db"),
        ("volumes: ['/srv:/data'], deploy: {replicas: 0}", "local_data shop.db"),
        (&format!("volumes: [/data], {daily}"), "local_data shop.db"),
        ("volumes: ['./compose.yaml:/state'], deploy: {replicas: 2}", "local_data shop.db"),
        ("volumes: ['each:/data'], deploy: {replicas: 2}", "single_copy shop/each"),
        ("volumes: ['exempt:/data']", "backup_missing shop/exempt"),
    ] {
        let each = "{x-rialto: {per_replica: true, accept: [backup_missing]}}";
        let volumes = format!("{{each: {each}, exempt: {{x-rialto: {{backup: false}}}}}}");
        let file = format!("services: {{db: {{image: db, {keys}}}}}\nvolumes: {volumes}");
        let (code, found) = Project::of(&file).check();
        assert!(code == 1 && found.iter().any(|finding| finding.starts_with(expected)), "{keys}: {found:?}");
    }
}

#[test]
fn the_commands_of_the_patch_hide_the_password() {
    let project = Project::of("services: {web: {build: ., volumes: ['./media:/media']}}");
    let hiding = || {
        let (_, patch, _) = project.run("check --patch --backup-to /nas -o json");
        let commands: Vec<String> =
            serde_json::from_value(serde_json::from_str::<Value>(&patch).unwrap()["commands"].take()).unwrap();
        commands.into_iter().find(|command| command.contains("ignore"))
    };

    let mut shell = std::process::Command::new("sh");
    assert!(shell.args(["-c", &hiding().unwrap()]).current_dir(&project.scratch).status().unwrap().success());
    for file in [".gitignore", ".dockerignore"] {
        assert_eq!(fs::read_to_string(project.scratch.path().join(file)).unwrap(), "\n**/backup.env\n");
    }
    assert_eq!(hiding(), None);
}

#[test]
fn a_route_keeps_the_ports_of_other_protocols() {
    let ports = "'2222:22', '127.0.0.1:53:53/udp', '7000-7999:8000-8999', {target: 9, published: 9, mode: host}";
    let file = |ports: &str| Project::of(&format!("services: {{my.web: {{image: a, ports: [{ports}]}}}}"));
    let mut project = file(&format!("'80:80', {ports}"));
    let first = project.patch("--host a.test --host a.test");
    let expected = file(&format!("'127.0.0.1::80', {ports}")).patch("");
    assert_eq!(first.services["my-web"].ports, expected.services["my-web"].ports);
    assert_eq!((first.routes().count(), &project.patch("")), (1, &first));
}

#[test]
fn port_80_keeps_an_entry_only_if_that_sets_the_variable() {
    for (keys, first_target) in [
        ("ports: ['80:8000']", 8000),
        ("ports: ['80:8000', '2222:22']", 8000),
        ("ports: ['80:8000', '2222:22'], environment: {PORT: 8000}", 22),
    ] {
        let mut project = Project::of(&format!("services: {{web: {{{READY}, {keys}}}}}"));
        let first = project.patch("--host a.test");
        let ports = &first.services["web"].ports;
        assert_eq!(ports[0].container, first_target, "{keys}");
        assert!(ports.iter().all(|port| port.host != Some(80)), "{keys}");
        assert_eq!(project.patch(""), first);
    }
}

#[test]
fn the_patch_neither_copies_nor_bypasses_a_users_route() {
    for (keys, flags) in [("", ""), (", allow: [10.0.0.0/8]", "--host b.test")] {
        let deploy = "deploy: {update_config: {failure_action: rollback}}";
        let route = format!("{{host: a.test, port: 80{keys}}}");
        let file = format!("services: {{web: {{image: a, {deploy}, x-rialto: {{routes: [{route}]}}}}}}");
        let (_, patch, _) = Project::of(&file).run(&format!("check --patch {flags}"));
        assert!(patch.ends_with("\nservices: {}\n"), "{patch}");
    }
}

#[test]
fn a_routed_service_gets_a_rollback_and_starts_first_if_it_may_overlap() {
    let route = "x-rialto: {routes: [{host: a.test, port: 80}]}";
    for (keys, order) in [("restart: on-failure", Sequence::StartFirst), ("volumes: ['/data']", Sequence::StopFirst)] {
        let mut project = Project::of(&format!("services: {{web: {{{READY}, {route}, {keys}}}}}"));
        let is_found = |project: &Project| project.check().1.contains(&"no_rollback shop.web".to_string());
        assert!(is_found(&project), "{keys}");

        let first = project.patch("");
        let pace = first.services["web"].rollout.pace(false);
        assert_eq!((pace.failure_action, pace.order), (FailureAction::Rollback, order), "{keys}");
        assert!(!is_found(&project), "{keys}");
        assert_eq!(project.patch(""), first);
    }
}

#[test]
fn the_manual_describes_each_kind() {
    let page = include_str!("../../docs/reference/findings.md");
    for kind in KINDS {
        let after = match kind.incident_after {
            None => "never".into(),
            Some(seconds @ 3_600..) => format!("{} h", seconds / 3_600),
            Some(seconds) => format!("{seconds} s"),
        };
        let row = format!("| `{}` | {} | {after} |", kind.name, kind.severity.word());
        assert!(page.contains(&row), "{row}");
    }
}

#[test]
fn real_projects_with_their_patches_survive_each_machine_or_have_a_finding() {
    let mut places = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().map(|dir| dir.join("shared/compose-real"));
    let named = std::env::var_os("RIALTO_COMPOSE_PROJECTS").map(PathBuf::from);
    let Some(all) = named.or_else(|| places.find(|dir| dir.is_dir())) else {
        return rialto_test_support::skip("shared/compose-real is missing");
    };
    let all: BTreeSet<PathBuf> = fs::read_dir(all).unwrap().map(|entry| entry.unwrap().path()).collect();
    for (number, dir) in all.iter().filter(|dir| dir.is_dir()).enumerate() {
        let files = ["compose.yaml", "compose.override.yaml"].map(|name| dir.join(name));
        let files: String =
            files.iter().filter(|one| one.exists()).map(|one| format!(" -f {}", one.display())).collect();
        let mut project = Project { files, scratch: tempfile::tempdir().unwrap() };
        let spec = project.patch("");
        project.patch("--backup-to /nas --host shop.test");
        let (_, found) = project.check();
        assert!(
            !found.iter().any(|one| one.starts_with("single_copy") || one.starts_with("backup")),
            "{dir:?}: {found:?}"
        );
        if number.is_multiple_of(rialto_test_support::quick_or_full(9, 1)) {
            for victim in 0..3 {
                println!("{dir:?} without m{victim}");
                lose_machine(&spec, victim);
            }
        }
    }
}

/// Runs an app on three simulated machines that allow it everything, without its secrets and shipped files.
fn simulated(spec: &AppSpec) -> TestCluster {
    let mut world = World::new(1, 3);
    for machine in &mut world.machines {
        machine.capacity = Resources::of(32_000, 128 << 30);
        machine.capacity.set(DISK_BYTES, 1 << 40);
        let allows = spec.services.values().flat_map(|service| service.container.asks()).collect();
        machine.own = Some(Description { allows, ..machine.description() });
    }
    world.gather();
    let mut cluster = TestCluster::of(world);
    let mut services = Vec::new();
    for (name, service) in &spec.services {
        let mut service = service.clone();
        let mut conditions = spec.services.values().filter_map(|other| other.depends_on.get(name));
        let is_job = conditions.any(|condition| *condition == Condition::ServiceCompletedSuccessfully);
        service.command = vec![if is_job { "true" } else { "serve" }.into()];
        let mounts = &mut service.container.mounts;
        mounts.files.clear();
        mounts.shipped.clear();
        for volume in &mut mounts.volumes {
            if let Some(Named::Shared { external, .. }) = &mut volume.name {
                *external = false;
            }
        }
        services.push((name.as_str(), service));
    }
    cluster.deploy("shop", services);
    cluster.run(120_000);
    assert!(cluster.running("shop") > 0, "{:?} {:?}", cluster.world.answers, cluster.view(0).status().warnings);
    cluster
}

fn lose_machine(spec: &AppSpec, victim: usize) {
    let mut cluster = simulated(spec);
    let view = cluster.view(0);
    let mut facts = Facts::default();
    facts.voters = cluster.world.machines.iter().map(|machine| machine.id).collect();
    let found = check_losses(&view.snapshot(), &Job::new(&view, facts), || {}).unwrap();
    let answer = Answer::new(&view, 0, view.placement_digest(), None, Ok(found));
    cluster.world.submit(0, 0, ClientRequest::Setting(SettingChange::report(CLUSTER, NAME, Some(&answer))));
    cluster.run(2_000);
    let mut said = findings(&cluster.view(0), "default", Some("shop"));
    said.retain(|one| one.severity == Severity::Serious && !["backup_missing", "local_data"].contains(&one.kind));
    said.iter().for_each(|finding| println!("  finding: {}", finding.text));

    cluster.world.crash(victim, true);
    cluster.run(120_000);
    let view = cluster.view((victim + 1) % 3);
    for outage in view.outages() {
        assert!(
            said.iter().any(|finding| finding.subject == outage.subject),
            "nothing foretold {}: {:#?}",
            outage.subject,
            view.tasks(&Default::default())
        );
    }
}

#[test]
fn the_last_line_says_when_the_forecast_has_no_answer() {
    for (subject, gap) in [("forecast", "; room to fail over was not checked"), ("shop.web", "")] {
        let (_dir, peer) = program::peer(move |_, response| {
            let row =
                json!({ "kind": "forecast", "subject": subject, "severity": "warning", "text": "a", "cure": "b" });
            response.json(json!({ "findings": [row], "is_checking": false }));
        });
        let (code, out, err) = program::invoke(&peer, "check shop");
        assert_eq!((code, out.lines().last()), (0, Some(&*format!("0 serious findings, 1 warning{gap}"))), "{err}");
    }
}

#[test]
fn a_slow_forecast_is_not_waited_for() {
    let (_dir, peer) = program::peer(|_, response| {
        let row = json!({ "kind": "forecast", "subject": "forecast", "severity": "warning", "text": "a", "cure": "b" });
        response.json(json!({ "findings": [row], "is_checking": true, "is_slow": true }));
    });
    let (_, out, err) = program::invoke(&peer, "check shop");
    assert!(out.ends_with("room to fail over was not checked\n") && !err.contains("waiting"), "{out}{err}");
}
