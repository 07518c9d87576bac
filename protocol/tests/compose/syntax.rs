//! Syntax that Docker Compose accepts gives the same meaning, or a message that states the difference.

use rialto_protocol::compose::{self, AppFile};
use rialto_protocol::model::volume::Named;
use rialto_protocol::model::{Condition, ServiceSpec};

fn read(text: &str) -> AppFile {
    compose::parse(text, "f").unwrap_or_else(|problems| panic!("{text}\n{problems:#?}"))
}

fn with_keys(keys: &str) -> String {
    format!("services:\n  web: {{image: web, {keys}}}\n")
}

fn web(keys: &str) -> ServiceSpec {
    read(&with_keys(keys)).spec.services["web"].clone()
}

fn error(text: &str) -> String {
    compose::parse(text, "f").expect_err(text)[0].to_string()
}

#[test]
fn one_anchor_may_have_many_aliases_but_their_expansion_is_bounded() {
    let variables: String = (0..5_000).map(|n| format!("V{n}: *on, ")).collect();
    let app = read(&format!("x-on: &on 'on'\n{}", with_keys(&format!("environment: {{{variables}}}"))));
    assert_eq!(app.spec.services["web"].environment.values().filter(|value| *value == "on").count(), 5_000);
    let squared = format!("x-a: &a [{}]\nx-b: [{}]\n", "1, ".repeat(1_000), "*a, ".repeat(1_000));
    assert!(error(&squared).contains("expands too many aliases"));
}

#[test]
fn keys_without_effect_leave_the_service_unchanged_and_cause_no_warning() {
    for keys in [
        "platform: '${UNSET:-}', user: '', working_dir: '', restart: '', ipc: '', cap_add: ['']",
        "security_opt: [label=disable, 'apparmor:unconfined', 'no-new-privileges:True']",
        "init: False, tty: off, cpus: 0.0, shm_size: 0, pids_limit: -1, ipc: shareable, pid: ~, platform: linux",
    ] {
        let app = read(&with_keys(keys));
        assert_eq!((&app.spec.services["web"], app.warnings), (&web(""), vec![]), "{keys}");
    }
    assert!(web("init: True").container.init);
    let cached = read(&with_keys("volumes: ['/srv:/srv:cached,z']"));
    assert_eq!((&cached.spec.services["web"], cached.warnings), (&web("volumes: ['/srv:/srv']"), vec![]));
}

#[test]
fn each_difference_has_one_warning_that_states_it() {
    for (keys, expected) in [
        ("environment: {A: 1.10, B: '1.10', C: 1.5}", "passes 1.10 as written, but Docker Compose passes 1.1;"),
        ("environment: {UMASK: 022}", "Docker Compose passes 18;"),
        ("environment: {A: 0.00001}", "Docker Compose passes 1e-05;"),
        ("volumes: [{type: tmpfs, target: /t, tmpfs: {mode: 1777}}]", "as decimal, which is 03361"),
        ("command: a && b", "ends at the unquoted &"),
        ("volumes: ['/srv:/srv:rslave']", "the host's mounts as they are when it starts"),
        ("volumes: ['/srv:/srv:rwx']", "unknown option 'rwx'"),
        ("security_opt: [apparmor=strict]", "without an AppArmor profile"),
        ("deploy: {endpoint_mode: dnsrr}", "tasks.SERVICE"),
    ] {
        let warnings = read(&with_keys(keys)).warnings;
        assert!(warnings.len() == 1 && warnings[0].message.contains(expected), "{keys}: {warnings:?}");
    }
    for (keys, expected) in [
        ("pid: 'service:db'", "tasks cannot share a namespace"),
        ("platform: windows/amd64", "Rialto runs Linux containers"),
        ("pid: host, x-rialto: {singleton: strict}", "needs its own PID namespace"),
        ("volumes: [{type: volume, target: /a, volume: {subpath: ../b}}]", "a subpath must be a relative path"),
        ("volumes_from: ['container:other']", "is not part of this app"),
        ("volumes_from: [web]", "dependency cycle"),
    ] {
        let error = error(&with_keys(keys));
        assert!(error.contains(expected), "{keys}: {error}");
    }
}

#[test]
fn a_syntax_error_names_what_was_pasted_from_a_web_page() {
    assert!(error("```yaml\nservices: {}\n```\n").contains("remove the Markdown fence in line 1"));
    assert!(error("name:\u{a0}shop\nservices: {}\n").contains("no-break space in line 1"));
}

#[test]
fn every_warning_is_reported() {
    let services: String = (0..300).map(|n| format!("  s{n}: {{image: web, cpuset: '0', user: $U{n}}}\n")).collect();
    let warnings = read(&format!("services:\n{services}")).warnings;
    assert_eq!((warnings.len(), warnings[599].key.as_str()), (600, "services.s299.user"));
}

#[test]
fn a_platform_selects_machines_and_a_quota_limits_the_cpu() {
    assert_eq!(web("platform: linux/aarch64/v8").placement.architecture.as_deref(), Some("arm64"));
    assert_eq!(web("platform: linux/amd64").revision(), web("").revision());
    assert_eq!(web("cpu_quota: 25000, cpu_period: 50000").limits, web("cpus: 0.5").limits);
    assert_eq!(web("cpus: 0.33333").limits, web("cpus: 0.333").limits);
}

#[test]
fn a_volume_with_driver_options_is_a_file_system_or_a_bind_mount() {
    let mounts =
        with_keys("volumes: ['films:/films:ro', 'host:/host:nocopy'], tmpfs: '/t:size=8m,exec,noexec,suid,uid=5'");
    let app = read(&format!(
        "{mounts}volumes:
  films: {{driver_opts: {{type: nfs4, o: 'addr=nas,soft', device: ':/films'}}}}
  host: {{driver: local, driver_opts: {{type: none, o: bind, device: /srv/host}}}}"
    ));
    let container = &app.spec.services["web"].container;
    assert_eq!(container.asks(), ["bind=/srv/host", "mount=nfs:nas:/films"]);
    let films = &container.mounts.filesystems[0];
    assert_eq!((films.path.as_str(), films.options.join(","), films.read_only), ("/films", "soft".into(), true));
    assert!(!container.mounts.has_named() && app.warnings.is_empty() && container.fault().is_none());
    assert_eq!(container.mounts.tmpfs_options["/t"], ["suid", "uid=5"]);
}

#[test]
fn a_doubled_comma_is_part_of_an_smb_password() {
    let app = read(&format!(
        "{}volumes: {{s: {{driver_opts: {{type: cifs, o: 'user=u,,password=a,,bind,,,vers=3', device: //nas/s}}}}}}",
        with_keys("volumes: ['s:/s:nocopy']")
    ));
    let share = &app.spec.services["web"].container.mounts.filesystems[0];
    assert_eq!(share.options, ["user=u", "password=a,,bind,,", "vers=3"]);
    assert_eq!(share.fault(), None);
}

#[test]
fn volumes_from_shares_the_mounts_of_a_chain_of_services() {
    let app = read(
        "services:
  a-backup: {image: web, volumes_from: ['container:proxy:ro']}
  b-proxy: {image: web, container_name: proxy, volumes_from: [store], volumes: ['/srv:/own']}
  store: {image: web, volumes: ['data:/data', /cache, 'data:/own']}
volumes: {data: }",
    );
    let mounts = |name: &str| app.spec.services[name].container.mounts.clone();
    let volumes = |name: &str| -> Vec<(String, Option<Named>, bool)> {
        let mut all: Vec<_> = mounts(name).volumes.into_iter().map(|one| (one.path, one.name, one.read_only)).collect();
        all.sort();
        all
    };
    let store = volumes("store");
    assert!(store[0].0 == "/cache" && store[0].1.is_some(), "an anonymous volume gets a name: {store:?}");
    assert_eq!(volumes("b-proxy"), store[..2]);
    let read_only: Vec<_> = store[..2].iter().cloned().map(|(path, name, _)| (path, name, true)).collect();
    assert_eq!(volumes("a-backup"), read_only);
    assert_eq!(mounts("a-backup").asks().collect::<Vec<_>>(), ["bind=/srv:ro"]);
    assert_eq!(app.spec.services["a-backup"].depends_on["b-proxy"], Condition::ServiceStarted);
}

#[test]
fn the_project_name_is_a_variable_and_an_unused_secret_is_not_set() {
    let service = with_keys("environment: {PROJECT: $COMPOSE_PROJECT_NAME}");
    let app = read(&format!("name: shop\n{service}secrets: {{unused: {{file: missing}}}}"));
    assert_eq!(app.spec.services["web"].environment["PROJECT"], "shop");
    assert!(app.secrets.is_empty() && app.warnings.is_empty());
}

#[test]
fn syntax_that_only_compose_accepts_is_read() {
    for (written, words) in [
        ("\"a\nb\n\tc\"", &["a", "b", "c"][..]),
        ("'a\n    b'#comment", &["a", "b"]),
        ("[a, -,\n\tb]#comment", &["a", "-", "b"]),
        (r#"["it\'s", "\\'"]"#, &["it's", r"\'"]),
        (r#"[!!int "3", !!bool 'True', !reset gone]"#, &["3", "true"]),
    ] {
        let app = read(&format!("services:\n  web:\n    image: web\n    command: {written}\n"));
        assert_eq!(app.spec.services["web"].command, words, "{written}");
    }
    assert!(error("services:\n  web:\n    command: 'a\nb'\n    imgae: web\n").starts_with("f:5:5: "));
}

#[test]
fn the_work_for_such_syntax_is_bounded() {
    let text = format!("#{}\nservices:\n  web:\n    image: '{}'\n", "x".repeat(900_000), "a\n".repeat(50_000));
    assert!(error(&text).starts_with("f:5:1: invalid indentation"));
}

#[test]
fn other_spellings_give_the_same_service() {
    for (keys, plain) in [
        (
            "mem_limit: 1e9, scale: 0x2, ulimits: {nofile: 1_024}",
            "mem_limit: 1000000000, scale: 2, ulimits: {nofile: 1024}",
        ),
        ("volumes: ['/srv/a/../b:/x/../y'], working_dir: /../z", "volumes: ['/srv/b:/y'], working_dir: /z"),
        ("ports: [{target: 80, name: Web UI, mode: ''}]", "ports: [{target: 80, name: web-ui}]"),
        ("volumes: ['/a:/y', '/b:/x/../y']", "volumes: ['/b:/y']"),
        ("extra_hosts: ['a b:10.0.0.1']", "extra_hosts: [a=10.0.0.1, b=10.0.0.1]"),
        ("healthcheck: {retries: 99999, interval: 48h}", "healthcheck: {retries: 1000, interval: 24h}"),
        ("expose: ['80:80'], post_start: [], profiles: ['']", ""),
    ] {
        assert_eq!(web(keys), web(plain), "{keys}");
    }
}

#[test]
fn only_a_definition_in_use_must_be_supported() {
    for (keys, definition) in [
        ("networks: [a]", "networks: {a: {driver: macvlan}}"),
        ("volumes: ['a:/a']", "volumes: {a: {driver: plugin, driver_opts: {remote: b}}}"),
        ("configs: [a]", "configs: {a: {file: missing}}"),
        ("secrets: [a]", "secrets: {a: {driver: vault, external: true}}"),
        ("models: [a]", "models: {a: {model: b}}"),
    ] {
        let inactive = format!("{}  other: {{image: a, profiles: [x], {keys}}}\n{definition}", with_keys(""));
        assert_eq!(read(&inactive).warnings, [], "{definition}");
        error(&format!("{}{definition}", with_keys(keys)));
    }
}

#[test]
fn each_value_with_a_static_address_is_named() {
    let app = read(
        "services:
  db: {image: a, networks: {default: {ipv4_address: 10.0.0.5, ipv6_address: 'fd00::5'}}}
  web:
    image: a
    command: [serve, '--db=[fd00:0::5]:5432']
    environment: [URL=pg://u:secret@10.0.0.5:5432/a, OTHER=10.0.0.50, LONGER=110.0.0.5]
    extra_hosts: [db=10.0.0.5]
    configs: [site]
configs: {site: {content: 'proxy_pass 10.0.0.5;'}}",
    );
    let relying = app.warnings.iter().filter(|warning| warning.message.contains("use the name db"));
    let keys: Vec<&str> = relying.map(|warning| warning.key.strip_prefix("services.web.").unwrap()).collect();
    assert_eq!(keys, ["command", "environment.URL", "extra_hosts", "configs./site"]);
    assert!(app.warnings.iter().all(|warning| !warning.message.contains("secret")));
}
