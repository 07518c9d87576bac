//! Checks that the recorded commands, settings and HTTP responses still exist.

use std::collections::BTreeSet;
use std::process::Stdio;

use rialto_compat::cluster::{API, retry};
use rialto_compat::facts::Facts;
use rialto_compat::http::Request;
use rialto_compat::settings::{ADDED_SETTINGS, SETTINGS, companions_of, variable_of};
use rialto_compat::{RELEASES, commands, features, releases, routes, settings};
use rialto_node::config::{Config, ExecutorKind, Overlay, Settings, Surroundings};

use crate::{can_run_features, current, machines};

/// Returns the facts that any release has in this file, so that a fact of several releases is checked once.
fn recorded(file: &str) -> Facts {
    recorded_since(RELEASES[0], file)
}

fn recorded_since(first: &str, file: &str) -> Facts {
    let mut all = Facts::default();
    for release in RELEASES.into_iter().skip_while(|release| *release != first) {
        for (section, facts) in Facts::read(&releases().join(release).join(file)).unwrap().sections {
            all.add(&section, facts);
        }
    }
    assert!(!all.sections.is_empty());
    all
}

#[track_caller]
fn assert_kept(recorded: &Facts, current: &Facts) {
    let missing = recorded.missing_from(current);
    assert!(missing.is_empty(), "these facts of a release no longer hold:\n{}", missing.join("\n"));
}

#[test]
fn every_http_route_keeps_its_fields() {
    let Some(mut lab) = machines(3) else { return };
    let recorded = recorded("http.txt");
    assert_kept(&recorded, &routes::observe(&mut lab, &recorded).unwrap());
}

#[test]
fn every_http_route_of_protocol_4_keeps_its_fields() {
    if !can_run_features() || !["curl", "pebble", "ssh-keygen"].into_iter().all(rialto_test_support::require_program) {
        return;
    }
    let Some(mut lab) = machines(4) else { return };
    let recorded = recorded_since("293ea295", "http-4.txt");
    assert_kept(&recorded, &routes::observe_protocol_4(&mut lab, &recorded).unwrap());
}

#[test]
fn every_http_route_of_protocol_5_keeps_its_fields() {
    if !features::PROGRAMS.into_iter().chain(["buildah"]).all(rialto_test_support::require_program) {
        return;
    }

    let Some(mut lab) = machines(1) else { return };
    let recorded = recorded_since("bb2a02a6", "http-5.txt");
    assert_kept(&recorded, &routes::observe_protocol_5(&mut lab, &recorded).unwrap());
}

#[test]
fn every_command_keeps_its_aliases_flags_and_defaults() {
    let recorded = recorded("commands.txt");
    assert_kept(&recorded, &commands::confirm(&current(), &recorded).unwrap());
}

#[test]
fn the_command_check_rejects_facts_that_are_false() {
    let mut invented = Facts::default();
    let facts = ["accepts --unknown", "accepts --cpus many", "alias ls", "short -e --detach", "default --retries 9"];
    invented.add("rialto run", facts.map(String::from));
    invented.add("rialto unknown", ["accepts --help".to_owned()]);
    invented.add("rialtod", ["accepts --unknown".to_owned()]);
    let confirmed = commands::confirm(&current(), &invented).unwrap();
    assert!(confirmed.sections.values().all(|facts| facts.is_empty()), "{confirmed}");
}

#[test]
fn every_variable_and_configuration_key_is_still_read() {
    assert_kept(&recorded("settings.txt"), &settings::observe(&current()).unwrap());
}

#[test]
fn a_flag_its_variable_and_its_key_mean_the_same_and_the_defaults_are_unchanged() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read = |flags: &[&str], variable: Option<(String, &str)>, toml: &str| {
        std::fs::write(file.path(), toml).unwrap();
        let mut arguments = vec!["rialtod".to_owned(), format!("--config={}", file.path().display())];
        arguments.extend(flags.iter().map(|flag| flag.to_string()));
        let variable =
            |name: &str| variable.as_ref().filter(|(set, _)| set == name).map(|(_, value)| value.to_string());
        Config::read(&arguments, &Surroundings { variable: &variable, is_root: true, host_name: "host".into() })
            .unwrap()
    };
    let default = read(&[], None, "");
    for (flag, value, line) in SETTINGS {
        let companions = companions_of(flag);
        let by_flag = read(&[companions, &[&format!("--{flag}={value}")]].concat(), None, "");
        assert_ne!(by_flag, default, "--{flag}");
        assert_eq!(read(companions, Some((variable_of(flag), value)), ""), by_flag, "{}", variable_of(flag));
        assert_eq!(read(companions, None, line), by_flag, "{line}");
    }
    assert_eq!(default.data.to_str(), Some("/var/lib/rialto"));
    assert_eq!(default.socket.to_str(), Some("/run/rialto/rialto.sock"));
    assert_eq!((default.name.as_str(), default.listen.port()), ("host", 7400));
    assert_eq!((default.api, default.etcd, default.dns), (None, None, "127.0.0.1:7453".parse().ok()));
    assert_eq!(default.task_range, read(&["--task-range=10.208.0.0/12"], None, "").task_range);
    let defaults =
        ["--overflow-range=246.0.0.0/8", "--cdi-dir=/etc/cdi", "--cdi-dir=/var/run/cdi", "--log-format=text"];
    assert_eq!(default, read(&defaults, None, ""));
    assert!(default.api_tls.is_none() && default.bootstrap.is_empty() && default.restore.is_none());
    assert_eq!((default.overlay, default.executor), (Overlay::Auto, ExecutorKind::Container));
    assert_eq!((default.keep_images_ms, default.minority_hold_ms), (Some(32 * 86_400_000), Some(60_000)));
    assert!(default.userns_remap.is_none() && default.allow.is_empty() && !default.stop_tasks);
}

#[test]
fn an_added_flag_its_variable_and_its_key_mean_the_same_and_the_defaults_are_unchanged() {
    let file = tempfile::NamedTempFile::new().unwrap();
    // `Settings` has private fields and no `PartialEq`, so the test compares its debug output.
    let read = |flags: &[&str], variable: Option<(String, &str)>, toml: &str| {
        std::fs::write(file.path(), toml).unwrap();
        let mut arguments = vec!["rialtod".to_owned(), format!("--config={}", file.path().display())];
        arguments.extend(flags.iter().map(|flag| flag.to_string()));
        let variable =
            |name: &str| variable.as_ref().filter(|(set, _)| set == name).map(|(_, value)| value.to_string());
        let surroundings = Surroundings { variable: &variable, is_root: true, host_name: "host".into() };
        Settings::read(&arguments, &surroundings).map(|settings| format!("{settings:?}"))
    };
    for (flag, value, line) in ADDED_SETTINGS {
        let companions = companions_of(flag);
        let by_flag = read(&[companions, &[&format!("--{flag}={value}")]].concat(), None, "").unwrap();
        assert_ne!(read(companions, None, "").ok().as_ref(), Some(&by_flag), "--{flag}");
        assert_eq!(read(companions, Some((variable_of(flag), value)), "").unwrap(), by_flag, "{}", variable_of(flag));
        assert_eq!(read(companions, None, line).unwrap(), by_flag, "{line}");
    }
    let defaults = [
        "--keep-logs=7d",
        "--log-budget=2GiB",
        "--encrypt=auto",
        "--relay=auto",
        "--offload=auto",
        "--upgrade-keys=/etc/rialto/upgrade-keys",
    ];
    assert_eq!(read(&[], None, "").unwrap(), read(&defaults, None, "").unwrap());
}

#[test]
fn the_daemon_reads_its_api_token_and_log_filter_from_the_environment() {
    const TOKEN: &str = "a-token-from-the-environment-of-the-daemon";
    let Some(lab) = machines(1) else { return };
    let (machine, directory) = (lab.machine(0), lab.folder());
    std::fs::write(directory.join("rialtod.toml"), "").unwrap();
    let mut daemon = machine.inside(current().rialtod);
    daemon.arg("--data").arg(machine.data()).arg("--socket").arg(machine.socket());
    daemon.arg("--config").arg(directory.join("rialtod.toml")).args(["--executor", "null", "--api", API]);
    daemon.env("RIALTO_API_TOKEN", TOKEN).env("RIALTO_LOG", "off");
    let mut daemon = daemon.stderr(Stdio::piped()).spawn().unwrap();
    let status = Request::new("GET /v1/status").bearer(TOKEN).over_tcp(API);
    let response = retry("a response", || status.fetch(machine));
    daemon.kill().unwrap();
    let log = daemon.wait_with_output().unwrap().stderr;
    assert_eq!(String::from_utf8_lossy(&log), "");
    response.unwrap();
}

#[test]
fn the_manual_lists_the_settings_that_a_downgrade_must_remove() {
    // The last part of each key that the release accepts, such as `ca` for `registries.host.NAME.ca = "…"`.
    let keys_of = |release: &str| -> BTreeSet<String> {
        let facts = Facts::read(&releases().join(release).join("settings.txt")).unwrap();
        let accepted = facts.sections["rialtod configuration file"].iter().filter(|fact| fact.ends_with(" exits 0"));
        accepted.filter_map(|fact| Some(fact.split_once(" = ")?.0.rsplit('.').next()?.to_owned())).collect()
    };
    let added = &keys_of(RELEASES[RELEASES.len() - 1]) - &keys_of(RELEASES[0]);
    assert!(!added.is_empty());
    let page = std::fs::read_to_string(releases().join("../../docs/clusters/upgrades.md")).unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with("Downgrading")).unwrap();
    // The page may name a family of keys, such as `acme-dns-*`.
    let is_listed = |key: &str| {
        let family = key.rsplit_once('-').map(|(prefix, _)| format!("`{prefix}-*`"));
        section.contains(&format!("`{key}`")) || family.is_some_and(|family| section.contains(&family))
    };
    let missing: Vec<_> = added.iter().filter(|key| !is_listed(key)).collect();
    assert!(missing.is_empty(), "the section Downgrading of docs/clusters/upgrades.md lacks {missing:?}");
}
