//! The cluster's authority and a user's certificate, before and after a restore.

use std::fs;
use std::process::Command;

use rialto_chaos::netns::{Lab, Machine, run_within, until};
use rialto_protocol::api::BACKUP_PASSPHRASE_VARIABLE;

use super::client::Client;
use super::deploy;
use crate::{TIMEOUT, require_lab};

const PASSPHRASE: (&str, &str) = (BACKUP_PASSPHRASE_VARIABLE, "correct horse");
const APP: &str = "services:
  web:
    <<: *backend
    x-rialto:
      routes:
        - {host: shop.test, port: 8000}
        - {host: own.example.com, port: 8000, certificate: tls}
        - {host: new.example.com, port: 8000}
secrets:
  tls: {external: true}";

/// Sets the secret to a new self-signed certificate and its key. Returns both.
fn set_certificate(lab: &Lab, host: &str) -> (String, String) {
    let [chain, key, both] = ["chain", "key", "both"].map(|name| lab.folder().join(format!("{name}.pem")));
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 -subj /CN=own".split(' '));
    openssl.args(["-addext", &format!("subjectAltName=DNS:{host}"), "-keyout"]).arg(&key).arg("-out").arg(&chain);
    run_within(&mut openssl, TIMEOUT).unwrap().ok().unwrap();
    let [chain, key] = [chain, key].map(|file| fs::read_to_string(file).unwrap());
    fs::write(&both, format!("{chain}{key}")).unwrap();
    lab.machine(0).done(&["secret", "set", "tls", &both.to_string_lossy()]).unwrap();
    (chain, key)
}

fn wait_for_warning(machine: &Machine, text: &str) {
    let warned = || {
        let warnings = machine.status().map_err(|error| error.to_string())?.warnings.join("\n");
        if warnings.contains(text) { Ok(()) } else { Err(warnings) }
    };
    until(text, TIMEOUT, warned).unwrap();
}

#[test]
fn private_names_and_a_users_certificate_are_served_and_restored() {
    if !require_lab() || !rialto_test_support::require_program("openssl") {
        return;
    }
    let mut lab = Lab::new(3).unwrap();
    lab.found_with(2).unwrap();
    let (first, key) = set_certificate(&lab, "own.example.com");
    let notes = deploy(&lab, "shop", APP).stderr;
    assert!(notes.contains("new.example.com: ACME is off") && notes.contains("rialto route root"), "{notes}");
    let client = Client::new(&lab, 2).trusting_cluster(lab.machine(1)).trusting(&first);
    for machine in &lab.machines()[..2] {
        client.until_status(machine.address(), "https://shop.test/", 200);
        client.until_status(machine.address(), "https://own.example.com/", 200);
        assert!(client.get(machine.address(), "https://new.example.com/").is_err());
        assert_eq!(client.send(machine.address(), "https://new.example.com/", &["--insecure"]).unwrap().status, 200);
    }
    wait_for_warning(lab.machine(1), "the certificate for new.example.com: ACME is off");
    assert!(!lab.machine(1).done(&["secret", "ls"]).unwrap().stdout.contains('@'));

    let broken = lab.folder().join("broken.yaml").to_string_lossy().into_owned();
    let web =
        "{image: host, command: [sleep, '1'], x-rialto: {routes: [{host: a.example.com, port: 80, certificate: tls}]}}";
    fs::write(&broken, format!("name: broken\nservices: {{web: {web}}}\nsecrets: {{tls: {{file: chain.pem}}}}"))
        .unwrap();
    let refusal = run_within(&mut lab.machine(0).cli_command(&["deploy", "-f", &broken]), TIMEOUT).unwrap().stderr;
    assert!(refusal.contains("unusable as a route's certificate: it has 0 private keys"), "{refusal}");

    // A wrong value is reported and displaces nothing. A right one needs no deploy.
    set_certificate(&lab, "other.example.com");
    wait_for_warning(lab.machine(1), "secret tls is only for other.example.com");
    client.until_status(lab.machine(1).address(), "https://own.example.com/", 200);
    let (second, _) = set_certificate(&lab, "own.example.com");
    let client = Client::new(&lab, 2).trusting_cluster(lab.machine(0)).trusting(&second);
    client.until_status(lab.machine(1).address(), "https://own.example.com/", 200);

    let (data, line) = (lab.machine(1).data(), key.lines().nth(2).unwrap());
    let mut grep = Command::new("grep");
    let found = run_within(
        grep.args(["-rlF", "-D", "skip", "-e", "PRIVATE KEY", "-e", line])
            .args(["ledger.redb", "ledger.wal", "proxy"].map(|name| data.join(name))),
        TIMEOUT,
    );
    assert!(found.unwrap().stdout.is_empty() && !lab.machine(1).log().contains(line));

    let file = lab.folder().join("cluster.backup").to_string_lossy().into_owned();
    let mut backup = lab.machine(0).cli_command(&["backup", &file]);
    run_within(backup.env(PASSPHRASE.0, PASSPHRASE.1), 4 * TIMEOUT).unwrap().ok().unwrap();
    (0..2).for_each(|at| lab.die(at).unwrap());
    lab.machine_mut(2).spawn_with_variables(&["--restore", &file], &[PASSPHRASE]).unwrap();
    lab.machine_mut(2).ready().unwrap();
    for url in ["https://shop.test/", "https://own.example.com/"] {
        client.until_status(lab.machine(2).address(), url, 200);
    }
}
