//! A long run of random faults on five real peers with real containers.
//!
//! Each round injects one or two faults, changes apps and etcd keys at random peers, ends the faults, and checks the
//! cluster. `RIALTO_SOAK_MINUTES` sets the duration. `RIALTO_SOAK_SEED` selects the faults, but not their exact timing.
//!
//! - `faults` injects and ends the faults.
//! - `workload` makes the changes and remembers those that were acknowledged.
//! - `mirror` does the same for a mirrored volume.
//! - `checks` compares the cluster and its processes with that record.

mod checks;
mod faults;
mod mirror;
mod workload;

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rialto_chaos::netns::Lab;
use rialto_sim::rng::SimRng;

use crate::require_lab;
use faults::Fault;
use workload::Workload;

const PEERS: usize = 5;
/// The index of the machine that receives clones.
const SPARE: usize = PEERS;
/// The tasks of these machines reach all others through the tunnel.
const ENCRYPTED: [usize; 2] = [3, 4];
const ETCD: &str = "127.0.0.1:2379";

fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

#[test]
#[ignore = "takes 30 minutes"]
fn random_faults_lose_nothing_and_leave_exactly_the_desired_tasks() {
    if !require_lab() {
        return;
    }
    let duration = Duration::from_secs(60 * setting("RIALTO_SOAK_MINUTES").unwrap_or(30));
    let seed = setting("RIALTO_SOAK_SEED").unwrap_or(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs());
    println!("RIALTO_SOAK_SEED={seed}");
    let mut rng = SimRng::new(seed, "soak");

    let mut lab = Lab::new(PEERS + 1).unwrap();
    lab.set_flags(&["--etcd", ETCD]);
    ENCRYPTED.into_iter().for_each(|at| lab.machine_mut(at).set_flags(&["--encrypt", "always"]));
    (0..PEERS).for_each(|machine| faults::give_own_disk(&mut lab, machine));
    lab.found_with(PEERS).unwrap();
    let mut workload = Workload::start(&lab);
    checks::all(&lab, &workload);

    let (began, mut counts) = (Instant::now(), BTreeMap::new());
    while began.elapsed() < duration {
        let count = rng.between(1, 2) as usize;
        let mut faults: Vec<Fault> = Vec::new();
        for machine in rng.sample(PEERS, count) {
            faults.push(Fault::draw(&mut rng, machine, &faults));
        }
        let names: Vec<String> =
            faults.iter().map(|fault| format!("{:?} m{}", fault.kind, fault.machine + 1)).collect();
        println!("{:>5} s  {}", began.elapsed().as_secs(), names.join(", "));
        // Changes just before a fault show whether an acknowledgement came too early.
        workload.change(&lab, &mut rng, &[0, 1, 2, 3, 4]);
        for fault in &mut faults {
            *counts.entry(format!("{:?}", fault.kind)).or_insert(0) += 1;
            fault.inject(&mut lab, &mut rng);
        }
        let ends = Instant::now() + Duration::from_secs(rng.between(1, 20));
        let reachable: Vec<usize> = (0..PEERS).filter(|at| faults.iter().all(|fault| fault.serves(*at))).collect();
        workload.change(&lab, &mut rng, &reachable);
        std::thread::sleep(ends.saturating_duration_since(Instant::now()));
        faults.iter().for_each(|fault| fault.end(&mut lab));
        workload.finish_round(&lab);
        checks::all(&lab, &workload);
    }
    println!("faults: {counts:?}\n{}", workload.summary());
}
