//! Measures a full cluster in which many more apps wait for room. Its peers start no containers.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, Machine, until};
use rialto_protocol::api::{Status, Tasks};

use crate::Server;
use crate::results::{Results, Target};
use crate::tenfold::peer_cpu_time;

pub const PEERS: usize = 3;
const TASKS_PER_APP: usize = 3;
const TASK_MILLIS: usize = 10;
/// The number of deploys over which the cost of one is averaged.
const DEPLOYS: usize = 40;
/// The time for the work that follows a deploy.
const SETTLE: Duration = Duration::from_secs(8);
/// Covers two sweeps of the steward.
const REST: Duration = Duration::from_secs(60);
const LIMIT: Duration = Duration::from_secs(300);
/// A tenth of the kernel's default period, in microseconds.
const QUOTA: &str = "10000";

/// The numbers of apps.
#[derive(Clone, Copy)]
pub struct Size {
    pub running: usize,
    pub waiting: usize,
    /// The apps that are deployed while the peers are slow.
    pub arriving: usize,
}

pub fn measure(results: &mut Results, mut lab: Lab, size: Size, samples: usize) -> Result<()> {
    let cores = (size.running * TASKS_PER_APP * TASK_MILLIS / PEERS) as f64 / 1000.0;
    lab.set_flags(&["--executor", "null", "--cpus", &cores.to_string(), "--memory", "1024g"]);
    lab.found()?;
    let _followers = lab.machines().iter().map(|machine| follow_events(&lab, machine)).collect::<Result<Vec<_>>>()?;
    sleep(SETTLE);

    let total = size.running + size.waiting;
    println!("deploying {total} apps …");
    let when_empty = deploy_cost(&lab, 0)?;
    deploy_all(&lab, DEPLOYS..size.running)?;
    await_running(lab.machine(0), size.running)?;
    deploy_all(&lab, size.running..total)?;
    sleep(3 * SETTLE);

    let scene = format!("{} apps run and {} wait", size.running, size.waiting);
    results.add(format!("{scene}: CPU of each peer"), "% of a core", idle_shares(&lab)?, Target::NearlyAllAtMost(3.0));

    let when_full = deploy_cost(&lab, total)?;
    let what = format!("{scene}: CPU of one more deploy, {when_full:.1} ms, over {when_empty:.1} ms when empty");
    results.add(what, "×", vec![when_full / when_empty], Target::AtMost(2.0));

    let refills = (0..samples).map(|number| refill_time(&lab, number, size.running)).collect::<Result<_>>()?;
    results.add(format!("{scene}: from a task's end until waiting tasks run"), "s", refills, Target::AtMost(1.0));
    results.add(format!("{scene}: suspicions"), "", vec![count_events(&lab, "is suspect")?], Target::AtMost(0.0));

    let first = total + DEPLOYS;
    measure_slow_peers(results, &lab, first..first + size.arriving)
}

/// Limits each peer to a tenth of a core, and deploys more apps.
fn measure_slow_peers(results: &mut Results, lab: &Lab, numbers: Range<usize>) -> Result<()> {
    lab.machines().iter().try_for_each(|machine| limit_cpu(lab, machine))?;
    let scene = format!("{} more apps arrive at peers with a tenth of a core", numbers.len());

    let mut refused = 0.0;
    for number in numbers {
        let output = lab.machine(number % PEERS).cli(&deploy_command(&app_name(number), &app_file(lab)?))?;
        ensure!(output.code == 0 || output.stderr.contains("overloaded"), "deploy: {}", output.stderr);
        refused += f64::from(output.code != 0);
    }
    sleep(2 * SETTLE);

    results.add(format!("{scene}: deploys refused"), "", vec![refused], Target::None);
    results.add(format!("{scene}: suspicions"), "", vec![count_events(lab, "is suspect")?], Target::None);
    results.add(format!("{scene}: machines marked down"), "", vec![count_events(lab, "is down")?], Target::AtMost(0.0));
    Ok(())
}

fn limit_cpu(lab: &Lab, machine: &Machine) -> Result<()> {
    let name = format!("rialto-lab-slow-{}", machine.address());
    lab.reserve_cgroup(&name)?;

    let root = Path::new("/sys/fs/cgroup");
    let is_v2 = root.join("cgroup.controllers").exists();
    let (cgroup, file) =
        if is_v2 { (root.join(name), "cpu.max") } else { (root.join("cpu").join(name), "cpu.cfs_quota_us") };
    fs::create_dir(&cgroup)?;
    fs::write(cgroup.join(file), QUOTA)?;

    let pid = machine.pid().context("the peer has exited")?;
    Ok(fs::write(cgroup.join("cgroup.procs"), pid.to_string())?)
}

/// The CPU time of all peers for one deploy, in milliseconds. It includes the work that follows the deploy, and
/// excludes what the peers use without it.
fn deploy_cost(lab: &Lab, first: usize) -> Result<f64> {
    let before = cpu_time(lab)?;
    let began = Instant::now();
    deploy_all(lab, first..first + DEPLOYS)?;
    sleep(SETTLE);

    let after = cpu_time(lab)?;
    sleep(began.elapsed());
    let idle = cpu_time(lab)?.saturating_sub(after);
    Ok(after.saturating_sub(before).saturating_sub(idle).as_secs_f64() * 1e3 / DEPLOYS as f64)
}

fn idle_shares(lab: &Lab) -> Result<Vec<f64>> {
    let read = || lab.machines().iter().map(peer_cpu_time).collect::<Result<Vec<_>>>();
    let before = read()?;
    sleep(REST);

    let used = read()?.into_iter().zip(before).map(|(after, before)| after.saturating_sub(before));
    Ok(used.map(|used| 100.0 * used.div_duration_f64(REST)).collect())
}

/// Stops a running app, and returns the seconds from the end of its last task until the cluster is full again. Polls
/// observe both moments, so the result is an upper bound.
fn refill_time(lab: &Lab, number: usize, capacity: usize) -> Result<f64> {
    let machine = lab.machine(number % PEERS);
    let app = app_name(number);
    sleep(Duration::from_secs(1));

    let mut last_live = Instant::now();
    machine.done(&["stop", "--detach", &app])?;
    until("the stopped tasks to end", LIMIT, || {
        let asked = Instant::now();
        let listed: Tasks = machine.api(&format!("/v1/tasks?app={app}")).map_err(|error| error.to_string())?;
        if listed.tasks.iter().any(|task| matches!(task.state.as_str(), "running" | "stopping")) {
            last_live = asked;
            return Err(format!("{listed:?}"));
        }
        Ok(())
    })?;

    await_running(machine, capacity)?;
    Ok(last_live.elapsed().as_secs_f64())
}

fn await_running(machine: &Machine, apps: usize) -> Result<()> {
    until("the cluster to be full", LIMIT, || match machine.api::<Status>("/v1/status") {
        Ok(status) if status.tasks_running as usize == apps * TASKS_PER_APP => Ok(()),
        other => Err(format!("{other:?}")),
    })?;
    Ok(())
}

fn deploy_all(lab: &Lab, numbers: Range<usize>) -> Result<()> {
    let file = app_file(lab)?;
    for number in numbers {
        lab.machine(number % PEERS).done(&deploy_command(&app_name(number), &file))?;
    }
    Ok(())
}

fn deploy_command<'a>(app: &'a str, file: &'a str) -> [&'a str; 7] {
    ["deploy", "--yes", "--detach", "--app", app, "--file", file]
}

fn app_name(number: usize) -> String {
    format!("app{number}")
}

/// Writes the file of an app with two services, and returns its path.
fn app_file(lab: &Lab) -> Result<String> {
    let service = |replicas: usize| {
        let reservations = format!("{{cpus: '{}', memory: 8m}}", TASK_MILLIS as f64 / 1000.0);
        format!(
            "{{image: host, command: [forever], deploy: {{replicas: {replicas}, resources: {{reservations: {reservations}}}}}}}"
        )
    };
    let path = lab.folder().join("compose.yaml");
    fs::write(&path, format!("services:\n  web: {}\n  worker: {}\n", service(TASKS_PER_APP - 1), service(1)))?;
    Ok(path.to_string_lossy().into_owned())
}

fn cpu_time(lab: &Lab) -> Result<Duration> {
    lab.machines().iter().map(peer_cpu_time).sum()
}

/// Copies a peer's events to a file, because the peer keeps only the latest.
fn follow_events(lab: &Lab, machine: &Machine) -> Result<Server> {
    let file = fs::File::create(events_file(lab, machine))?;
    Ok(Server(machine.cli_command(&["events", "--follow"]).stdout(file).spawn()?))
}

fn events_file(lab: &Lab, machine: &Machine) -> PathBuf {
    lab.folder().join(format!("{}.events", machine.name()))
}

/// The number of events with this text on all peers.
fn count_events(lab: &Lab, text: &str) -> Result<f64> {
    let mut count = 0;
    for machine in lab.machines() {
        let events = fs::read_to_string(events_file(lab, machine))?;
        ensure!(events.contains("deployed"), "the events of {} are missing", machine.name());
        count += events.matches(text).count();
    }
    Ok(count as f64)
}
