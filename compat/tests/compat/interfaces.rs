//! Checks that the recorded commands, settings and HTTP responses still exist.

use std::process::Stdio;

use rialto_compat::cluster::{API, retry};
use rialto_compat::facts::Facts;
use rialto_compat::http::Request;
use rialto_compat::settings::{SETTINGS, variable_of};
use rialto_compat::{commands, routes, settings};
use rialto_node::config::{Config, ExecutorKind, Overlay, Surroundings};

use crate::{current, machines, release};

fn recorded(file: &str) -> Facts {
    Facts::read(&release().join(file)).unwrap()
}

#[track_caller]
fn assert_kept(recorded: &Facts, current: &Facts) {
    let missing = recorded.missing_from(current);
    assert!(missing.is_empty(), "these facts of the release no longer hold:\n{}", missing.join("\n"));
}

#[test]
fn every_http_route_keeps_its_fields() {
    let Some(mut lab) = machines(3) else { return };
    let recorded = recorded("http.txt");
    assert_kept(&recorded, &routes::observe(&mut lab, &recorded).unwrap());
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
    let read = |flag: Option<String>, variable: Option<(String, &str)>, toml: &str| {
        std::fs::write(file.path(), toml).unwrap();
        let mut arguments = vec!["rialtod".to_owned(), format!("--config={}", file.path().display())];
        arguments.extend(flag);
        let variable =
            |name: &str| variable.as_ref().filter(|(set, _)| set == name).map(|(_, value)| value.to_string());
        Config::read(&arguments, &Surroundings { variable: &variable, is_root: true, host_name: "host".into() })
            .unwrap()
    };
    let default = read(None, None, "");
    for (flag, value, line) in SETTINGS {
        let by_flag = read(Some(format!("--{flag}={value}")), None, "");
        assert_ne!(by_flag, default, "--{flag}");
        assert_eq!(read(None, Some((variable_of(flag), value)), ""), by_flag, "{}", variable_of(flag));
        assert_eq!(read(None, None, line), by_flag, "{line}");
    }
    assert_eq!(default.data.to_str(), Some("/var/lib/rialto"));
    assert_eq!(default.socket.to_str(), Some("/run/rialto/rialto.sock"));
    assert_eq!((default.name.as_str(), default.listen.port()), ("host", 7400));
    assert_eq!((default.api, default.etcd, default.dns), (None, None, "127.0.0.1:7453".parse().ok()));
    assert_eq!(default.task_range, read(Some("--task-range=10.208.0.0/12".into()), None, "").task_range);
    assert_eq!((default.overlay, default.executor), (Overlay::Auto, ExecutorKind::Container));
    assert_eq!((default.keep_images_ms, default.minority_hold_ms), (Some(32 * 86_400_000), Some(60_000)));
    assert!(default.userns_remap.is_none() && default.allow.is_empty() && !default.stop_tasks);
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
    let status = Request::new("GET /v1/status").header("Authorization", &format!("Bearer {TOKEN}")).over_tcp(API);
    let response = retry("a response", || status.fetch(machine));
    daemon.kill().unwrap();
    let log = daemon.wait_with_output().unwrap().stderr;
    assert_eq!(String::from_utf8_lossy(&log), "");
    response.unwrap();
}
