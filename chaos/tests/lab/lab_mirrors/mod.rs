//! Databases on mirrored volumes keep every acknowledged commit when their machine dies.

mod blocks;
mod databases;
mod faults;
mod outages;
mod power;
mod pressure;
mod support;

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

fn kill_the_primary(count: u32) {
    let Some(lab) = mirroring_cluster_of(3, 4) else { return };
    lose_the_primary(lab, count, |lab, victim| lab.die(victim).unwrap(), |lab, victim| lab.revive(victim).unwrap());
}

/// Takes the databases' machine down under load `count` times, and prints how long PostgreSQL was away.
fn lose_the_primary(mut lab: Lab, count: u32, take_down: fn(&mut Lab, usize), bring_back: fn(&mut Lab, usize)) {
    let Some(databases) = Databases::deploy(&lab) else { return };
    let (mut outages, mut commits) = (Vec::new(), [0; 2]);
    for round in 1..=count {
        let victim = settle(&lab);
        let at = (victim + 1) % OUTSIDE;
        let load = databases.load(&lab, at, round);
        // The kills fall on different moments of the databases' work.
        std::thread::sleep(Duration::from_millis(u64::from(round) * 137 % 1000));
        let began = Instant::now();
        take_down(&mut lab, victim);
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
        bring_back(&mut lab, victim);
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
#[ignore = "takes half an hour"]
fn databases_survive_a_hundred_kills() {
    kill_the_primary(kills_or(100));
}

/// All machines lose their unflushed writes, and the primary's stays away. The second copy must have every commit.
#[test]
#[ignore = "takes a quarter of an hour"]
fn databases_survive_power_losses() {
    let Some(lab) = power::cluster(1) else { return };
    let cut_all = |lab: &mut Lab, victim: usize| {
        power::cut(lab, &[0, 1, 2]);
        (0..OUTSIDE).filter(|at| *at != victim).for_each(|at| power::restore(lab, at));
    };
    lose_the_primary(lab, kills_or(20), cut_all, power::restore);
}

fn kills_or(default: u32) -> u32 {
    std::env::var("RIALTO_KILLS").map_or(default, |count| count.parse().unwrap())
}
