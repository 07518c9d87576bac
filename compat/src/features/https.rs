//! The app `front`, its routes and their certificates, and a floating address.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use rialto_chaos::netns::{Lab, Machine, run_within};
use serde::{Deserialize, Serialize};

use crate::cluster::{TIMEOUT, retry};
use crate::user;

/// The cluster's authority signs this name.
const PRIVATE_HOST: &str = "front.test";
/// A secret holds the certificate of this name.
const OWN_HOST: &str = "own.example.com";
/// This name has a trusted certificate only after [`super::acme::order`].
pub(crate) const ACME_HOST: &str = "acme.example.com";
const FLOATING: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 100);
const PAGE: &str = "served through a route";

/// The certificate that clients trust for each host, in PEM format.
#[derive(Debug, Serialize, Deserialize)]
pub struct Roots(pub(super) BTreeMap<String, String>);

impl Roots {
    pub(crate) fn create(lab: &Lab) -> Result<Self> {
        let machine = lab.machine(0);
        let own = SelfSigned::create(lab, "own", &format!("DNS:{OWN_HOST}"))?;
        let certificate = fs::read_to_string(own.certificate)?;
        let key = fs::read_to_string(own.key)?;
        user::set_secret(machine, "default", "tls", &format!("{certificate}{key}"))?;
        machine.done(&["route", "config", "--domain", "apps.test", "--trust", "198.51.100.0/24", "--access-log"])?;
        let app = format!(
            "services:
  web:
    image: host
    init: true
    command: busybox httpd -f -p 8000 -h /site
    configs: [{{source: page, target: /site/index.html}}]
    x-rialto:
      routes:
        - {{host: {PRIVATE_HOST}, port: 8000}}
        - {{host: {OWN_HOST}, port: 8000, certificate: tls}}
        - {{host: {ACME_HOST}, port: 8000}}
configs: {{page: {{content: {PAGE}}}}}
secrets: {{tls: {{external: true}}}}
"
        );
        user::deploy(lab, "default", "front", &app)?;
        machine.done(&["address", "add", &FLOATING.to_string()])?;
        let root = machine.done(&["route", "root"])?.stdout;
        Ok(Self([(PRIVATE_HOST.into(), root), (OWN_HOST.into(), certificate)].into()))
    }

    /// Checks that the machine serves each host with a certificate that its root has signed.
    pub fn check(&self, machine: &Machine, time: i64) -> Result<()> {
        self.0.keys().try_for_each(|host| self.fetch(machine, machine.address(), host, time))
    }

    pub fn check_floating_address(&self, machine: &Machine, time: i64) -> Result<()> {
        self.fetch(machine, FLOATING, PRIVATE_HOST, time)
    }

    /// Fetches the page. The chain must be valid an hour after `time`, which covers certificates issued since then.
    fn fetch(&self, machine: &Machine, address: Ipv4Addr, host: &str, time: i64) -> Result<()> {
        let root = tempfile::NamedTempFile::new()?;
        fs::write(&root, &self.0[host])?;
        let script = format!(
            "printf 'GET / HTTP/1.1\\r\\nHost: {host}\\r\\nConnection: close\\r\\n\\r\\n' | openssl s_client -quiet \
             -connect {address}:443 -servername {host} -verify_hostname {host} -verify_return_error -attime {} \
             -CAfile \"$0\"",
            time + 3600
        );
        retry(&format!("https://{host} at {address}"), || {
            let output = run_within(machine.inside("sh").args(["-c", &script]).arg(root.path()), TIMEOUT)?;
            ensure!(output.stdout.ends_with(PAGE), "{}{}", output.stdout, output.stderr);
            Ok(())
        })
    }
}

/// The files of a self-signed certificate that is valid for ten years.
pub(super) struct SelfSigned {
    pub certificate: PathBuf,
    pub key: PathBuf,
}

impl SelfSigned {
    pub fn create(lab: &Lab, name: &str, alternative_name: &str) -> Result<Self> {
        let certificate = lab.folder().join(format!("{name}.pem"));
        let key = certificate.with_extension("key");
        let request = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj /CN={name} \
             -addext basicConstraints=CA:FALSE -addext subjectAltName={alternative_name}"
        );
        let mut openssl = lab.machine(0).inside("openssl");
        openssl.args(request.split(' ')).arg("-out").arg(&certificate).arg("-keyout").arg(&key);
        run_within(&mut openssl, TIMEOUT)?.ok()?;
        Ok(Self { certificate, key })
    }
}
