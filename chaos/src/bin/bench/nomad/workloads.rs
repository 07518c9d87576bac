//! The workloads of the comparison. Both systems run them through the same code.

use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, until};

use super::MACHINES;

/// The number of tasks in the large job.
pub const TASKS: u32 = 100;
/// The number of jobs in the workload of many jobs.
pub const JOBS: usize = 200;
/// The timeout of each wait.
pub const LIMIT: Duration = Duration::from_secs(120);
/// The command of a task that keeps running.
pub const SERVICE_COMMAND: [&str; 2] = ["sleep", "3600"];
/// The number of threads that submit jobs.
const CLIENTS: usize = 16;
/// The time in which a cluster removes the files, mounts and links of a large workload.
const SETTLE: Duration = Duration::from_secs(2);
/// The interval at which a Nomad client reports its tasks, in ms.
const REPORT_INTERVAL_MS: usize = 200;
const SERVICE: &str = "service";
const REPLICAS: u32 = MACHINES as u32;

/// A cluster on lab machines. The argument `at` is the index of the machine whose API gets the request.
pub trait Cluster: Sync {
    fn lab(&mut self) -> &mut Lab;

    /// Submits a job whose tasks run `true` once, and returns when the cluster has accepted it.
    fn submit(&self, at: usize, job: &str, tasks: u32) -> Result<()>;

    /// Blocks until all tasks of the job have ended, without polling. Returns the number that succeeded.
    fn wait(&self, at: usize, job: &str, tasks: u32) -> Result<u32>;

    /// Removes finished jobs. No other job may exist.
    fn remove(&self, jobs: &[String]) -> Result<()>;

    /// Submits a service whose tasks run [`SERVICE_COMMAND`] and are spread over the machines.
    fn deploy(&self, service: &str, replicas: u32) -> Result<()>;

    /// The machine's name for each running task of the service.
    fn hosts(&self, at: usize, service: &str) -> Result<Vec<String>>;

    /// The index of the machine that schedules the service.
    fn coordinator(&self, service: &str) -> Result<usize>;
}

/// The times from the first submission until the client has seen the last exit.
#[derive(Default)]
pub struct JobTimes {
    pub one_task_ms: Vec<f64>,
    pub large_job_s: Vec<f64>,
    pub many_jobs_s: Vec<f64>,
}

/// Runs `singles` jobs of one task in sequence, and then both large workloads `rounds` times.
pub fn run_jobs(cluster: &impl Cluster, singles: usize, rounds: usize) -> Result<JobTimes> {
    let names = |prefix: &str, count: usize| (0..count).map(|number| format!("{prefix}-{number}")).collect::<Vec<_>>();
    let run_and_remove = |first: usize, jobs: &[String], tasks: u32| {
        let took = run(cluster, first, jobs, tasks)?;
        println!("  {} × {tasks} tasks: {took:.2?}", jobs.len());
        cluster.remove(jobs)?;
        sleep(SETTLE);
        anyhow::Ok(took.as_secs_f64())
    };
    // These jobs warm caches and connections, and are not counted.
    run_and_remove(0, &names("warm", MACHINES), 2)?;
    let (mut times, jobs) = (JobTimes::default(), names("single", singles));
    for (number, job) in jobs.chunks(1).enumerate() {
        // Equal pauses would hit the same point of Nomad's report interval every time.
        sleep(Duration::from_millis((REPORT_INTERVAL_MS + REPORT_INTERVAL_MS * number / singles) as u64));
        times.one_task_ms.push(run(cluster, number, job, 1)?.as_secs_f64() * 1000.0);
    }
    println!("  one task: {:.0?} ms", times.one_task_ms);
    cluster.remove(&jobs)?;
    sleep(SETTLE);
    for round in 0..rounds {
        times.large_job_s.push(run_and_remove(round, &names(&format!("large-{round}"), 1), TASKS)?);
        times.many_jobs_s.push(run_and_remove(round, &names(&format!("many-{round}"), JOBS), 1)?);
    }
    Ok(times)
}

/// Submits the jobs round-robin, starting at the machine `first`, and returns the time until all have succeeded.
///
/// Each thread submits all its jobs before it waits, so a system's latency does not limit its throughput.
fn run(cluster: &impl Cluster, first: usize, jobs: &[String], tasks: u32) -> Result<Duration> {
    let run_share = |client: usize| {
        let share = jobs.iter().zip((0..MACHINES).cycle().skip(first)).skip(client).step_by(CLIENTS);
        for (job, at) in share.clone() {
            cluster.submit(at, job, tasks).with_context(|| format!("submitting {job}"))?;
        }
        for (job, at) in share {
            let succeeded = cluster.wait(at, job, tasks).with_context(|| format!("waiting for {job}"))?;
            ensure!(succeeded == tasks, "only {succeeded} of {tasks} tasks of {job} succeeded");
        }
        Ok(())
    };
    let began = Instant::now();
    scope(|scope| {
        let spawn = |client| scope.spawn(move || run_share(client));
        let clients: Vec<_> = (0..CLIENTS.min(jobs.len())).map(spawn).collect();
        clients
            .into_iter()
            .try_for_each(|client| client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    Ok(began.elapsed())
}

/// Powers off a machine that runs a replica, and returns the time until all replicas run on the other machines.
///
/// The coordinator survives. After a leader's failure, Nomad would wait five minutes for the machine's heartbeat.
pub fn fail_machine(mut cluster: impl Cluster) -> Result<Duration> {
    cluster.deploy(SERVICE, REPLICAS)?;
    let hosts = wait_for_replicas(&cluster, 0, None)?;
    let coordinator = cluster.coordinator(SERVICE)?;
    let lab = cluster.lab();
    let victim = hosts.iter().filter_map(|host| lab.index_of(host)).find(|index| *index != coordinator);
    let victim = victim.context("all replicas run on the coordinator's machine")?;
    let (name, began) = (lab.machine(victim).name().to_owned(), Instant::now());
    lab.die(victim)?;
    wait_for_replicas(&cluster, coordinator, Some(&name))?;
    Ok(began.elapsed())
}

/// Waits until all replicas run on other machines than `failed`, and returns those machines.
fn wait_for_replicas(cluster: &impl Cluster, at: usize, failed: Option<&String>) -> Result<Vec<String>> {
    let probe = || {
        let mut hosts = cluster.hosts(at, SERVICE).map_err(|error| format!("{error:#}"))?;
        hosts.retain(|host| Some(host) != failed);
        if hosts.len() == REPLICAS as usize { Ok(hosts) } else { Err(format!("replicas on {hosts:?}")) }
    };
    Ok(until("all replicas to run", LIMIT, probe)?.0)
}
