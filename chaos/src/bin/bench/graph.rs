//! Measures the CPU cost of dependencies: a graph of 1,000 tasks compared with 1,000 independent tasks. The null
//! executor keeps the cost of the tasks themselves at zero.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::Lab;
use rialto_client::{Client, Wait, new_change};
use rialto_protocol::model::{AppSpec, Condition};

use crate::placement::{client, spec};
use crate::results::{Results, Target};

const PEERS: usize = 3;
/// The shape of the graph: layers, services per layer and tasks per service. An app may not have 1,000 services.
const LAYERS: usize = 25;
const WIDTH: usize = 20;
const EACH: usize = 2;
const TASKS: usize = LAYERS * WIDTH * EACH;
/// The number of services in the previous layer that each service depends on.
const BEFORE: usize = 2;
/// The timeout for one graph.
const LIMIT: Duration = Duration::from_secs(120);

/// Runs `samples` graphs, each after a plain service of the same size, and sums the CPU time of the three peers.
pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let mut lab = Lab::new(PEERS)?;
    // Capacity must not be the bottleneck.
    lab.set_flags(&["--executor", "null", "--cpus", "1000", "--memory", "1024g"]);
    lab.found()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let client = client(lab.machine(0));
    let (mut plain, mut graphs, mut over, mut times) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    // The first run warms caches and is not counted.
    runtime.block_on(run(&client, "warm", spec(TASKS as u32, false)))?;
    for sample in 0..samples {
        let cost = |name: &str, spec| -> Result<(f64, f64)> {
            let before = used(&lab)?;
            let took = runtime.block_on(run(&client, &format!("{name}-{sample}"), spec))?;
            Ok(((used(&lab)? - before).as_secs_f64() * 1e3 / TASKS as f64, took))
        };
        let (without, _) = cost("plain", spec(TASKS as u32, false))?;
        let (with, took) = cost("graph", graph())?;
        plain.push(without);
        graphs.push(with);
        over.push(with - without);
        times.push(took);
    }
    results.add("1,000 null tasks of one service: CPU time of three peers", "ms/task", plain, Target::None);
    results.add("the same as a graph of 25 layers", "ms/task", graphs, Target::None);
    results.add("extra CPU time of the graph", "ms/task", over, Target::AtMost(1.0));
    results.add("the graph: deploy → last task exits", "s", times, Target::None);
    Ok(())
}

/// Builds 500 services of two tasks. Each service after the first layer depends on two services of the previous layer.
fn graph() -> AppSpec {
    let name = |layer: usize, number: usize| format!("l{layer}-{}", number % WIDTH);
    let one = spec(EACH as u32, false).services.into_values().next().unwrap_or_default();
    let services = (0..LAYERS).flat_map(|layer| (0..WIDTH).map(move |number| (layer, number)));
    let services = services.map(|(layer, number)| {
        let mut service = one.clone();
        if let Some(before) = layer.checked_sub(1) {
            let others = (0..BEFORE).map(|next| name(before, number + next));
            service.depends_on = others.map(|other| (other, Condition::ServiceCompletedSuccessfully)).collect();
        }
        (name(layer, number), service)
    });
    AppSpec { services: services.collect(), single_run: false }
}

/// Deploys an app, waits for its last task and removes it. Returns the seconds from the deploy to the last exit.
async fn run(client: &Client, app: &str, spec: AppSpec) -> Result<f64> {
    let began = std::time::Instant::now();
    client.deploy(app, spec, false, new_change()).await?;
    let ended = client.wait(app, Wait::Finished, LIMIT).await.with_context(|| format!("waiting for {app}"))?;
    let took = began.elapsed().as_secs_f64();
    let well = ended.data.tasks.iter().filter(|row| row.exit_code == Some(0)).count();
    ensure!(well == TASKS, "{app}: only {well} of {TASKS} tasks succeeded");
    client.remove(app, new_change()).await?;
    Ok(took)
}

/// The total CPU time of all peers.
fn used(lab: &Lab) -> Result<Duration> {
    let of = |machine: &rialto_chaos::netns::Machine| machine.processor_time().context("a peer exited");
    lab.machines().iter().map(of).sum()
}
