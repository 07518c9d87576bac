//! The API over TLS: contexts, failover, the replacement of the root, and the operator's own certificates.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rialto_chaos::netns::{Lab, Output, run, run_within, until};
use serde_json::Value;

use crate::{TIMEOUT, at_most, require_lab};

/// The machine that acts as the user's computer.
const LAPTOP: usize = 3;

/// Builds a command that runs on the laptop, with a home directory in the lab.
fn on_laptop(lab: &Lab, program: impl AsRef<Path>, arguments: &[&str]) -> Command {
    let mut command = at_most(3 * TIMEOUT, lab.machine(LAPTOP).inside(program).args(arguments));
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", lab.folder());
    command
}

fn cli_command(lab: &Lab, arguments: &[&str]) -> Command {
    on_laptop(lab, lab.machine(LAPTOP).cli_command(&[]).get_program(), arguments)
}

fn cli(lab: &Lab, arguments: &[&str]) -> Output {
    run_within(&mut cli_command(lab, arguments), TIMEOUT).unwrap()
}

fn url(lab: &Lab, machine: usize) -> String {
    format!("https://{}:7443", lab.machine(machine).address())
}

/// Returns the HTTP status of `GET /v1/apps` at a machine, or `000` if curl rejects the certificate.
fn curl(lab: &Lab, machine: usize, root: &Path, token: &str) -> String {
    let (target, header) = (url(lab, machine) + "/v1/apps", format!("Authorization: Bearer {token}"));
    let arguments = ["-so/dev/null", "-w%{http_code}", "--cacert", root.to_str().unwrap(), "-H", &header, &target];
    run_within(&mut on_laptop(lab, "curl", &arguments), TIMEOUT).unwrap().stdout
}

fn context_file(lab: &Lab) -> PathBuf {
    lab.folder().join(".config/rialto/contexts.json")
}

fn stored_context(lab: &Lab) -> Value {
    serde_json::from_slice::<Value>(&fs::read(context_file(lab)).unwrap()).unwrap()["contexts"]["prod"].clone()
}

/// Runs commands until the stored context satisfies `holds`, and returns it.
fn context_until(lab: &Lab, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    let check = || {
        let (output, context) = (cli(lab, &["ps"]), stored_context(lab));
        if output.code == 0 && holds(&context) { Ok(context) } else { Err(format!("{output:?} {}", context["peers"])) }
    };
    until(what, TIMEOUT, check).unwrap().0
}

fn save_root(lab: &Lab, name: &str, context: &Value) -> PathBuf {
    fs::write(lab.folder().join(name), context["root"].as_str().unwrap()).unwrap();
    lab.folder().join(name)
}

fn wait_for(what: &str, holds: impl Fn() -> bool) {
    until(what, TIMEOUT, || if holds() { Ok(()) } else { Err("not yet".into()) }).unwrap();
}

#[test]
fn a_context_survives_its_first_peer_and_then_distrusts_it() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    lab.set_flags(&["--api-tls", "0.0.0.0:7443"]);
    lab.found_with(1).unwrap();
    let create = ["token", "create", "--user", "ada", "--role", "deployer"];
    let first = lab.machine(0).done(&[&create[..], &["--connect-string"]].concat()).unwrap().stdout;
    cli(&lab, &["context", "add", "prod", first.trim()]).ok().unwrap();
    cli(&lab, &["context", "use", "prod"]).ok().unwrap();
    assert_eq!(fs::metadata(context_file(&lab)).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(cli(&lab, &["whoami"]).stdout.contains("ada"));
    assert_eq!(lab.machine(0).done(&["secret", "ls", "-o", "json"]).unwrap().stdout.trim(), "[]");

    // The context learns the machines that join later.
    let invitation = lab.machine(0).invite(&[]).unwrap();
    (1..3).for_each(|machine| lab.machine_mut(machine).spawn(&["--join", &invitation]).unwrap());
    for machine in 1..3 {
        lab.machine_mut(machine).ready().unwrap();
    }
    let context = context_until(&lab, "three peers", |context| context["peers"].as_array().unwrap().len() == 3);
    let old_root = save_root(&lab, "old.pem", &context);
    let token = lab.machine(1).done(&create).unwrap().stdout.trim().to_owned();
    wait_for("curl to reach m3", || curl(&lab, 2, &old_root, &token) == "200");
    assert_eq!(curl(&lab, 2, &old_root, "wrong"), "401");
    let peer_token = fs::read_to_string(lab.machine(2).data().join("api-token")).unwrap();
    assert_eq!(curl(&lab, 2, &old_root, peer_token.trim()), "200");

    // The first token will end with the founder, which signed it.
    let second = lab.machine(0).done(&["context", "connect-string", &token]).unwrap().stdout;
    cli(&lab, &["context", "add", "--force", "prod", second.trim()]).ok().unwrap();

    // A followed log continues at another peer, without a gap or a repeated line.
    let spec = "services:\n  count:\n    image: host\n    command: [sh, -c, 'i=0; while :; do echo $$((i+=1)); sleep 0.1; done']\n    \
                deploy: {placement: {constraints: [node.hostname == m3]}}\n";
    let file = crate::app_file(&lab, "counter", spec);
    cli(&lab, &["deploy", "--yes", "--app", "counter", "-f", file.to_str().unwrap()]).ok().unwrap();
    assert_eq!(cli(&lab, &["exec", "counter.count.1", "--", "echo", "inside"]).stdout, "inside\n");
    let (log, api) = (lab.folder().join("followed"), [0, 1].map(|machine| url(&lab, machine)).join(","));
    let mut follow = cli_command(&lab, &["--api", &api, "logs", "-f", "counter"]);
    follow.env("RIALTO_API_TOKEN", &token).env("RIALTO_CA_CERT", &old_root).stdout(File::create(&log).unwrap());
    let mut follower = follow.stderr(std::process::Stdio::null()).spawn().unwrap();
    let lines = || fs::read_to_string(&log).unwrap().lines().map(String::from).collect::<Vec<_>>();
    wait_for("the first lines", || lines().len() > 2);
    lab.machine_mut(0).kill_peer();
    let before = lines().len();
    wait_for("lines through another peer", || lines().len() > before + 10);
    run("kill", &[follower.id().to_string()]).unwrap();
    follower.wait().unwrap();
    assert!(lines().iter().zip(1..).all(|(line, number): (_, u32)| *line == number.to_string()), "{:?}", lines());

    // The founder is removed while it cannot learn of that. It returns with the old root, at the context's first address.
    (1..3).for_each(|machine| lab.cut(0, machine).unwrap());
    lab.machine(1).done(&["machine", "rm", "m1", "--force", "--yes"]).unwrap();
    lab.machine_mut(0).start(&[]).unwrap();
    let is_new = |now: &Value| now["root"] != context["root"] && now["peers"].as_array().unwrap().len() == 2;
    let new_root = save_root(&lab, "new.pem", &context_until(&lab, "a new root", is_new));
    wait_for("the removed machine to serve", || curl(&lab, 0, &old_root, "wrong") == "401");
    assert_eq!(curl(&lab, 0, &new_root, &token), "000");
    for root in [&new_root, &old_root] {
        wait_for("curl to reach m2", || curl(&lab, 1, root, &token) == "200");
    }
    cli(&lab, &["context", "add", "late", second.trim()]).ok().unwrap();
    cli(&lab, &["--context", "late", "ps"]).ok().unwrap();
}

#[test]
fn an_operators_certificate_is_reloaded() {
    if !require_lab() {
        return;
    }
    let mut lab = Lab::new(4).unwrap();
    let (directory, name) = (lab.folder(), format!("subjectAltName=IP:{}", lab.machine(0).address()));
    let path = |file: &str| directory.join(file).display().to_string();
    let (certificate, key) = (path("cert.pem"), path("key.pem"));
    let renew = |copy: &str| {
        let fixed = "req -x509 -nodes -subj /CN=peer -newkey ec -pkeyopt ec_paramgen_curve:P-256".split(' ');
        let arguments: Vec<&str> = fixed.chain(["-addext", &name, "-out", &certificate, "-keyout", &key]).collect();
        run("openssl", &arguments).unwrap();
        fs::copy(&certificate, path(copy)).unwrap();
        PathBuf::from(path(copy))
    };
    lab.set_flags(&["--api-tls", "0.0.0.0:7443", "--api-tls-cert", &certificate, "--api-tls-key", &key]);
    let refused = lab.machine(0).start_in_vain(&[], TIMEOUT).unwrap();
    assert!(refused.code != 0 && refused.stderr.contains("cert.pem"), "{refused:?}");

    let first = renew("first.pem");
    lab.found_with(1).unwrap();
    let token = fs::read_to_string(lab.machine(0).data().join("api-token")).unwrap().trim().to_owned();
    let text = lab.machine(0).done(&["context", "connect-string", "--root", &certificate, &token]).unwrap().stdout;
    cli(&lab, &["context", "add", "prod", text.trim()]).ok().unwrap();
    cli(&lab, &["--context", "prod", "status"]).ok().unwrap();

    let second = renew("second.pem");
    wait_for("the new certificate", || curl(&lab, 0, &second, &token) == "200");
    assert_eq!(curl(&lab, 0, &first, &token), "000");
    assert_eq!(cli(&lab, &["--context", "prod", "status"]).code, 5);

    fs::write(&key, "damaged").unwrap();
    wait_for("a warning", || lab.machine(0).status().unwrap().warnings.iter().any(|text| text.contains("key.pem")));
    assert_eq!(curl(&lab, 0, &second, &token), "200");
}
