//! Compares the placement rate of a cluster with 100 namespaces to that of a cluster with only the default one.
//!
//! Both clusters run at the same time and get the same apps, in alternating order, so a change in the host's load
//! affects both.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::Lab;
use rialto_client::{Client, Wait, new_change};
use tokio::task::JoinSet;

use crate::placement::{client, spec};
use crate::results::{Results, Target};
use crate::tenants::{await_namespace, create_namespace};

const PEERS: usize = 3;
/// The number of namespaces, and of apps in one round.
const APPS: usize = 100;
const IN_FLIGHT: usize = 10;
const LIMIT: Duration = Duration::from_secs(120);

/// Runs `rounds` pairs of rounds, each with 100 apps of `tasks` null tasks.
pub fn measure(results: &mut Results, rounds: usize, tasks: u32) -> Result<()> {
    let (plain, shared) = (cluster()?, cluster()?);
    let mut clients: [Vec<Client>; 2] = Default::default();
    for number in 0..APPS {
        let namespace = format!("team-{number}");
        // The guarantee covers about half of the namespace's tasks, which are a fifth of the usual size.
        create_namespace(shared.machine(0), &namespace, tasks.div_ceil(10))?;
        clients[0].push(client(plain.machine(number % PEERS)));
        clients[1].push(client(shared.machine(number % PEERS)).with_namespace(namespace));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let [one, many] = runtime.block_on(async {
        for tenant in &clients[1] {
            await_namespace(tenant).await?;
        }
        let mut rates: [Vec<f64>; 2] = Default::default();
        // The first pair warms caches and is not counted.
        for round in 0..=rounds {
            for side in [round % 2, 1 - round % 2] {
                let rate = place(&clients[side], round, tasks).await?;
                rates[side].extend((round > 0).then_some(rate));
                clear(&clients[side], round, [&plain, &shared][side]).await?;
            }
        }
        anyhow::Ok(rates)
    })?;
    let ratios = many.iter().zip(&one).map(|(many, one)| many / one).collect();
    results.add(format!("placements: {APPS} apps of {tasks} tasks in one namespace"), "/s", one, Target::None);
    results.add(format!("placements: the same in {APPS} namespaces"), "/s", many, Target::None);
    results.add(format!("placements: {APPS} namespaces relative to one"), "×", ratios, Target::AtLeast(0.9));
    Ok(())
}

fn cluster() -> Result<Lab> {
    let mut lab = Lab::new(PEERS)?;
    lab.set_flags(&["--executor", "null", "--cpus", "1000", "--memory", "1024g"]);
    lab.found()?;
    Ok(lab)
}

fn name(round: usize, number: usize) -> String {
    format!("app-{round}-{number}")
}

/// Deploys one app with each client, and returns the tasks per second until all run. The tasks keep running, so that
/// every namespace has a share.
async fn place(clients: &[Client], round: usize, tasks: u32) -> Result<f64> {
    let mut spec = spec(tasks, false);
    spec.services.values_mut().for_each(|service| service.command = vec!["forever".into()]);
    let (began, mut deploys) = (Instant::now(), JoinSet::new());
    for (number, client) in clients.iter().enumerate() {
        if deploys.len() == IN_FLIGHT {
            deploys.join_next().await.context("a deploy is in flight")???;
        }
        let (client, spec, app) = (client.clone(), spec.clone(), name(round, number));
        deploys.spawn(async move {
            client.deploy(&app, spec, false, new_change()).await?;
            client.wait(&app, Wait::Running, LIMIT).await.with_context(|| format!("waiting for {app}"))?;
            anyhow::Ok(())
        });
    }
    deploys.join_all().await.into_iter().collect::<Result<()>>()?;
    Ok(f64::from(tasks) * clients.len() as f64 / began.elapsed().as_secs_f64())
}

/// Removes the apps of a round, and waits until the cluster is idle again.
async fn clear(clients: &[Client], round: usize, lab: &Lab) -> Result<()> {
    for (number, client) in clients.iter().enumerate() {
        client.remove(&name(round, number), new_change()).await?;
    }
    let began = Instant::now();
    for machine in lab.machines() {
        while client(machine).status().await?.data.tasks_running > 0 {
            ensure!(began.elapsed() < LIMIT, "the tasks of round {round} still run after {LIMIT:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    tokio::time::sleep(Duration::from_secs(1)).await;
    Ok(())
}
