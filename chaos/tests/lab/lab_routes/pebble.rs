//! Pebble as the ACME authority of a lab, on a machine outside the cluster.
//!
//! Its DNS server resolves every name to that machine. A relay there holds each validation request until the test has
//! chosen the machine that gets it.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::copy;
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use rialto_chaos::netns::{Lab, Machine, NetworkHandle, run, run_within, until};
use serde_json::json;

use super::client::Client;
use crate::TIMEOUT;

pub struct Pebble {
    address: Ipv4Addr,
    network: NetworkHandle,
    folder: PathBuf,
    relay: Arc<Mutex<Relay>>,
    servers: Vec<Child>,
    /// A client on Pebble's machine that trusts the certificates that Pebble issues.
    pub client: Client,
}

#[derive(Default)]
struct Relay {
    target: Option<Ipv4Addr>,
    /// The ports at which validation requests have arrived.
    ports: BTreeSet<u16>,
    is_closed: bool,
}

impl Pebble {
    /// Starts on the machine `at`, and issues certificates that are valid for `lifetime`.
    pub fn start(lab: &Lab, at: usize, lifetime: Duration) -> Option<Self> {
        if !rialto_test_support::require_program("pebble") {
            return None;
        }
        let (machine, folder) = (lab.machine(at), lab.folder());
        let (address, path) = (machine.address(), |name: &str| folder.join(name).display().to_string());
        let (certificate, key, name) = (path("pebble.pem"), path("pebble.key"), format!("subjectAltName=IP:{address}"));
        let request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=pebble \
                       -addext basicConstraints=CA:FALSE -addext";
        let files = [name.as_str(), "-out", &certificate, "-keyout", &key];
        run("openssl", &request.split_whitespace().chain(files).collect::<Vec<_>>()).unwrap();
        let settings = json!({"pebble": {
            "listenAddress": format!("{address}:14000"), "managementListenAddress": format!("{address}:15000"),
            "certificate": certificate, "privateKey": key, "httpPort": 80, "tlsPort": 443,
            "certificateValidityPeriod": lifetime.as_secs(),
        }});
        fs::write(path("pebble.json"), settings.to_string()).unwrap();

        let (network, client) = (machine.entrance(), Client::new(lab, at));
        let (relay, servers) = (Arc::default(), Vec::new());
        let mut pebble = Self { address, network, folder: folder.clone(), relay, servers, client };
        let mut dns = machine.inside("pebble-challtestsrv");
        dns.args(["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6=", &format!("-defaultIPv4={address}")]);
        pebble.spawn(dns.args([format!("-dns01={}", pebble.dns()), format!("-management={address}:8055")]), "dns.log");
        let mut authority = machine.inside("pebble");
        authority.args(["-strict", "-config", &path("pebble.json"), &format!("-dnsserver={}", pebble.dns())]);
        // Pebble would send its validation requests through a proxy of the environment.
        authority.env_clear().env("PATH", std::env::var_os("PATH").unwrap());
        authority.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0"), ("PEBBLE_AUTHZREUSE", "0")]);
        pebble.spawn(&mut authority, "pebble.log");
        pebble.start_relay(80);
        pebble.start_relay(443);

        let operator = Client::new(lab, at).trusting(&fs::read_to_string(certificate).unwrap());
        operator.until(address, &format!("http://{address}:8055/"), |_| true);
        operator.until_status(address, &pebble.directory(), 200);
        let root = operator.until_status(address, &format!("https://{address}:15000/roots/0"), 200).body;
        pebble.client = pebble.client.clone().trusting(&root);
        Some(pebble)
    }

    fn spawn(&mut self, command: &mut Command, log: &str) {
        let log = File::create(self.folder.join(log)).unwrap();
        self.servers.push(command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap());
    }

    fn start_relay(&self, port: u16) {
        let listener = self.network.within(|| TcpListener::bind((self.address, port))).unwrap().unwrap();
        listener.set_nonblocking(true).unwrap();
        let (relay, network) = (self.relay.clone(), self.network.clone());
        thread::spawn(move || {
            let mut held = Vec::new();
            while !relay.lock().unwrap().is_closed {
                thread::sleep(Duration::from_millis(10));
                for stream in listener.incoming().map_while(Result::ok) {
                    relay.lock().unwrap().ports.insert(port);
                    held.push(stream);
                }
                let Some(target) = relay.lock().unwrap().target else { continue };
                for near in held.drain(..) {
                    let connect = || TcpStream::connect_timeout(&(target, port).into(), TIMEOUT);
                    let Ok(Ok(far)) = network.within(connect) else { continue };
                    for (mut from, mut to) in [(near.try_clone().unwrap(), far.try_clone().unwrap()), (far, near)] {
                        from.set_read_timeout(Some(TIMEOUT)).unwrap();
                        thread::spawn(move || {
                            copy(&mut from, &mut to).ok();
                            to.shutdown(Shutdown::Write).ok();
                        });
                    }
                }
            }
        });
    }

    fn directory(&self) -> String {
        format!("https://{}:14000/dir", self.address)
    }

    pub fn dns(&self) -> SocketAddr {
        (self.address, 8053).into()
    }

    /// Gives every name this address, or none if it is empty.
    pub fn resolve_to(&self, address: &str) {
        let url = format!("http://{}:8055/set-default-ipv4", self.address);
        let reply = self.client.send(self.address, &url, &["-d", &json!({"ip": address}).to_string()]).unwrap();
        assert_eq!(reply.status, 200);
    }

    /// Writes a DNS command that changes the records of Pebble's DNS server. It logs its calls in `COMMAND.calls`.
    pub fn dns_command(&self) -> String {
        let script = format!(
            r#"#!/bin/sh
            echo "$1 $2" >>"$0.calls"
            [ "$1" = present ] && verb=set || verb=clear
            curl -fsS --noproxy '*' -d "{{\"host\": \"$2\", \"value\": \"$3\"}}" "http://{}:8055/$verb-txt""#,
            self.address
        );
        let path = self.folder.join("dns-command");
        fs::write(&path, script).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path.display().to_string()
    }

    /// What follows `--directory` in a command line.
    pub fn directory_arguments(&self) -> [String; 3] {
        [self.directory(), "--ca".into(), self.folder.join("pebble.pem").display().to_string()]
    }

    /// Runs `rialto route acme`.
    pub fn enable(&self, at: &Machine) {
        let (directory, root) = (self.directory(), self.folder.join("pebble.pem").display().to_string());
        let flags = ["--directory", &directory, "--root", &root, "--contact", "admin@example.com", "--agree-terms"];
        at.done(&[&["route", "acme"][..], &flags].concat()).unwrap();
    }

    /// Sends the held and all later validation requests to `machine`.
    pub fn validate_at(&self, machine: &Machine) {
        self.relay.lock().unwrap().target = Some(machine.address());
    }

    pub fn validated_ports(&self) -> Vec<u16> {
        self.relay.lock().unwrap().ports.iter().copied().collect()
    }

    /// Waits until the relay holds a validation request, and returns the one machine of `among` that is connected to
    /// Pebble. Call it before [`Pebble::validate_at`].
    pub fn ordering_machine(&self, lab: &Lab, among: &[usize]) -> usize {
        let probe = || {
            let mut list = Command::new("ss");
            list.args(["-Htn", "state", "established", "sport", "=", ":14000"]);
            let connections = self.network.within(|| run_within(&mut list, TIMEOUT)).unwrap().unwrap().stdout;
            let is_connected = |at: &usize| connections.contains(&format!(" {}:", lab.machine(*at).address()));
            match among.iter().copied().filter(is_connected).collect::<Vec<_>>()[..] {
                [only] if !self.validated_ports().is_empty() => Ok(only),
                _ => Err(connections),
            }
        };
        until("a validation request", 2 * TIMEOUT, probe).unwrap().0
    }

    /// The number of orders that Pebble has accepted.
    pub fn orders(&self) -> usize {
        self.log().matches("Added order").count()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.folder.join("pebble.log")).unwrap_or_default()
    }
}

impl Drop for Pebble {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("{}", self.log());
        }
        self.relay.lock().unwrap().is_closed = true;
        for server in &mut self.servers {
            server.kill().ok();
            server.wait().ok();
        }
    }
}
