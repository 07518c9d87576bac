//! Measures the time from a machine failure until its task is replaced.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result};
use rialto_chaos::netns::{Lab, REPLICAS, WEB};
use rialto_protocol::api::App;

use crate::results::{Results, Target};

const PEERS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between heartbeats.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The time that a machine stays off after its replacement. An earlier return would mark its links as lossy.
const BOOT: Duration = Duration::from_secs(4);

/// Repeatedly kills a machine that runs a replica, waits for the replacement, and boots the machine again.
pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let mut lab = Lab::new(PEERS)?;
    lab.found()?;
    lab.import_web(0)?;
    lab.deploy_web(0)?;
    let (mut gone, mut replaced, mut stewards) = (Vec::new(), Vec::new(), Vec::new());
    for sample in 0..samples {
        let app: App = lab.machine(0).api("/v1/apps/shop")?;
        let steward = app.steward.and_then(|name| lab.index_of(&name));
        let rows = lab.machine(0).ps()?;
        let running = rows.iter().filter(|row| row.app == "shop" && row.state == "running");
        let mut hosts: Vec<usize> = running.filter_map(|row| lab.index_of(row.machine.as_deref()?)).collect();
        hosts.sort();
        hosts.dedup();
        // Every other victim is the steward, if that runs a replica. Both series then cover the heartbeat interval.
        let is_wanted = |host: &&usize| (Some(**host) == steward) == (sample % 2 == 1);
        let victim = *hosts.iter().find(is_wanted).or(hosts.first()).context("no replica is running")?;
        let survivors: Vec<usize> = (0..PEERS).filter(|index| *index != victim).collect();
        // Detection counts from the last heartbeat. Without this pause, every failure would come at the same point of
        // the interval, because the previous step waited for the victim's peers.
        sleep(HEARTBEAT.mul_f64(sample as f64 / samples as f64));
        let death = lab.die_and_watch(victim, WEB, REPLICAS, &survivors, TIMEOUT).context("killing a machine")?;
        println!(
            "  {} fails{}: removed from DNS after {:.2} s, replaced after {:.2} s",
            lab.machine(victim).name(),
            if steward == Some(victim) { " (the steward)" } else { "" },
            death.gone_from_dns.as_secs_f64(),
            death.answering.as_secs_f64()
        );
        gone.push(death.gone_from_dns.as_secs_f64());
        let of = if steward == Some(victim) { &mut stewards } else { &mut replaced };
        of.push(death.answering.as_secs_f64());
        sleep(BOOT);
        lab.revive(victim)?;
        for machine in lab.machines() {
            machine.sees(PEERS as u32, TIMEOUT)?;
            machine.serves(WEB, REPLICAS, TIMEOUT)?;
        }
    }
    results.add("machine failure → removed from DNS", "s", gone, Target::AtMost(5.0));
    for (samples, what, limit) in [
        (replaced, "machine failure → replacement responds", 4.0),
        (stewards, "failure of the steward's machine → replacement responds", 4.0),
    ] {
        if !samples.is_empty() {
            results.add(what, "s", samples, Target::AtMost(limit));
        }
    }
    Ok(())
}
