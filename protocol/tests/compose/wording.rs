//! Tests that a plan repeats a file's own keys and values.

use rialto_protocol::api::plan::{FieldChange, WordedPlan, plan, summary};
use rialto_protocol::compose::{local_paths, parse};
use rialto_protocol::model::AppSpec;

const RESOURCES: &str = "
volumes: {data: {}, each: {x-rialto: {per_replica: true, size: 2g}}, films: {external: true},
  share: {driver_opts: {type: cifs, device: //nas/share, o: 'addr=nas,password=hunter2'}}}
networks: {back: {}}
secrets: {key: {external: true}}
configs: {site: {content: hello}}
";

/// An app whose service `web` has these keys. The local path `./a.db` is a file.
fn app(keys: &str) -> AppSpec {
    let text = format!("services:\n  db: {{image: db}}\n  web: {{image: web, {keys}}}{RESOURCES}");
    let mut spec = parse(&text, "compose.yaml").unwrap().spec;
    local_paths::resolve(&mut spec, &|path| (format!("/p/{path}"), path.ends_with(".db")), &Default::default());
    for source in ["./conf", "./a.db"] {
        local_paths::set_digest(&mut spec, source, &"9f86d081".repeat(8));
    }
    spec
}

fn lines(now: Option<&AppSpec>, then: &AppSpec) -> Vec<String> {
    let worded = WordedPlan::new(plan("shop", now, then), now, then).masked();
    let line = |change: &FieldChange| match (&change.before, &change.after) {
        (Some(before), Some(after)) => format!("{}: {before} -> {after}", change.field),
        (Some(before), None) => format!("no {}: {before}", change.field),
        (None, after) => format!("{}: {}", change.field, after.as_ref().unwrap()),
    };
    worded.settings["web"].iter().map(line).collect()
}

/// The lines of a new service, without its image.
fn created(keys: &str) -> String {
    lines(None, &app(keys))[1..].join("; ")
}

#[test]
fn a_line_of_a_plan_is_the_setting_that_caused_it() {
    assert_eq!(lines(None, &app("")), ["image: web"]);
    for line in [
        r#"command: ["serve", "a b"]"#,
        "entrypoint: []",
        r#"environment.LEVEL: "1""#,
        r#"labels.team: "shop""#,
        "pull_policy: always",
        "restart: on-failure:3",
        "user: 1000:1000",
        "read_only: true",
        "shm_size: 1536m",
        "stop_grace_period: 1m30s",
        "pid: host",
        "platform: linux/arm64",
        "network_mode: host",
        "network_mode: none",
        "dns: 192.0.2.53",
        "dns_search: .",
        "ulimits.nofile: {soft: 1024, hard: -1}",
        r#"healthcheck.test: ["CMD", "true"]"#,
        "healthcheck.disable: true",
        "healthcheck.start_period: 1s500ms",
        "deploy.replicas: 3",
        "deploy.mode: global",
        "deploy.resources.limits.cpus: 0.5",
        "deploy.resources.limits.pids: 9",
        "deploy.resources.reservations.memory: 1g",
        "deploy.placement.max_replicas_per_node: 1",
        "x-rialto.disk: 20g",
        "x-rialto.priority: -5",
        "x-rialto.on_heal: keep_replacement",
        "x-rialto.singleton: strict",
        "x-rialto.api: viewer",
        r#"x-rialto.health: "http://:80/healthz""#,
    ] {
        let (path, value) = line.split_once(": ").unwrap();
        let nested = path.rsplit('.').fold(value.to_string(), |inner, key| format!("{{{key}: {inner}}}"));
        assert_eq!(created(&nested[1..nested.len() - 1]), line);
    }
}

#[test]
fn the_entries_of_lists_have_the_short_syntax() {
    for (key, entry, details) in [
        ("ports", "80", ""),
        ("ports", "127.0.0.1:5000-5009:6000-6009/udp", ""),
        ("ports", "[::1]:8080:80", ""),
        ("volumes", "data:/data:ro", ""),
        ("volumes", "/cache", ""),
        ("volumes", "/srv/a:/a", ""),
        ("volumes", "films:/films", " (external)"),
        ("volumes", "each:/e", " (per_replica: true); volumes.each.x-rialto.size: 2g"),
        ("volumes", "./conf:/conf:ro", " (content 9f86d0819f86)"),
        ("volumes", "./a.db:/a.db", " (content 9f86d0819f86, kept in a volume)"),
        ("volumes", "./var/db:/db", " (volume dir-var--db)"),
        ("volumes", "../data:/db", &format!(" (volume dir-data---{})", &blake3::hash(b"../data").to_hex()[..8])),
        ("tmpfs", "/run:size=8m,mode=755,exec", ""),
        ("secrets", "key", " (external)"),
        ("networks", "back", ""),
        ("extra_hosts", "nas=192.0.2.1", ""),
        ("devices", "/dev/a:/dev/b:r", ""),
        ("security_opt", "seccomp=unconfined", ""),
    ] {
        assert_eq!(created(&format!("{key}: ['{entry}']")), format!("{key}: {entry}{details}"));
    }
    assert!(created("configs: [site]").starts_with("configs: /site (content "));
}

#[test]
fn only_the_changed_entries_of_a_list_appear() {
    let now = app("ports: ['80:80', '443:443', '53:53/udp'], cap_add: [KILL, CHOWN], mem_limit: 512m");
    let then = app("ports: ['8080:80', '443:443', '22'], cap_add: [CHOWN, KILL], mem_limit: 1g");
    let expected = [
        "cap_add: [KILL, CHOWN] -> [CHOWN, KILL]",
        "deploy.resources.limits.memory: 512m -> 1g",
        "ports: 80:80 -> 8080:80",
        "no ports: 53:53/udp",
        "ports: 22",
    ];
    assert_eq!(lines(Some(&now), &then), expected);
    let history = summary("deploy", &app("mem_limit: 512m"), &app("mem_limit: 1g, healthcheck: {interval: 5s}"));
    assert!(history.starts_with("deploy: web.deploy.resources.limits.memory 1g"), "{history}");
}

#[test]
fn credentials_are_masked_wherever_a_file_can_have_them() {
    for keys in [
        "environment: {DB_PASSWORD: hunter2}",
        "command: [serve, --password, hunter2]",
        "healthcheck: {test: [CMD, redis-cli, -a, hunter2]}",
        "pre_start: [{command: [init], environment: {DB_PASSWORD: hunter2}}]",
        "labels: {url: 'https://ada:hunter2@db'}",
        "x-rialto: {health: 'http://:80/ping?token=hunter2'}",
        "volumes: ['share:/share']",
    ] {
        let text = created(keys);
        assert!(text.contains("****") && !text.contains("hunter2"), "{text}");
    }
}

#[test]
fn a_sidecar_shows_no_placeholder_for_its_reservations() {
    let text = created("x-rialto: {sidecar_of: db}");
    assert!(text.contains("x-rialto.sidecar_of: db") && !text.contains("reservations"), "{text}");
}
