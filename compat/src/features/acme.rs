//! Lets the cluster order a certificate from Pebble. The data tests run no Pebble, so they cannot pass by ordering again.

use std::fs;
use std::process::{Child, Stdio};

use anyhow::Result;
use rialto_chaos::netns::{Lab, Machine, run_within};
use serde_json::{Value, json};

use super::OUTSIDE;
use super::https::{ACME_HOST, Roots, SelfSigned};
use crate::cluster::{TIMEOUT, now, retry};
use crate::http::Request;

const LIFETIME_SECONDS: u64 = 3650 * 86_400;

/// A process that ends when this is dropped.
struct Server(Child);

impl Server {
    fn start(machine: &Machine, program: &str, arguments: &[&str]) -> Result<Self> {
        let mut command = machine.inside(program);
        // Pebble would send its validation requests through a proxy of the environment.
        command.args(arguments).env_clear().env("PATH", std::env::var("PATH")?);
        command.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0")]);
        Ok(Self(command.stdout(Stdio::null()).spawn()?))
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

/// Adds Pebble's root to `roots`, and waits until the first machine serves a certificate from it. `send` gets the request
/// that enables ACME.
pub fn order(lab: &Lab, roots: &mut Roots, send: impl FnOnce(Request) -> Result<Value>) -> Result<()> {
    let peer = lab.machine(0);
    let outside = lab.machine(OUTSIDE);
    let address = outside.address();
    let identity = SelfSigned::create(lab, "pebble", &format!("IP:{address}"))?;
    let settings = json!({"pebble": {
        "listenAddress": format!("{address}:14000"), "managementListenAddress": format!("{address}:15000"),
        "certificate": identity.certificate, "privateKey": identity.key, "httpPort": 80, "tlsPort": 443,
        "certificateValidityPeriod": LIFETIME_SECONDS,
    }});
    let file = lab.folder().join("pebble.json");
    fs::write(&file, settings.to_string())?;
    let answer = format!("-defaultIPv4={}", peer.address());
    let only_dns = ["-http01=", "-https01=", "-tlsalpn01=", "-dns01=127.0.0.1:8053", "-defaultIPv6=", &answer];
    let _dns = Server::start(outside, "pebble-challtestsrv", &only_dns)?;
    let _pebble = Server::start(outside, "pebble", &["-config", &file.to_string_lossy(), "-dnsserver=127.0.0.1:8053"])?;

    let trusted = identity.certificate.to_string_lossy();
    let mut curl = outside.inside("curl");
    curl.args(["-fsS", "--noproxy", "*", "--cacert", &trusted, &format!("https://{address}:15000/roots/0")]);
    let root = retry("Pebble's root", || Ok(run_within(&mut curl, TIMEOUT)?.ok()?.stdout))?;
    roots.0.insert(ACME_HOST.into(), root);

    let policy = json!({
        "directory": format!("https://{address}:14000/dir"), "contact": "ada@example.com",
        "root": fs::read_to_string(&identity.certificate)?,
    });
    send(Request::new("PUT /v1/routes/acme").json(json!({"agree_terms": true, "policy": policy})))?;
    roots.check(peer, now())
}
