//! Measures a job of 100 containers with the default network on three peers, compared with crun if it is installed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, Machine, run_within};
use rialto_client::{Wait, new_change};
use rialto_protocol::api::TaskRow;
use rialto_protocol::model::{Range, Resources, Restart};

use crate::crun::Crun;
use crate::placement::{client, spec};
use crate::results::{Results, Target};

pub const PEERS: usize = 3;
const MOUNTS: usize = 900;
const RUNNING: u32 = 1_000;
const TASKS: u32 = 100;
const LIMIT: Duration = Duration::from_secs(120);
/// The time in which the peers remove a job's files. That work must not slow down the next measurement.
const SETTLE: Duration = Duration::from_secs(2);

/// Alternates between a job whose tasks run `true`, and as many containers under crun on a machine without a peer.
pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let mut lab = Lab::new(PEERS + 1)?;
    lab.found_with(PEERS)?;
    let crun = Crun::prepare(lab.machine(PEERS), &lab.folder().join("crun"));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    // The first round warms caches and is not counted.
    for round in 0..=samples {
        let took = runtime.block_on(run_job(lab.machine(round % PEERS), &format!("job-{round}")))?;
        settle(&lab, 0)?;
        let baseline = crun.as_ref().ok().map(|crun| crun.run_many(TASKS)).transpose()?;
        std::thread::sleep(SETTLE);
        if round > 0 {
            ours.push(took.as_secs_f64());
            theirs.extend(baseline.map(|took| took.as_secs_f64()));
        }
    }
    let ratios = ours.iter().zip(&theirs).map(|(ours, theirs)| ours / theirs).collect();
    results.add("100 tasks with the default network, three peers", "s", ours, Target::None);
    match crun {
        Ok(_) => {
            results.add("100 containers under crun, without link or seccomp", "s", theirs, Target::None);
            results.add("100 tasks: time relative to crun", "×", ratios, Target::AtMost(1.7));
        }
        Err(reason) => println!("skipping crun: {reason:#}"),
    }
    Ok(())
}

/// Alternates the same job between machines with few mounts and with many.
pub fn measure_mounts(results: &mut Results, lab: impl Fn() -> Result<Lab>, samples: usize) -> Result<()> {
    let (mut bare, mut crowded) = (lab()?, lab()?);
    (0..PEERS).try_for_each(|index| crowded.machine(index).add_mounts(MOUNTS).map(drop))?;
    [&mut bare, &mut crowded].into_iter().try_for_each(|lab| lab.found_with(PEERS).map(drop))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let time = |lab: &Lab, round: usize| -> Result<f64> {
        std::thread::sleep(SETTLE);
        Ok(runtime.block_on(run_job(lab.machine(round % PEERS), &format!("job-{round}")))?.as_secs_f64())
    };
    let ratios = (0..=samples).map(|round| Ok(time(&crowded, round)? / time(&bare, round)?));
    let ratios = ratios.collect::<Result<Vec<f64>>>()?.split_off(1);
    results.add(format!("100 tasks beside {MOUNTS} mounts, over a bare host"), "×", ratios, Target::AtMost(1.2));
    Ok(())
}

/// Runs the same job before and after many other tasks have started. Those share the kernel with any other lab, so the
/// rounds cannot alternate.
pub fn measure_running(results: &mut Results, mut lab: Lab, samples: usize) -> Result<()> {
    lab.found_with(PEERS)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // Each round yields the job's time, and the further time until its links are gone.
    let times = |name: &str, running: u32| -> Result<(Vec<f64>, Vec<f64>)> {
        let time = |round: usize| -> Result<(f64, f64)> {
            let took = runtime.block_on(run_job(lab.machine(round % PEERS), &format!("{name}-{round}")))?;
            Ok((took.as_secs_f64(), settle(&lab, running)?.as_secs_f64()))
        };
        time(0)?;
        (1..=samples).map(time).collect()
    };
    let (bare, _) = times("bare", 0)?;
    let mut sleepers = spec(RUNNING, false);
    for service in sleepers.services.values_mut() {
        service.command = vec!["sleep".into(), "3600".into()];
        (service.restart, service.reservations) = (Restart::Always, Resources::of(1, 1 << 20));
    }
    let (client, began) = (client(lab.machine(0)), Instant::now());
    runtime.block_on(client.deploy("sleepers", sleepers, false, new_change()))?;
    runtime.block_on(client.wait("sleepers", Wait::Running, 5 * LIMIT)).context("waiting for the other tasks")?;
    results.add(format!("{RUNNING} tasks, until all run"), "s", vec![began.elapsed().as_secs_f64()], Target::None);
    let (crowded, removals) = times("crowded", RUNNING)?;
    results.add("beside them, from a job's end until its links are gone", "s", removals, Target::None);
    let ratios = crowded.iter().zip(&bare).map(|(crowded, bare)| crowded / bare).collect();
    results.add("100 tasks on a bare host", "s", bare, Target::None);
    results.add(format!("100 tasks beside {RUNNING} running ones, over a bare host"), "×", ratios, Target::AtMost(1.6));
    Ok(())
}

/// Waits until the peers have cleaned up after a job. Returns the time until only `running` tasks have a link.
fn settle(lab: &Lab, running: u32) -> Result<Duration> {
    let began = Instant::now();
    let links = |machine: &Machine| -> Result<usize> {
        let devices = run_within(machine.inside("cat").arg("/proc/net/dev"), LIMIT)?.ok()?.stdout;
        Ok(devices.lines().filter(|line| line.starts_with("rt")).count())
    };
    while lab.machines().iter().map(links).sum::<Result<usize>>()? > running as usize {
        ensure!(began.elapsed() < LIMIT, "the links of ended tasks remain");
        std::thread::sleep(Duration::from_millis(200));
    }
    let took = began.elapsed();
    std::thread::sleep(SETTLE);
    Ok(took)
}

/// Returns the time from the deploy until the last task has exited.
async fn run_job(machine: &Machine, app: &str) -> Result<Duration> {
    let (client, began) = (client(machine), Instant::now());
    client.deploy(app, spec(TASKS, false), false, new_change()).await?;
    client.wait(app, Wait::Finished, LIMIT).await.with_context(|| format!("waiting for {app}"))?;
    let took = began.elapsed();
    let rows: Vec<TaskRow> = machine.json(&["ps", "-a"])?;
    let is_complete = |row: &&TaskRow| row.app == app && row.exit_code == Some(0) && has_own_address(row);
    let complete = rows.iter().filter(is_complete).count();
    ensure!(complete == TASKS as usize, "{complete} of {TASKS} tasks of {app} had their own address and exited with 0");
    client.remove(app, new_change()).await?;
    Ok(took)
}

/// A task on the host network has the address of its machine instead.
fn has_own_address(row: &TaskRow) -> bool {
    row.address.as_ref().and_then(|address| address.parse().ok()).is_some_and(|ip| Range::DEFAULT.contains(ip))
}
