//! Measures scheduling delay: the time from a task's planned submission until the winning machine records its exit.
//!
//! The null executor ends each task as soon as it starts. Both timestamps come from the host's clock, in milliseconds.
//! A *closed-loop* stream keeps a fixed number of deploys in flight and finds the maximum rate. An *open-loop* stream
//! submits at half that rate regardless of earlier deploys, and so measures the delay that an independent user sees.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail};
use rialto_chaos::netns::Lab;
use rialto_client::{Client, new_change};
use tokio::sync::{Semaphore, mpsc, mpsc::UnboundedReceiver};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::placement::{client, spec};
use crate::results::{Results, Target};

const PEERS: usize = 3;
/// The number of tasks in a deploy that runs alone.
const AT_ONCE: u32 = 1_000;
/// The number of tasks in each deploy of a stream.
const BATCH: u32 = 50;
/// The number of deploys in flight in a closed-loop stream of batches and of single tasks.
const BATCHES_UNDER_WAY: usize = 8;
const SINGLES_UNDER_WAY: usize = 64;
/// The benchmark fails if no task exits for this long.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Runs `tasks` tasks in sequential deploys of 1,000. Then streams `tasks` tasks in batches and `singles` tasks one by
/// one, each first closed-loop and then open-loop at half the rate.
pub fn measure(results: &mut Results, tasks: usize, singles: usize) -> Result<()> {
    let mut lab = Lab::new(PEERS)?;
    lab.set_flags(&["--executor", "null", "--cpus", "1000", "--memory", "1024g"]);
    lab.found()?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    runtime.block_on(async {
        let mut cluster = Cluster::open(lab.machines().iter().map(client).collect()).await?;
        // The first deploy warms caches and is not counted.
        cluster.run("warm", &Load::closed(1, AT_ONCE, 1)).await?;
        let (mut rates, mut delays) = (Vec::new(), Vec::new());
        for sample in 0..tasks / AT_ONCE as usize {
            let once = cluster.run(&format!("once-{sample}"), &Load::closed(1, AT_ONCE, 1)).await?;
            rates.push(once.rate);
            delays.extend(once.delays);
        }
        results.add("placements: one deploy of 1,000 null tasks", "/s", rates, Target::None);
        results.add("scheduling delay of each task of such a deploy", "ms", delays, Target::None);
        for (name, batch, deploys, under_way, target, delay) in [
            ("50", BATCH, tasks / BATCH as usize, BATCHES_UNDER_WAY, Target::AtLeast(1500.0), 100.0),
            ("one", 1, singles, SINGLES_UNDER_WAY, Target::None, 100.0),
        ] {
            let closed = cluster.run(&format!("closed-{name}"), &Load::closed(deploys, batch, under_way)).await?;
            let what = format!("placements: a stream of {} in deploys of {name}", deploys * batch as usize);
            results.add(what, "/s", closed.rates, target);
            let half = Load { rate: Some(closed.rate / 2.0), ..Load::closed(deploys, batch, deploys) };
            let open = cluster.run(&format!("open-{name}"), &half).await?;
            let what = format!("scheduling delay at {:.0}/s, half of that, in deploys of {name}", open.rate);
            results.add(what, "ms", open.delays, Target::NearlyAllAtMost(delay));
        }
        anyhow::Ok(())
    })
}

/// The shape of a load.
struct Load {
    deploys: usize,
    /// Tasks per deploy.
    batch: u32,
    /// The maximum number of deploys in flight.
    under_way: usize,
    /// Tasks per second for an open-loop load. `None` makes the load closed-loop.
    rate: Option<f64>,
}

impl Load {
    fn closed(deploys: usize, batch: u32, under_way: usize) -> Self {
        Self { deploys, batch, under_way, rate: None }
    }
}

/// The results of one load.
struct Outcome {
    /// The delay of each task, in ms.
    delays: Vec<f64>,
    /// Tasks per second: overall, and for each tenth of the stream.
    rate: f64,
    rates: Vec<f64>,
}

/// Clients of the three peers, and their task exit events as (app, wall-clock ms).
struct Cluster {
    clients: Vec<Client>,
    ends: UnboundedReceiver<Result<(String, u64)>>,
}

impl Cluster {
    async fn open(clients: Vec<Client>) -> Result<Self> {
        let (sender, ends) = mpsc::unbounded_channel();
        for client in &clients {
            let mut events = client.follow_events(None).await?;
            let sender = sender.clone();
            tokio::spawn(async move {
                let follow = async {
                    while let Some(event) = events.next().await? {
                        if event.what == "exited" {
                            let at = event.at.parse::<jiff::Timestamp>()?.as_millisecond() as u64;
                            let app = event.subject.split('.').next().unwrap_or_default().to_owned();
                            if sender.send(Ok((app, at))).is_err() {
                                break;
                            }
                        }
                    }
                    anyhow::Ok(())
                };
                if let Err(error) = follow.await {
                    sender.send(Err(error)).ok();
                }
            });
        }
        Ok(Self { clients, ends })
    }

    /// Submits a load and waits until all its tasks have exited.
    async fn run(&mut self, name: &str, load: &Load) -> Result<Outcome> {
        let total = load.deploys * load.batch as usize;
        let permits = Semaphore::new(load.under_way);
        let app = |number: usize| format!("{name}-{number}");
        let (began, began_ms) = (Instant::now(), wall_ms());
        let (submitted, mut submissions) = mpsc::unbounded_channel();
        let mut deploys = JoinSet::new();
        let submit = async {
            for number in 0..load.deploys {
                let due = match load.rate {
                    Some(rate) => Duration::from_secs_f64(number as f64 * f64::from(load.batch) / rate),
                    None => {
                        permits.acquire().await?.forget();
                        began.elapsed()
                    }
                };
                tokio::time::sleep_until(began + due).await;
                submitted.send((app(number), began_ms + due.as_millis() as u64))?;
                let (client, app, spec) = (self.clients[number % PEERS].clone(), app(number), spec(load.batch, false));
                deploys.spawn(async move { client.deploy(&app, spec, false, new_change()).await.map(drop) });
            }
            anyhow::Ok(())
        };
        let follow = async {
            let mut under_way: BTreeMap<String, (u64, u32)> = BTreeMap::new();
            let (mut delays, mut times) = (Vec::with_capacity(total), Vec::with_capacity(total));
            while delays.len() < total {
                let end = timeout(TIMEOUT, self.ends.recv()).await;
                let end = end.with_context(|| format!("{name}: only {} of {total} tasks exited", delays.len()))?;
                let (app, at_ms) = end.context("all event streams ended")??;
                while let Ok((app, since_ms)) = submissions.try_recv() {
                    under_way.insert(app, (since_ms, load.batch));
                }
                // Events of an earlier load are ignored.
                let Some((since_ms, left)) = under_way.get_mut(&app) else { continue };
                delays.push(at_ms.saturating_sub(*since_ms) as f64);
                times.push(at_ms);
                *left -= 1;
                if *left == 0 {
                    under_way.remove(&app);
                    permits.add_permits(1);
                }
            }
            anyhow::Ok((delays, times))
        };
        let ((), (delays, mut times)) = tokio::try_join!(submit, follow)?;
        while let Some(deployed) = deploys.join_next().await {
            deployed?.context("deploying")?;
        }
        for number in 0..load.deploys {
            self.clients[number % PEERS].remove(&app(number), new_change()).await?;
        }
        times.sort_unstable();
        let Some(last) = times.last() else { bail!("{name}: no tasks") };
        let rate = |count: usize, from: u64, to: u64| count as f64 * 1000.0 / to.saturating_sub(from).max(1) as f64;
        let mut since = began_ms;
        let rates = times.chunks(total.div_ceil(10)).map(|tenth| {
            let end = *tenth.last().unwrap_or(&since);
            rate(tenth.len(), std::mem::replace(&mut since, end), end)
        });
        Ok(Outcome { delays, rates: rates.collect(), rate: rate(total, began_ms, *last) })
    }
}

fn wall_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
