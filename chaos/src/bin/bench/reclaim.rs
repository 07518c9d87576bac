//! Measures how long a tenant waits for its guarantee when a borrower has filled the cluster.

use std::time::{Duration, Instant};

use anyhow::Result;
use rialto_client::new_change;
use rialto_protocol::api::TaskRow;

use crate::placement::client;
use crate::results::{Results, Target};
use crate::tenants::{APP, TASKS_PER_MACHINE, create_namespace, deploy, small_machines, spec, until};

const PEERS: usize = 3;
const CAPACITY: u32 = TASKS_PER_MACHINE * PEERS as u32;
const GUARANTEE: u32 = CAPACITY / 2;
/// The borrower's grace period. Its tasks ignore SIGTERM, so they use all of it.
const GRACE: Duration = Duration::from_secs(3);

/// Scales the owner from 0 to its guarantee `samples` times, and measures the time until all its tasks run.
pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let lab = small_machines(PEERS)?;
    create_namespace(lab.machine(0), "owner", GUARANTEE)?;
    create_namespace(lab.machine(0), "borrower", 0)?;
    let owner = client(lab.machine(1)).with_namespace("owner");
    let borrower = client(lab.machine(2)).with_namespace("borrower");
    let runs = |count: u32| {
        move |tasks: &[TaskRow]| tasks.iter().filter(|task| task.state == "running").count() == count as usize
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let times = runtime.block_on(async {
        let mut stubborn = spec(CAPACITY, "trap '' TERM; exec sleep 9999");
        stubborn.services.values_mut().for_each(|service| service.stop_grace_ms = Some(GRACE.as_millis() as u64));
        deploy(&borrower, stubborn).await?;
        deploy(&owner, spec(0, "trap exit TERM; sleep 9999 & wait")).await?;
        let mut times = Vec::new();
        for _ in 0..samples {
            until(&borrower, "the borrower to fill the cluster", runs(CAPACITY)).await?;
            let began = Instant::now();
            owner.scale(APP, None, GUARANTEE, new_change()).await?;
            until(&owner, "the owner's tasks to run", runs(GUARANTEE)).await?;
            times.push(began.elapsed().as_secs_f64());
            owner.scale(APP, None, 0, new_change()).await?;
        }
        anyhow::Ok(times)
    })?;
    let what = format!("a guarantee of {GUARANTEE} tasks returns from a borrower with a grace period of {GRACE:?}");
    results.add(what, "s", times, Target::NearlyAllAtMost(GRACE.as_secs_f64() + 5.0));
    Ok(())
}
