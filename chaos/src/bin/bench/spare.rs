//! Measures what spare tasks cost a service: its latency beside them, and its survival of memory surges.
//!
//! nginx reserves the whole machine. wrk runs on a second machine, which shares the host's cores. A real
//! client would not compete with the spare tasks, so under the unit for tasks wrk has the CPU rank of an ordinary task.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, Surge, Surges, run_within};
use rialto_protocol::api::TaskRow;

use crate::find_program;
use crate::proxy::{NGINX, parse_wrk};
use crate::results::{Results, Target};

const TIMEOUT: Duration = Duration::from_secs(660);
/// The name of each load, and the milliseconds that each of wrk's connections waits between requests.
const LOADS: [(&str, u32); 2] = [("paced wrk", 5), ("unpaced wrk", 0)];

/// A machine takes no spare task for a while after a surge, so several take turns.
const SURGING_MACHINES: usize = 5;

const WEB: &str = "name: web
services:
  nginx:
    image: host
    command: [sh, -ec, 'echo \"$$CONFIG\" >/tmp/nginx.conf; exec PROGRAM -e stderr -c /tmp/nginx.conf']
    volumes: ['PREFIX:PREFIX:ro']
    environment:
      CONFIG: |
        NGINX server { listen 8000; return 200 BODY; } }
    ports: ['8000:8000']
    deploy: {resources: {reservations: {cpus: 'CORES', memory: 2g}}}
";
/// One service computes, and the other writes to more memory than the CPU's caches hold.
const BATCH: &str = "name: batch
x-spare: &spare
  image: host
  stop_grace_period: 0s
  deploy: {replicas: CORES, resources: {reservations: {cpus: '0.1', memory: SHARE}}}
  x-rialto: {tier: spare}
services:
  cpu: {<<: *spare, command: [sh, -c, 'while :; do :; done']}
  memory: {<<: *spare, command: [dd, if=/dev/zero, of=/dev/null, bs=SHARE]}
";

/// One run of wrk.
struct Run {
    rate: f64,
    p99_ms: f64,
    /// The part of the host's CPU time that was in use, in percent.
    cpu: f64,
}

/// Alternates between runs of `seconds` alone and beside spare tasks. `has_unit` selects the cgroups of a peer that
/// systemd has started.
pub fn measure_latency(results: &mut Results, mut lab: Lab, has_unit: bool, rounds: usize, seconds: u64) -> Result<()> {
    let [Some(nginx), Some(_)] = ["nginx", "wrk"].map(find_program) else {
        println!("skipped the part spare: it needs nginx and wrk; run scripts/setup bench");
        return Ok(());
    };
    // The image `host` hides some directories.
    let prefix = nginx.ancestors().nth(2).context("nginx has no prefix")?.to_string_lossy();
    lab.set_flags(&["--allow", &format!("bind={prefix}"), "--memory", "2g"]);
    let unit = has_unit.then(|| lab.use_task_unit("cpu")).transpose()?;
    let wrk_cgroup = unit.as_ref().map(|unit| unit.join("rialto/wrk"));
    for cgroup in unit.map(|unit| unit.join("shims")).iter().chain(&wrk_cgroup) {
        fs::create_dir_all(cgroup)?;
    }
    lab.found_with(1)?;
    let (machine, cores) = (lab.machine(0), std::thread::available_parallelism()?.get());
    let deploy = |app: &str| -> Result<()> {
        let app = app.replace("NGINX", NGINX).replace("BODY", &"x".repeat(1024)).replace("CORES", &cores.to_string());
        let app = app.replace("SHARE", &format!("{}M", 512 / cores));
        let file = lab.folder().join("compose.yaml");
        fs::write(&file, app.replace("PROGRAM", &nginx.to_string_lossy()).replace("PREFIX", &prefix))?;
        Ok(machine.done(&["deploy", "--detach", "-f", &file.to_string_lossy()]).map(drop)?)
    };
    let runs = |app: &'static str, count: usize| {
        move |rows: &[TaskRow]| rows.iter().filter(|row| row.app == app && row.state == "running").count() == count
    };
    deploy(WEB)?;
    machine.ps_until("nginx", TIMEOUT, runs("web", 1))?;
    let (mut alone, mut beside) = (LOADS.map(|_| Vec::new()), LOADS.map(|_| Vec::new()));
    for _ in 0..rounds {
        deploy(BATCH)?;
        machine.ps_until("the spare tasks", TIMEOUT, runs("batch", 2 * cores))?;
        for ((_, delay_ms), done) in LOADS.iter().zip(&mut beside) {
            done.push(load(&lab, wrk_cgroup.as_deref(), *delay_ms, seconds)?);
        }
        machine.done(&["rm", "batch", "--yes"])?;
        machine.ps_until("the end of the spare tasks", TIMEOUT, runs("batch", 0))?;
        for ((_, delay_ms), done) in LOADS.iter().zip(&mut alone) {
            done.push(load(&lab, wrk_cgroup.as_deref(), *delay_ms, seconds)?);
        }
    }
    for (((what, _), alone), beside) in LOADS.iter().zip(&alone).zip(&beside) {
        let what = if has_unit { what.to_string() } else { format!("no unit, {what}") };
        for (when, runs, cpu) in [("alone", alone, Target::None), ("beside spare tasks", beside, Target::AtLeast(85.0))]
        {
            let of = |value: fn(&Run) -> f64| runs.iter().map(value).collect();
            results.add(format!("{what}, requests, {when}"), "/s", of(|run| run.rate), Target::None);
            results.add(format!("{what}, p99 latency, {when}"), "ms", of(|run| run.p99_ms), Target::None);
            results.add(format!("{what}, CPU in use, {when}"), "%", of(|run| run.cpu), cpu);
        }
        let ratios = beside.iter().zip(alone).map(|(beside, alone)| beside.p99_ms / alone.p99_ms).collect();
        results.add(
            format!("{what}, p99 latency beside spare tasks over that alone"),
            "×",
            ratios,
            Target::AtMost(1.3),
        );
    }
    Ok(())
}

fn load(lab: &Lab, cgroup: Option<&Path>, delay_ms: u32, seconds: u64) -> Result<Run> {
    let mut wrk = lab.machine(1).inside(if cgroup.is_some() { "sh" } else { "wrk" });
    if let Some(cgroup) = cgroup {
        wrk.args(["-c", r#"echo 0 >"$0/cgroup.procs" && exec wrk "$@""#]).arg(cgroup);
    }
    wrk.args(["--latency", "--threads", "1", "--connections", "16", "--duration", &seconds.to_string()]);
    if delay_ms > 0 {
        let script = lab.folder().join("pace.lua");
        fs::write(&script, format!("function delay() return {delay_ms} end\n"))?;
        wrk.arg("--script").arg(script);
    }
    let before = cpu_ticks()?;
    let output = run_within(wrk.arg(format!("http://{}:8000/", lab.machine(0).address())), TIMEOUT)?.ok()?.stdout;
    let after = cpu_ticks()?;
    ensure!(!["Non-2xx", "Socket errors"].iter().any(|text| output.contains(text)), "requests failed: {output}");
    let run = parse_wrk(&output).with_context(|| format!("the output has no result: {output}"))?;
    let idle = (after.0 - before.0) as f64 / (after.1 - before.1) as f64;
    Ok(Run { rate: run.rate, p99_ms: run.p99_ms, cpu: 100.0 * (1.0 - idle) })
}

/// The host's idle and total CPU time.
fn cpu_ticks() -> Result<(u64, u64)> {
    let stat = fs::read_to_string("/proc/stat")?;
    let ticks: Vec<u64> = stat.split_whitespace().skip(1).take(8).map(str::parse).collect::<Result<_, _>>()?;
    Ok((ticks.iter().skip(3).take(2).sum(), ticks.iter().sum()))
}

/// Lets an ordinary task take three quarters of a full machine's memory, `count` times.
pub fn measure_surges(results: &mut Results, lab: impl Fn() -> Result<Lab>, count: usize) -> Result<()> {
    let mut machines = Vec::new();
    for _ in 0..SURGING_MACHINES {
        let mut lab = lab()?;
        machines.push((Surges::prepare(&mut lab)?, lab));
    }
    let turns = machines.iter().cycle().take(count);
    let all: Vec<Surge> = turns.map(|(surges, lab)| surges.run(lab.machine(0))).collect::<Result<_, _>>()?;
    let those = |is: fn(&Surge) -> bool| vec![all.iter().filter(|surge| is(surge)).count() as f64];
    let filled = all.iter().map(|surge| 100.0 * surge.filled).collect();
    results.add("memory that spare tasks hold before a surge", "%", filled, Target::None);
    let (killed, stalled) = (those(|surge| surge.was_killed), those(|surge| surge.has_stalled));
    results.add(format!("ordinary tasks killed in {count} surges"), "tasks", killed, Target::AtMost(0.0));
    results.add("surges that reached the machine's limit", "surges", stalled, Target::None);
    Ok(())
}
