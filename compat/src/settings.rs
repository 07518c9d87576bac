//! The settings of `rialtod` with a sample value each, and probes of the environment variables of both programs.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Binaries, Output, run_within};
use serde_json::Value;

use crate::cluster::{TIMEOUT, retry};
use crate::facts::Facts;

/// Each setting of `rialtod` as a flag name, a sample value other than the default, and the same value in the
/// configuration file. The environment variable is [`variable_of`] the flag.
pub const SETTINGS: &[(&str, &str, &str)] = &[
    ("data", "/nonexistent/data", r#"data = "/nonexistent/data""#),
    ("name", "m9", r#"name = "m9""#),
    ("listen", "192.0.2.1:7500", r#"listen = "192.0.2.1:7500""#),
    ("advertise", "192.0.2.9", r#"advertise = ["192.0.2.9"]"#),
    ("join", "rialto1.sample", r#"join = "rialto1.sample""#),
    ("api", "192.0.2.1:7401", r#"api = "192.0.2.1:7401""#),
    ("socket", "/nonexistent/api.sock", r#"socket = "/nonexistent/api.sock""#),
    ("dns", "none", r#"dns = "none""#),
    ("etcd", "192.0.2.1:2379", r#"etcd = "192.0.2.1:2379""#),
    ("task-range", "10.96.0.0/12", r#"task-range = "10.96.0.0/12""#),
    ("overlay", "always", r#"overlay = "always""#),
    ("label", "zone=a", r#"labels.zone = "a""#),
    ("gpu", "4:a100", r#"gpu = "4:a100""#),
    ("resource", "licence=3", "resources.licence = 3"),
    ("cpus", "1.5", "cpus = 1.5"),
    ("memory", "16GiB", r#"memory = "16GiB""#),
    ("disk", "200g", r#"disk = "200g""#),
    ("executor", "null", r#"executor = "null""#),
    ("allow", "cap=NET_ADMIN", r#"allow = ["cap=NET_ADMIN"]"#),
    ("userns-remap", "100000:65536", r#"userns-remap = "100000:65536""#),
    ("keep-images", "7d", r#"keep-images = "7d""#),
    ("minority-hold", "forever", r#"minority-hold = "forever""#),
    ("bootstrap", "192.0.2.2:7500", r#"bootstrap = ["192.0.2.2:7500"]"#),
    ("restore", "/nonexistent/cluster.backup", r#"restore = "/nonexistent/cluster.backup""#),
    ("api-tls", "192.0.2.1:7443", r#"api-tls = "192.0.2.1:7443""#),
    ("api-tls-cert", "/nonexistent/chain.pem", r#"api-tls-cert = "/nonexistent/chain.pem""#),
    ("api-tls-key", "/nonexistent/key.pem", r#"api-tls-key = "/nonexistent/key.pem""#),
    ("overflow-range", "100.64.0.0/10", r#"overflow-range = "100.64.0.0/10""#),
    ("cdi-dir", "/nonexistent/cdi", r#"cdi-dir = ["/nonexistent/cdi"]"#),
    ("evict-images-below", "2GiB", r#"evict-images-below = "2GiB""#),
    ("max-image-size", "1GiB", r#"max-image-size = "1GiB""#),
    ("log-format", "json", r#"log-format = "json""#),
];

/// The settings that were added after 5dfb702c, in the form of [`SETTINGS`]. The daemon's `Config` has no fields for them.
///
/// The daemon reads the file of `acme-dns-key` with its settings, so it must run in the directory of this crate.
pub const ADDED_SETTINGS: &[(&str, &str, &str)] = &[
    ("volume-port", "7510", "volume-port = 7510"),
    ("http", "192.0.2.1:8080", r#"http = "192.0.2.1:8080""#),
    ("https", "none", r#"https = "none""#),
    ("address-command", "/nonexistent/move-address", r#"address-command = "/nonexistent/move-address""#),
    ("upgrade-keys", "/nonexistent/upgrade-keys", r#"upgrade-keys = "/nonexistent/upgrade-keys""#),
    ("keep-logs", "30d", r#"keep-logs = "30d""#),
    ("log-budget", "1GiB", r#"log-budget = "1GiB""#),
    ("acme-dns-command", "/nonexistent/acme-dns", r#"acme-dns-command = "/nonexistent/acme-dns""#),
    ("acme-dns-server", "192.0.2.1:53", r#"acme-dns-server = "192.0.2.1:53""#),
    ("acme-dns-key", "tsig.key", r#"acme-dns-key = "tsig.key""#),
    ("acme-dns-check", "192.0.2.1:53", r#"acme-dns-check = "192.0.2.1:53""#),
    ("site", "office", r#"site = "office""#),
    ("encrypt", "always", r#"encrypt = "always""#),
    ("relay", "never", r#"relay = "never""#),
    ("mtu", "1400", "mtu = 1400"),
    ("offload", "off", r#"offload = "off""#),
];

/// Keys of the configuration file that have no flag, and further values of other keys.
const FILE_ONLY: &[&str] = &[
    "stop-tasks = true",
    r#"encrypt = "between-sites""#,
    r#"devices.fpga.units = [["/dev/null"]]"#,
    r#"devices.fpga = {units = [["/dev/null"]], shared = ["/dev/zero"]}"#,
    r#"registries.default = "registry.example""#,
    r#"registries.credentials = "/nonexistent/config.json""#,
    r#"registries.host."registry.example".mirrors = ["mirror.example:5000"]"#,
    r#"registries.host."registry.example".plain-http = true"#,
    r#"registries.host."registry.example".skip-verify = true"#,
    r#"registries.host."registry.example".ca = "/nonexistent/ca.pem""#,
    r#"registries.host."registry.example".credentials = "/nonexistent/config.json""#,
];

/// Returns the flags without which `rialtod` rejects or ignores a setting.
pub fn companions_of(flag: &str) -> &'static [&'static str] {
    match flag {
        "api-tls-cert" => &["--api-tls=192.0.2.1:7443", "--api-tls-key=/nonexistent/key.pem"],
        "api-tls-key" => &["--api-tls=192.0.2.1:7443", "--api-tls-cert=/nonexistent/chain.pem"],
        "acme-dns-server" => &["--acme-dns-key=tsig.key"],
        "acme-dns-key" => &["--acme-dns-server=192.0.2.1:53"],
        "acme-dns-check" => &["--acme-dns-command=/nonexistent/acme-dns"],
        _ => &[],
    }
}

/// Returns the environment variable that sets the same value as a flag of `rialtod`.
pub fn variable_of(flag: &str) -> String {
    format!("RIALTO_{}", flag.to_uppercase().replace('-', "_"))
}

/// Returns the environment variables and configuration keys that the programs read.
pub fn observe(binaries: &Binaries) -> Result<Facts> {
    let directory = tempfile::tempdir()?;
    let mut facts = Facts::default();
    observe_daemon(&binaries.rialtod, directory.path(), &mut facts)?;
    observe_cli(&binaries.rialto, directory.path(), &mut facts)?;
    Ok(facts)
}

fn observe_daemon(rialtod: &Path, directory: &Path, facts: &mut Facts) -> Result<()> {
    let file = directory.join("rialtod.toml");
    // With `--stop-tasks` and no data directory, the daemon validates its settings and exits. The flag `--join` would be
    // validated as a token, so it is not among the samples here.
    let exit_code = |flags: &[&str], variable: Option<(&str, &str)>, toml: &str| -> Result<i32> {
        std::fs::write(&file, toml)?;
        let mut command = Command::new(rialtod);
        command.current_dir(env!("CARGO_MANIFEST_DIR")).env_clear().env("RIALTO_CONFIG", &file).envs(variable);
        command.arg("--stop-tasks").arg("--data").arg(directory.join("absent")).args(flags);
        Ok(run_within(&mut command, TIMEOUT)?.code)
    };
    let samples = SETTINGS.iter().chain(ADDED_SETTINGS).filter(|(flag, ..)| *flag != "join");
    let variables = samples.clone().map(|(flag, value, _)| (*flag, *value)).chain([("stop-tasks", "true")]);
    for (flag, sample) in variables {
        // A rejected value shows that the daemon reads the variable.
        for value in [sample, "Not Valid"] {
            let variable = variable_of(flag);
            let code = exit_code(companions_of(flag), Some((&variable, value)), "")?;
            facts.add("rialtod variables", [format!("{variable}={value} exits {code}")]);
        }
    }
    for (variable, value) in [("RIALTO_JOIN", "Not Valid"), ("RIALTO_CONFIG", "/nonexistent/rialtod.toml")] {
        let code = exit_code(&[], Some((variable, value)), "")?;
        facts.add("rialtod variables", [format!("{variable}={value} exits {code}")]);
    }
    let invalid = ["unknown-key = 1", r#"join = "Not Valid""#];
    let others = FILE_ONLY.iter().chain(&invalid).map(|line| (&[][..], line));
    for (flags, line) in samples.map(|(flag, _, line)| (companions_of(flag), line)).chain(others) {
        facts.add("rialtod configuration file", [format!("{line} exits {}", exit_code(flags, None, line)?)]);
    }
    Ok(())
}

fn observe_cli(rialto: &Path, directory: &Path, facts: &mut Facts) -> Result<()> {
    let absent = directory.join("absent.sock");
    let command = |variables: &[(&str, &str)], line: &str| {
        let mut command = Command::new(rialto);
        command.env_clear().env("RIALTO_SOCKET", &absent).envs(variables.iter().copied());
        command.current_dir(directory).args(line.split(' '));
        command
    };
    let run = |variables: &[(&str, &str)], line: &str| -> Result<Output> {
        Ok(run_within(&mut command(variables, line), TIMEOUT)?)
    };
    let mut note = |fact: &str, holds: bool| facts.add("rialto variables", holds.then(|| fact.to_owned()));

    let output = run(&[], "status")?;
    note("RIALTO_SOCKET names the socket", output.code == 5 && output.stderr.contains("absent.sock"));
    let output = run(&[("RIALTO_API", "unix:first.sock,unix:second.sock")], "status")?;
    let tried_both = output.stderr.contains("first.sock") && output.stderr.contains("second.sock");
    note("RIALTO_API lists the peers to try", output.code == 5 && tried_both);

    let listener = TcpListener::bind("127.0.0.1:0")?;
    let api = format!("http://{}", listener.local_addr()?);
    let mut status = command(&[("RIALTO_API", &api), ("RIALTO_API_TOKEN", "sample")], "status");
    let mut child = status.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
    let head = read_request_head(&listener);
    child.kill()?;
    child.wait()?;
    let has_token = head?.iter().any(|line| line.eq_ignore_ascii_case("authorization: Bearer sample"));
    note("RIALTO_API_TOKEN is the bearer token", has_token);

    let config = directory.to_string_lossy();
    let output = run(&[("HOME", &config), ("RIALTO_CONTEXT", "absent-context")], "status")?;
    note("RIALTO_CONTEXT names the context", output.code != 0 && output.stderr.contains("absent-context"));
    let output = run(&[("RIALTO_API", &api.replace("http", "https")), ("RIALTO_CA_CERT", "absent.pem")], "status")?;
    note("RIALTO_CA_CERT names the root certificate", output.code != 0 && output.stderr.contains("absent.pem"));

    let app = "name: sample\nservices:\n  main: {image: host, command: 'true'}\n  \
               optional: {image: host, command: 'true', profiles: [extra]}\n";
    std::fs::write(directory.join("other.yaml"), app)?;
    let plan = |variable: (&str, &str)| run(&[("COMPOSE_FILE", "other.yaml"), variable], "plan --offline -o json");
    let (renamed, extended) = (plan(("COMPOSE_PROJECT_NAME", "renamed"))?, plan(("COMPOSE_PROFILES", "extra"))?);
    note("COMPOSE_FILE names the app file", renamed.json::<Value>().is_ok() && renamed.code == 0);
    note("COMPOSE_PROJECT_NAME names the app", renamed.stdout.contains(r#""renamed""#));
    let has_optional = |output: &Output| output.stdout.contains(r#""optional""#);
    note("COMPOSE_PROFILES activates profiles", has_optional(&extended) && !has_optional(&renamed));
    Ok(())
}

/// Accepts one connection and returns the lines of its request head.
fn read_request_head(listener: &TcpListener) -> Result<Vec<String>> {
    listener.set_nonblocking(true)?;
    let (stream, _) = retry("a connection from rialto", || Ok(listener.accept()?))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let head: Vec<String> =
        BufReader::new(stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    ensure!(!head.is_empty(), "rialto sent no request");
    Ok(head)
}
