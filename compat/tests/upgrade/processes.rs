//! A daemon adopts the proxy, the tunnel and the volume's copy of another version, while all three are in use.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};
use rialto_chaos::netns::{Binaries, Lab, Machine, can_build, can_mirror, run_within};
use rialto_compat::cluster::{self, TIMEOUT, retry};
use rialto_compat::features::OUTSIDE;
use rialto_compat::http::elements;
use rialto_compat::user;
use rialto_protocol::api::VolumeList;
use rialto_test_support::{require_program, skip};
use serde_json::Value;

use crate::clients::{Client, HOST, PAGE};
use crate::{attempts, protocol_of, released_binaries};

const PROXY: &str = "rialto-proxy";
const TUNNEL: &str = "rialto-tunnel";
const COPY: &str = "rialto-volume";
const VOLUME: &str = "shop/data";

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

#[test]
#[ignore = "needs the released binaries in RIALTO_RELEASE_BIN; `make upgrade` runs it"]
fn an_upgrade_and_a_rollback_adopt_all_processes_and_fail_no_request_or_write() {
    let released = released_binaries();
    if can_build().map_err(skip).is_err() {
        return;
    }
    if protocol_of(&released) < 4 {
        println!("this release has no proxy, no tunnel and no block volumes");
        return;
    }
    let tun = File::open("/dev/net/tun").map_err(|error| format!("the tunnel needs /dev/net/tun: {error}"));
    if tun.and(can_mirror()).map_err(skip).is_err() || !require_program("busybox") {
        return;
    }
    let current = Binaries::find().unwrap();
    let mut shop = Shop::start(&released);
    // The third peer keeps the release, so the cluster uses nothing that forbids a rollback.
    for at in shop.holders {
        shop.replace_daemon(at, &released, &current);
    }
    shop.replace_copies(&current);
    for at in shop.holders {
        shop.replace_daemon(at, &current, &released);
    }
    let requests: Vec<usize> = shop.clients.iter().map(|client| client.requests).collect();
    println!("{requests:?} requests and {} synced writes, none failed", shop.lines().unwrap());
}

/// Three peers that encrypt all traffic, with the app and its clients.
struct Shop {
    clients: Vec<Client>,
    lab: Lab,
    /// The machines of the mirror's copies. The primary comes first.
    holders: [usize; 2],
    /// The writer's file on the primary.
    log: PathBuf,
}

impl Shop {
    fn start(binaries: &Binaries) -> Self {
        let mut lab = cluster::machines(4, binaries).unwrap();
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

    fn replace_daemon(&mut self, at: usize, from: &Binaries, to: &Binaries) {
        let machine = self.lab.machine(at);
        let before = processes(machine, from);
        let socket = http_socket(machine);
        let epoch = self.lab.machine(self.holders[0]).healthy_mirror(VOLUME, TIMEOUT).unwrap().epoch;
        let tasks = running_tasks(self.lab.machine(self.holders[0]));
        self.check("before the daemon stopped");

        assert_eq!(self.lab.machine_mut(at).stop(TIMEOUT).unwrap(), 0);
        self.check("without the daemon");
        let machine = self.lab.machine_mut(at);
        assert_eq!(processes(machine, from), before);
        let logged = machine.log().len();
        machine.set_binaries(to.clone());
        machine.spawn(&[]).unwrap();
        cluster::wait_until_ready(machine).unwrap();
        cluster::wait_until_formed(&self.lab).unwrap();

        // The proxy and the tunnel hand over to successors, which only adopted processes can do.
        let machine = self.lab.machine(at);
        wait_for_process(machine, PROXY, to);
        assert_eq!(http_socket(machine), socket);
        wait_for_process(machine, TUNNEL, to);
        wait_for_encrypted_paths(machine);
        let start = retry("the start of the tunnel", || {
            let log = machine.log().split_off(logged);
            log.lines().rfind(|line| line.contains("started the tunnel")).map(str::to_owned).context("not in the log")
        });
        let start = start.unwrap();
        assert!(start.contains("takes_over=true"), "{start}");

        // The copy keeps its process. Only a session with it tells the daemon that it is outdated.
        let adopted = machine.mirror_until(VOLUME, TIMEOUT, |mirror| {
            mirror.copies.iter().any(|copy| copy.machine == machine.name() && copy.is_outdated)
        });
        adopted.unwrap();
        self.check("during the adoption");
        assert_eq!(wait_for_process(self.lab.machine(at), COPY, from), before[2]);
        let primary = self.lab.machine(self.holders[0]);
        assert_eq!(primary.healthy_mirror(VOLUME, TIMEOUT).unwrap().epoch, epoch);
        assert_eq!(running_tasks(primary), tasks, "a failed write restarts the writer");
    }

    /// A copy's process is replaced when the volume's task starts.
    fn replace_copies(&self, to: &Binaries) {
        let primary = self.lab.machine(self.holders[0]);
        let lines = self.lines().unwrap();
        primary.done(&["stop", "shop.writer"]).unwrap();
        retry("the end of the writer", || {
            let rows = primary.ps()?;
            let mut writers = rows.iter().filter(|row| row.service == "writer");
            ensure!(writers.all(|row| row.state != "running" && row.state != "stopping"), "it still runs");
            Ok(())
        })
        .unwrap();
        primary.done(&["start", "shop.writer"]).unwrap();
        for at in self.holders {
            wait_for_process(self.lab.machine(at), COPY, to);
        }
        running_tasks(primary);
        assert!(self.lines().unwrap() >= lines);
    }

    /// Asserts that no request has failed, and that requests and writes continue.
    fn check(&mut self, when: &str) {
        let before = retry("the writer's file", || self.lines()).unwrap();
        self.clients.iter_mut().for_each(|client| client.check(when));
        retry(&format!("synced writes {when}"), || {
            ensure!(self.lines()? > before + 3, "the writer waits");
            Ok(())
        })
        .unwrap();
    }

    /// Counts the writer's lines without a daemon, and checks that none is missing.
    fn lines(&self) -> Result<usize> {
        let log = run_within(self.lab.machine(self.holders[0]).inside("cat").arg(&self.log), TIMEOUT)?.ok()?.stdout;
        // The last line may be incomplete.
        let count = log.matches('\n').count();
        assert!(log.lines().take(count).eq((1..=count).map(|line| line.to_string())), "{log}");
        Ok(count)
    }
}

fn processes(machine: &Machine, binaries: &Binaries) -> [i32; 3] {
    [PROXY, TUNNEL, COPY].map(|name| wait_for_process(machine, name, binaries))
}

/// Waits until the machine's only process of this name runs the given version. Returns its ID.
fn wait_for_process(machine: &Machine, name: &str, binaries: &Binaries) -> i32 {
    retry(&format!("{name} of {} on {}", binaries.rialtod.display(), machine.name()), || {
        let pids = machine.processes_named(name);
        let [pid] = pids[..] else { bail!("the processes are {pids:?}") };
        let program = fs::read_link(format!("/proc/{pid}/exe"))?;
        ensure!(program == binaries.rialtod.canonicalize()?, "it runs {}", program.display());
        Ok(pid)
    })
    .unwrap()
}

/// The inode of the socket that listens on port 80.
fn http_socket(machine: &Machine) -> String {
    let sockets = run_within(machine.inside("ss").args(["-Hltne", "sport = :80"]), TIMEOUT).unwrap().stdout;
    sockets.split_whitespace().find(|word| word.starts_with("ino:")).expect("a listening socket").into()
}

fn wait_for_encrypted_paths(machine: &Machine) {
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
fn running_tasks(machine: &Machine) -> BTreeSet<String> {
    retry("four running tasks", || {
        let mut tasks = attempts(machine);
        tasks.retain(|task| task.contains(" running "));
        ensure!(tasks.len() == 4, "{tasks:?}");
        Ok(tasks)
    })
    .unwrap()
}
