//! A cluster whose proxies, tunnels and mirror are all in use.

use std::collections::BTreeSet;
use std::fs::File;
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Binaries, Lab, Machine, can_build, can_mirror, run_within};
use rialto_compat::cluster::{self, TIMEOUT, retry};
use rialto_compat::features::OUTSIDE;
use rialto_compat::http::elements;
use rialto_compat::user;
use rialto_protocol::api::VolumeList;
use rialto_test_support::{require_program, skip};
use serde_json::Value;

use crate::clients::{Client, HOST, PAGE};
use crate::{attempts, protocol_of};

pub const VOLUME: &str = "shop/data";

/// The writer numbers the lines of `log`, and syncs each. It exits at the first error.
fn app() -> String {
    format!(
        "services:
  web:
    image: host
    init: true
    command: busybox httpd -f -p 8000 -h /site
    configs: [{{source: page, target: /site/index.html}}]
    deploy: {{mode: global}}
    x-rialto: {{routes: [{{host: {HOST}, port: 8000, plain_http: true}}]}}
  writer:
    image: host
    init: true
    command:
      - sh
      - -ec
      - |
        touch /data/log
        line=$$(wc -l </data/log)
        while :; do
          line=$$((line + 1))
          echo $$line >>/data/log
          sync /data/log
          sleep 0.02
        done
    volumes: ['data:/data']
configs: {{page: {{content: {PAGE}}}}}
volumes:
  data: {{x-rialto: {{copies: 2, size: 64m}}}}
"
    )
}

/// Three peers that encrypt all traffic, with the app and its clients.
pub struct Shop {
    clients: Vec<Client>,
    pub lab: Lab,
    /// The machines of the mirror's copies. The primary comes first.
    pub holders: [usize; 2],
    /// The writer's file on the primary.
    log: PathBuf,
}

impl Shop {
    /// Whether this host and the release have all that the app needs.
    pub fn can_run(released: &Binaries) -> bool {
        if can_build().map_err(skip).is_err() {
            return false;
        }
        if protocol_of(released) < 4 {
            println!("this release has no proxy, no tunnel and no block volumes");
            return false;
        }
        let tun = File::open("/dev/net/tun").map_err(|error| format!("the tunnel needs /dev/net/tun: {error}"));
        tun.and(can_mirror()).map_err(skip).is_ok() && require_program("busybox")
    }

    /// `lab` has four machines, of which the last runs only clients.
    pub fn start(mut lab: Lab) -> Self {
        lab.set_flags(&["--encrypt", "always"]);
        cluster::bootstrap(&mut lab).unwrap();
        user::deploy(&lab, "default", "shop", &app()).unwrap();
        let copies = lab.machine(0).healthy_mirror(VOLUME, TIMEOUT).unwrap().copies;
        let holders = [0, 1].map(|copy| lab.index_of(&copies[copy].machine).unwrap());
        let id = lab.machine(0).api::<VolumeList>("/v1/volumes").unwrap().volumes.remove(0).row.id;
        let log = lab.machine(holders[0]).data().join(format!("volumes/{id}/data/log"));
        lab.machines()[..3].iter().for_each(wait_for_encrypted_paths);
        let mut clients = Vec::new();
        for at in 0..3 {
            clients.push(Client::start(lab.machine(OUTSIDE), (lab.machine(at).address(), 80).into()));
            // A proxy can avoid a broken tunnel by choosing another task. This client cannot.
            clients.push(Client::start(lab.machine(at), (web_address(lab.machine((at + 1) % 3)), 8000).into()));
        }
        Self { clients, lab, holders, log }
    }

    /// Asserts that no request has failed, and that requests and writes continue.
    pub fn check(&mut self, when: &str) {
        let before = retry("the writer's file", || self.lines()).unwrap();
        self.clients.iter_mut().for_each(|client| client.check(when));
        retry(&format!("synced writes {when}"), || {
            ensure!(self.lines()? > before + 3, "the writer waits");
            Ok(())
        })
        .unwrap();
    }

    /// Counts the writer's lines without a daemon, and checks that none is missing.
    pub fn lines(&self) -> Result<usize> {
        let log = run_within(self.lab.machine(self.holders[0]).inside("cat").arg(&self.log), TIMEOUT)?.ok()?.stdout;
        // The last line may be incomplete.
        let count = log.matches('\n').count();
        assert!(log.lines().take(count).eq((1..=count).map(|line| line.to_string())), "{log}");
        Ok(count)
    }

    pub fn report(&self) {
        let requests: Vec<usize> = self.clients.iter().map(|client| client.requests).collect();
        println!("{requests:?} requests and {} synced writes, none failed", self.lines().unwrap());
    }
}

pub fn wait_for_encrypted_paths(machine: &Machine) {
    retry("encrypted paths to both other machines", || {
        let status: Value = machine.json(&["status"])?;
        let paths = elements(&status["paths"]);
        let encrypted = paths.iter().filter(|path| path["state"] == "ok" && path["encrypted"] == true);
        ensure!(encrypted.count() == 2, "{paths:?}");
        Ok(())
    })
    .unwrap();
}

fn web_address(machine: &Machine) -> Ipv4Addr {
    retry("the address of a server", || {
        let mut servers = machine.ps()?.into_iter().filter(|row| row.service == "web");
        let local = servers.find(|row| row.machine.as_deref() == Some(machine.name()));
        Ok(local.and_then(|row| row.address).context("no task")?.parse()?)
    })
    .unwrap()
}

/// Waits until the three servers and the writer run, and returns their attempts.
pub fn running_tasks(machine: &Machine) -> BTreeSet<String> {
    retry("four running tasks", || {
        let mut tasks = attempts(machine);
        tasks.retain(|task| task.contains(" running "));
        ensure!(tasks.len() == 4, "{tasks:?}");
        Ok(tasks)
    })
    .unwrap()
}
