//! Compares the cost of commands with that of another build. Two clusters take turns, so both meet the same noise.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use rialto_chaos::netns::{Lab, run_within};

use crate::frameworks::processor_times;
use crate::placement::{client, submit_runs};
use crate::results::{Results, Target};

pub const PEERS: usize = 3;
const LIMIT: Duration = Duration::from_secs(60);
/// The commands and the single runs of one turn.
const COMMANDS: usize = 12;
const RUNS: usize = 1_000;
/// The time in which a cluster finishes the background work of its turn.
const SETTLE: Duration = Duration::from_millis(1_500);

/// `labs` returns the machines of this build and those of the other.
pub fn measure(results: &mut Results, labs: impl Fn() -> Result<[Lab; 2]>, rounds: usize) -> Result<()> {
    let found = |flags: &[&str]| -> Result<[Lab; 2]> {
        let mut labs = labs()?;
        for lab in &mut labs {
            lab.set_flags(flags);
            lab.found()?;
        }
        Ok(labs)
    };
    let commands = take_turns(found(&[])?, rounds, |lab, _| {
        let version = median_ms(|_| lab.machine(0).cli_command(&["--version"]))?;
        let run = median_ms(|number| lab.machine(number % PEERS).cli_command(&["run", "host", "true"]))?;
        Ok([version, run])
    })?;
    report(results, "rialto --version", "ms", &commands, 0, Target::None);
    report(results, "rialto run host true", "ms", &commands, 1, Target::AtMost(0.7));
    measure_deploys(results, found(&[])?, rounds)?;
    let runs = take_turns(found(&["--executor", "null", "--cpus", "1000", "--memory", "1024g"])?, rounds, single_runs)?;
    report(results, "single runs of null tasks", "/s", &runs, 0, Target::AtLeast(1.5));
    report(results, "CPU time of three peers for a run", "ms", &runs, 1, Target::None);
    Ok(())
}

/// Times good releases of a service that has a health check and no `update_config`.
fn measure_deploys(results: &mut Results, labs: [Lab; 2], rounds: usize) -> Result<()> {
    labs.iter().try_for_each(|lab| lab.import_web(0))?;
    let deploys = take_turns(labs, rounds, |lab, round| Ok([deploy(lab, 1, round)?, deploy(lab, 3, round)?]))?;

    for (index, replicas) in ["one replica", "three replicas"].into_iter().enumerate() {
        report(results, &format!("deploy with a health check, {replicas}"), "s", &deploys, index, Target::None);
        let added = deploys[0].iter().zip(&deploys[1]).map(|(ours, theirs)| ours[index] - theirs[index]).collect();
        results.add("  minus the baseline", "s", added, Target::AtMost(1.0));
    }
    Ok(())
}

/// Returns the seconds that `rialto deploy` takes for a new version.
fn deploy(lab: &Lab, replicas: usize, version: usize) -> Result<f64> {
    let web = serde_json::json!({
        "image": "web",
        "environment": {"VERSION": version.to_string()},
        "ports": ["8080"],
        "healthcheck": {"interval": "1s"},
        "x-rialto": {"health": "http://:8080/"},
        "deploy": {"replicas": replicas},
    });
    let app = serde_json::json!({"name": format!("shop-{replicas}"), "services": {"web": web}});
    let file = lab.folder().join("shop.yaml");
    std::fs::write(&file, app.to_string())?;

    Ok(lab.machine(0).done(&["deploy", "--yes", "-f", &file.to_string_lossy()])?.took.as_secs_f64())
}

/// The two results of one turn.
type Turn = [f64; 2];

/// Returns the turns of each cluster. The first round warms caches and is not counted.
fn take_turns(labs: [Lab; 2], rounds: usize, turn: impl Fn(&Lab, usize) -> Result<Turn>) -> Result<[Vec<Turn>; 2]> {
    let mut turns = [Vec::new(), Vec::new()];
    for round in 0..=rounds {
        for (lab, turns) in labs.iter().zip(&mut turns) {
            std::thread::sleep(SETTLE);
            turns.push(turn(lab, round)?);
        }
    }
    Ok(turns.map(|mut turns| turns.split_off(1)))
}

fn median_ms(command: impl Fn(usize) -> Command) -> Result<f64> {
    let time = |number| Ok(run_within(&mut command(number), LIMIT)?.ok()?.took.as_secs_f64() * 1e3);
    Ok(crate::results::median(&(0..COMMANDS).map(time).collect::<Result<Vec<f64>>>()?))
}

fn single_runs(lab: &Lab, round: usize) -> Result<Turn> {
    let clients: Vec<_> = lab.machines().iter().map(|machine| Arc::new(client(machine))).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cpu_ms = || processor_times(lab).into_iter().sum::<Duration>().as_secs_f64() * 1e3;
    let cpu_ms_before = cpu_ms();
    let began = Instant::now();
    runtime.block_on(submit_runs(&clients, round * RUNS..(round + 1) * RUNS, |_, _| {}))?;
    Ok([RUNS as f64 / began.elapsed().as_secs_f64(), (cpu_ms() - cpu_ms_before) / RUNS as f64])
}

fn report(results: &mut Results, what: &str, unit: &'static str, turns: &[Vec<Turn>; 2], index: usize, target: Target) {
    let [ours, theirs] = turns.each_ref().map(|turns| turns.iter().map(|turn| turn[index]).collect::<Vec<f64>>());
    let ratios = ours.iter().zip(&theirs).map(|(ours, theirs)| ours / theirs).collect();
    results.add(what, unit, ours, Target::None);
    results.add("  the baseline", unit, theirs, Target::None);
    results.add("  over the baseline", "×", ratios, target);
}
