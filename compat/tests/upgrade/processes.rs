//! A daemon adopts the proxy, the tunnel and the volume's copy of another version, while all three are in use.

use std::fs;

use anyhow::{Context, bail, ensure};
use rialto_chaos::netns::{Binaries, Machine, run_within};
use rialto_compat::cluster::{self, TIMEOUT, retry};

use crate::released_binaries;
use crate::shop::{Shop, VOLUME, running_tasks, wait_for_encrypted_paths};

const PROXY: &str = "rialto-proxy";
const TUNNEL: &str = "rialto-tunnel";
const COPY: &str = "rialto-volume";

#[test]
#[ignore = "needs the released binaries in RIALTO_RELEASE_BIN; `make upgrade` runs it"]
fn an_upgrade_and_a_rollback_adopt_all_processes_and_fail_no_request_or_write() {
    let released = released_binaries();
    if !Shop::can_run(&released) {
        return;
    }
    let current = Binaries::find().unwrap();
    let mut shop = Shop::start(cluster::machines(4, &released).unwrap());
    // The third peer keeps the release, so the cluster uses nothing that forbids a rollback.
    for at in shop.holders {
        shop.replace_daemon(at, &released, &current);
    }
    shop.replace_copies(&current);
    for at in shop.holders {
        shop.replace_daemon(at, &current, &released);
    }
    shop.report();
}

impl Shop {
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
