//! Databases on mirrored volumes keep every acknowledged commit when their machine dies.

mod databases;
mod faults;

use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, until};
use rialto_protocol::api::{Envelope, Locks, MIRROR_DEGRADED};

use crate::{mirroring_cluster_of, wait_for_output};
use databases::{Databases, VOLUMES};

/// The index of the machine outside the cluster.
const OUTSIDE: usize = 3;
const PATIENCE: Duration = Duration::from_secs(150);

fn wait_for_voters(lab: &Lab) {
    let votes = || match lab.machine(0).api::<Envelope<Locks>>("/v1/locks") {
        Ok(locks) if locks.data.voters.len() == 3 && locks.data.quorum => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("three voters", PATIENCE, votes).unwrap();
}

/// Waits until the cluster can lose any machine. Returns the index of the one that runs PostgreSQL.
fn settle(lab: &Lab) -> usize {
    wait_for_voters(lab);
    let mut primary = String::new();
    for machine in &lab.machines()[..OUTSIDE] {
        machine.sees(3, PATIENCE).unwrap();
        for volume in VOLUMES {
            primary = machine.healthy_mirror(volume, PATIENCE).unwrap().copies.remove(0).machine;
        }
    }
    lab.index_of(&primary).unwrap()
}

/// Kills the databases' machine under load `count` times, and prints how long PostgreSQL was away.
fn kill_the_primary(count: u32) {
    let Some((_permit, mut lab)) = mirroring_cluster_of(3, 4) else { return };
    let Some(databases) = Databases::deploy(&lab) else { return };
    let (mut outages, mut commits) = (Vec::new(), [0; 2]);
    for round in 1..=count {
        let victim = settle(&lab);
        let at = (victim + 1) % OUTSIDE;
        let load = databases.load(&lab, at, round);
        // The kills fall on different moments of the databases' work.
        std::thread::sleep(Duration::from_millis(u64::from(round) * 137 % 1000));
        let began = Instant::now();
        lab.die(victim).unwrap();
        let acknowledged = load.stop();
        let write = format!("insert into acks values ({round}, 0) on conflict do nothing");
        let write =
            || databases.query(&lab, at, &write).inspect_err(|_| std::thread::sleep(Duration::from_millis(200)));
        until("a write on another machine", PATIENCE, write).unwrap();
        outages.push(began.elapsed());
        databases.verify(&lab, at, round, acknowledged);
        commits = [commits[0] + acknowledged[0], commits[1] + acknowledged[1]];
        println!("kill {round}: {acknowledged:?} commits kept; written again after {:.1?}", outages[outages.len() - 1]);

        lab.machine(at).mirror_until(VOLUMES[0], PATIENCE, |mirror| mirror.state == MIRROR_DEGRADED).unwrap();
        wait_for_output("a warning", lab.machine(at), &["status"], |out| out.stdout.contains("bank/data is degraded"));
        lab.revive(victim).unwrap();
    }
    databases.amcheck(&lab, settle(&lab));
    outages.sort();
    let (median, longest) = (outages[outages.len() / 2], outages[outages.len() - 1]);
    println!("{count} kills: {commits:?} commits kept; median outage {median:.1?}, longest {longest:.1?}");
}

/// The second kill promotes the copy that the first one had left behind.
#[test]
fn databases_survive_their_machines() {
    kill_the_primary(2);
}

#[test]
#[ignore = "takes half an hour; `make soak` runs it"]
fn databases_survive_a_hundred_kills() {
    kill_the_primary(std::env::var("RIALTO_KILLS").map_or(100, |count| count.parse().unwrap()));
}
