//! Measures placements per second with the null executor and the real network, disk, ledger and market.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rialto_chaos::netns::{Lab, Machine};
use rialto_client::{Client, Endpoint, RunBody, Wait, new_change};
use rialto_protocol::api::LogLine;
use rialto_protocol::model::{AppSpec, OnLost, Resources, Restart, ServiceSpec};

use crate::results::{Results, Target};

const PEERS: usize = 3;
/// The number of tasks in one deploy, and the maximum number of single runs.
const TASKS: u32 = 2000;
const IN_FLIGHT: usize = 32;
/// The number of single runs in one sample.
const WINDOW: usize = 100;
const LIMIT: Duration = Duration::from_secs(120);
/// The timeout for one single run.
const RUN_LIMIT: Duration = Duration::from_secs(30);

/// Deploys `samples` apps of 2,000 tasks in sequence, then submits single runs with 32 in flight.
pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let mut lab = Lab::new(PEERS)?;
    // Capacity must not be the bottleneck.
    lab.set_flags(&["--executor", "null", "--cpus", "1000", "--memory", "1024g"]);
    lab.found()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let clients: Vec<Arc<Client>> = lab.machines().iter().map(|machine| Arc::new(client(machine))).collect();

    let deploys = runtime.block_on(async {
        let mut rates = Vec::new();
        for sample in 0..samples {
            rates.push(deploy(&clients[sample % PEERS], &format!("batch-{sample}")).await?);
        }
        anyhow::Ok(rates)
    })?;
    results.add("placements: one deploy of 2,000 tasks", "/s", deploys, Target::AtLeast(500.0));

    let rates = runtime.block_on(runs(&clients, samples.min(TASKS as usize / WINDOW)))?;
    results.add("placements: single runs, 32 in flight", "/s", rates, Target::AtLeast(100.0));
    Ok(())
}

/// A client that connects only to this machine's peer.
pub fn client(machine: &Machine) -> Client {
    Client::new(vec![Endpoint::Socket(machine.socket())], None)
}

/// An app with one service whose tasks exit at once and are not restarted.
pub fn spec(replicas: u32, single_run: bool) -> AppSpec {
    let service = ServiceSpec {
        image: "host".into(),
        command: vec!["true".into()],
        replicas,
        restart: Restart::No,
        on_lost: if single_run { OnLost::Retry(0) } else { OnLost::Replace },
        reservations: Resources::of(10, 1 << 20),
        ..Default::default()
    };
    AppSpec { services: [("run".to_owned(), service)].into(), single_run }
}

/// Deploys one app and waits for its last task. Returns tasks per second.
async fn deploy(client: &Client, app: &str) -> Result<f64> {
    let began = Instant::now();
    client.deploy(app, spec(TASKS, false), false, new_change()).await?;
    client.wait(app, Wait::Finished, LIMIT).await.with_context(|| format!("waiting for {app}"))?;
    let rate = f64::from(TASKS) / began.elapsed().as_secs_f64();
    client.remove(app, new_change()).await?;
    Ok(rate)
}

/// Returns one rate for every 100 finished single runs.
async fn runs(clients: &[Arc<Client>], windows: usize) -> Result<Vec<f64>> {
    let (mut rates, mut mark) = (Vec::new(), Instant::now());
    let sample = |done: usize, at: Instant| {
        if done.is_multiple_of(WINDOW) {
            rates.push(WINDOW as f64 / at.duration_since(mark).as_secs_f64());
            mark = at;
        }
    };
    submit_runs(clients, 0..windows * WINDOW, sample).await?;
    Ok(rates)
}

/// Submits single runs round-robin over the peers, with 32 in flight. After each run, calls `finished` with the number
/// of finished runs and the time.
pub async fn submit_runs(
    clients: &[Arc<Client>],
    numbers: Range<usize>,
    mut finished: impl FnMut(usize, Instant),
) -> Result<()> {
    let total = numbers.len();
    let next = Arc::new(AtomicUsize::new(numbers.start));
    let (ended, mut ends) = tokio::sync::mpsc::channel(IN_FLIGHT);
    let mut workers = tokio::task::JoinSet::new();
    for worker in 0..IN_FLIGHT {
        let (client, next, ended) = (clients[worker % clients.len()].clone(), next.clone(), ended.clone());
        workers.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= numbers.end {
                    return anyhow::Ok(());
                }
                let run = tokio::time::timeout(RUN_LIMIT, run(&client, number));
                let outcome = run.await.unwrap_or_else(|_| bail!("no exit was reported within {RUN_LIMIT:?}"));
                outcome.with_context(|| format!("single run {number}"))?;
                ended.send(Instant::now()).await?;
            }
        });
    }
    drop(ended);
    let mut done = 0;
    loop {
        tokio::select! {
            Some(at) = ends.recv() => {
                done += 1;
                finished(done, at);
            }
            // A failed run ends the benchmark, because the rate of the remaining runs would be misleading.
            Some(worker) = workers.join_next() => worker??,
            else => break,
        }
    }
    ensure!(done == total, "only {done} of {total} single runs finished");
    Ok(())
}

/// Submits one single run and follows it until it exits.
async fn run(client: &Client, number: usize) -> Result<()> {
    let body = RunBody { change: new_change().hex(), app: format!("run-{number}"), spec: spec(1, true) };
    let mut lines = client.run(&body).await?;
    let mut last = None;
    while let Some(line) = lines.next().await? {
        match line {
            LogLine::State(row) => last = Some(row),
            LogLine::Failed(error) => bail!("{}", error.message),
            LogLine::Output { .. } => {}
        }
    }
    let row = last.context("the stream ended without a task state")?;
    ensure!(row.exit_code == Some(0), "{} ended as {}: {:?}", row.task, row.state, row.reason);
    Ok(())
}
