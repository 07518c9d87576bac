//! The examples of the Python SDK on three peers: `examples/cron`, `examples/dask` and `examples/job-queue`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rialto_chaos::netns::{Lab, example, run_within, until};
use rialto_protocol::api::{Envelope, LockQueue, LockValue, TaskRow};

use crate::{three, wait_for_output};

const LIMIT: Duration = Duration::from_secs(300);

fn install(lab: &Lab) -> Option<PathBuf> {
    let python = lab.install_python_on_machines().unwrap();
    if python.is_none() {
        rialto_test_support::skip("the tools of the Python SDK are not installed (scripts/setup)");
    }
    python
}

/// Waits for the running tasks that `select` accepts to number at least `count`.
fn running(lab: &Lab, count: usize, select: impl Fn(&TaskRow) -> bool) -> Vec<TaskRow> {
    let probe = || {
        let rows = lab.machine(0).ps().map_err(|error| error.to_string())?;
        let rows: Vec<TaskRow> = rows.into_iter().filter(|row| row.state == "running" && select(row)).collect();
        if rows.len() >= count { Ok(rows) } else { Err(format!("{rows:?}")) }
    };
    until("running tasks", LIMIT, probe).unwrap().0
}

#[test]
#[ignore = "starts several Dask workers"]
fn dask_scales_adapts_and_survives_a_machine() {
    let Some(mut lab) = three() else { return };
    let Some(python) = install(&lab) else { return };
    let log = lab.folder().join("primes.log");
    let mut driver = lab.machine(0).python_command(&python);
    driver.arg("-u").arg(example("dask/primes.py")).stdout(std::fs::File::create(&log).unwrap());
    let driver = driver.spawn().unwrap();
    let printed = || std::fs::read_to_string(&log).unwrap();
    let wait_for = |text: &str| {
        until(text, LIMIT, || if printed().contains(text) { Ok(()) } else { Err(printed()) }).unwrap();
    };

    wait_for("3 workers are connected");
    let victim = running(&lab, 1, |row| row.machine.as_deref() != Some("m1")).remove(0).machine.unwrap();
    lab.die(lab.index_of(&victim).unwrap()).unwrap();
    wait_for("2750159 is prime number 200000");
    wait_for("shrank to 0 workers");
    wait_for("adaptive: 148933 primes below 2000000");
    assert!(driver.wait_with_output().unwrap().status.success(), "{}", printed());
    wait_for_output("no framework", lab.machine(0), &["framework", "ls"], |output| {
        output.code == 0 && !output.stdout.contains("dask-")
    });
}

fn jobs(lab: &Lab, at: usize, python: &Path, arguments: &[&str]) -> String {
    let mut command = lab.machine(at).python_command(python);
    command.arg(example("job-queue/jobs.py")).args(arguments);
    run_within(&mut command, LIMIT).unwrap().ok().unwrap().stdout
}

#[test]
#[ignore = "waits for a machine's failure"]
fn the_job_queue_survives_its_leader() {
    assert!(std::fs::read_to_string(example("job-queue/jobs.py")).unwrap().lines().count() < 150);
    let Some(mut lab) = three() else { return };
    let Some(python) = install(&lab) else { return };
    wait_for_output("three voters", lab.machine(0), &["-o", "json", "locks", "status"], |output| {
        output.json::<rialto_protocol::api::Locks>().is_ok_and(|locks| locks.voters.len() == 3)
    });
    lab.machine(0).done(&["deploy", "-f", &example("job-queue/compose.yaml").to_string_lossy()]).unwrap();
    jobs(&lab, 1, &python, &["submit", "broken", "false"]);
    wait_for_output("the last attempt", lab.machine(0), &["logs", "queue"], |output| {
        output.stdout.contains("broken failed after 3 attempts")
    });

    for job in 1..=6 {
        jobs(
            &lab,
            job % 3,
            &python,
            &["submit", &format!("square{job}"), "sh", "-c", &format!("sleep 20; echo $(({job}*{job}))")],
        );
    }
    let status = jobs(&lab, 0, &python, &["status"]);
    let leader = status.lines().find_map(|line| line.strip_prefix("leader: ")).unwrap();
    let victim = running(&lab, 1, |row| row.task == leader).remove(0).machine;
    let lost = running(&lab, 6, |row| row.app == "jobs").into_iter().filter(|row| row.machine == victim);
    let lost: Vec<String> = lost.map(|row| row.slot).collect();
    let victim = lab.index_of(&victim.unwrap()).unwrap();
    lab.die(victim).unwrap();
    println!("killed the machine of {leader} and of the jobs {lost:?}");

    let survivor = (victim + 1) % 3;
    jobs(&lab, survivor, &python, &["submit", "square7", "echo", "49"]);
    let all_done = || {
        let log = lab.machine(survivor).cli(&["logs", "queue"]).map_err(|error| error.to_string())?.stdout;
        let is_done = |job: u32| log.contains(&format!("square{job} is done: {}", job * job));
        if (1..=7).all(is_done) { Ok(log) } else { Err(log) }
    };
    let log = until("all results", LIMIT, all_done).unwrap().0;
    // The successor adopts the jobs that survived, and repeats only the lost ones.
    assert_eq!(log.lines().filter(|line| line.contains("retrying square")).count(), lost.len(), "{log}");
    let is_empty = || match jobs(&lab, survivor, &python, &["status"]) {
        status if status.lines().count() == 1 => Ok(()),
        status => Err(status),
    };
    until("an empty queue", LIMIT, is_empty).unwrap();
}

/// The interval of `examples/cron`, in seconds.
const TICK: u64 = 5;

/// Waits until the cron has recorded the tick `least` or a later one, and returns that.
fn recorded_tick(lab: &Lab, at: usize, least: u64) -> u64 {
    let probe = || {
        let read = lab.machine(at).api::<Envelope<LockValue>>("/v1/locks/values/cron%2Flast-tick");
        match read.map_err(|error| error.to_string())?.data.value.map(|tick| tick.parse::<u64>()) {
            Some(Ok(tick)) if tick >= least => Ok(tick),
            other => Err(format!("{other:?}")),
        }
    };
    until("a recorded tick", LIMIT, probe).unwrap().0
}

#[test]
#[ignore = "waits for a machine's failure"]
fn the_cron_misses_no_tick_when_its_leader_dies() {
    assert!(std::fs::read_to_string(example("cron/cron.py")).unwrap().lines().count() < 70);
    let Some(mut lab) = three() else { return };
    if install(&lab).is_none() {
        return;
    }
    wait_for_output("three voters", lab.machine(0), &["-o", "json", "locks", "status"], |output| {
        output.json::<rialto_protocol::api::Locks>().is_ok_and(|locks| locks.voters.len() == 3)
    });
    lab.machine(0).done(&["deploy", "-f", &example("cron/compose.yaml").to_string_lossy()]).unwrap();
    let first = recorded_tick(&lab, 0, 0);
    let before = recorded_tick(&lab, 0, first + 2 * TICK);

    let election: Envelope<LockQueue> = lab.machine(0).api("/v1/locks/queues/cron").unwrap();
    let leader = election.data.holder.unwrap().value;
    let victim = running(&lab, 1, |row| row.task == leader).remove(0).machine.unwrap();
    let victim = lab.index_of(&victim).unwrap();
    lab.die(victim).unwrap();

    // The leader's lease outlasts a tick, so some of these pass without a leader.
    let survivor = (victim + 1) % 3;
    let last = recorded_tick(&lab, survivor, before + 6 * TICK);
    for tick in (first + TICK..=last).step_by(TICK as usize) {
        let succeeded = || match lab.machine(survivor).api::<serde_json::Value>(&format!("/v1/tasks/tick-{tick}.run.1"))
        {
            Ok(task) if task["exit_code"] == 0 => Ok(()),
            other => Err(format!("{other:?}")),
        };
        until(&format!("the job of tick {tick}"), crate::TIMEOUT, succeeded).unwrap();
    }
}
