//! Measures how fast DNS and service addresses follow a task that exits and its replacement.

use std::time::{Duration, Instant};

use anyhow::Result;
use rialto_chaos::netns::{Lab, WEB};

use crate::results::{Results, Target};

const PEERS: usize = 3;
const REPLICAS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(30);
/// A task that exits sooner than this after its start is restarted with backoff.
const LIFE: Duration = Duration::from_secs(11);
/// The example service without resource limits, because it receives a thousand requests per second.
const APP: &str = "services:\n  web:\n    image: web\n    ports: ['8080']\n    deploy: {replicas: 3}\n";

/// Kills one task after another and waits for full recovery in between.
pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let mut lab = Lab::new(PEERS)?;
    lab.found()?;
    lab.import_web(0)?;
    let file = lab.folder().join("shop.yaml");
    std::fs::write(&file, APP)?;
    lab.machine(1).done(&["deploy", "--app", "shop", "-f", &file.to_string_lossy()])?;
    let (mut unnamed, mut avoided, mut reached) = (Vec::new(), Vec::new(), Vec::new());
    let mut born = [Instant::now(); REPLICAS];
    for sample in 0..samples {
        let slot = sample % REPLICAS;
        std::thread::sleep(LIFE.saturating_sub(born[slot].elapsed()));
        for machine in lab.machines() {
            machine.serves(WEB, REPLICAS, TIMEOUT)?;
        }
        let exit = lab.exit_and_watch(slot + 1, TIMEOUT)?;
        born[slot] = Instant::now();
        println!("  {exit:?}");
        for (samples, took) in
            [(&mut unnamed, exit.unnamed), (&mut avoided, exit.avoided), (&mut reached, exit.reached)]
        {
            samples.push(took.as_secs_f64() * 1000.0);
        }
    }
    for (what, samples, limit) in [
        ("task exit → removed from DNS at all peers", unnamed, 500.0),
        ("task exit → no machine routes to it", avoided, 1000.0),
        ("task start → reachable at its service address from all machines", reached, 100.0),
    ] {
        results.add(what, "ms", samples, Target::AtMost(limit));
    }
    Ok(())
}
