//! Measures 20 and 50 real peers on loopback: the time until a change reaches all of them, and their idle cost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rialto_chaos::netns::{Lab, Machine};
use rialto_client::{Client, new_change};
use tokio::sync::mpsc;

use crate::placement::{client, spec};
use crate::results::{Results, Target};

/// The benchmark fails if a change takes longer than this to reach every peer.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of samples taken from each idle peer.
const SAMPLES: u32 = 10;
/// The time a new cluster needs to create and prune its links. Measurement starts afterwards.
const SETTLING: Duration = Duration::from_secs(20);

/// Measures the propagation of `samples` changes among `peers` peers. With `rest`, it then measures their idle cost.
pub fn measure(results: &mut Results, peers: usize, samples: usize, rest: Option<Duration>) -> Result<()> {
    let mut lab = Lab::on_loopback(peers)?;
    let took = lab.found()?;
    println!("{peers} peers on loopback see each other after {:.1} s", took.as_secs_f64());
    std::thread::sleep(SETTLING);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let clients: Vec<Client> = lab.machines().iter().map(client).collect();
    let (mut each, mut last) = (Vec::new(), Vec::new());
    runtime.block_on(spread(&clients, samples, &mut each, &mut last))?;
    results.add(format!("change → visible at one of {peers} peers"), "ms", each, Target::None);
    results.add(format!("change → visible at all {peers} peers"), "ms", last, Target::None);
    drop(runtime);
    if let Some(rest) = rest {
        cost(results, &lab, rest)?;
    }
    Ok(())
}

/// Deploys empty apps, round-robin over the peers, and waits until every other peer's event stream reports each one.
async fn spread(clients: &[Client], samples: usize, each: &mut Vec<f64>, last: &mut Vec<f64>) -> Result<()> {
    let (sender, mut receiver) = mpsc::channel(clients.len());
    for (peer, client) in clients.iter().enumerate() {
        // A stream reports only events that occur after it is opened.
        let mut events = client.follow_events(None).await?;
        let sender = sender.clone();
        tokio::spawn(async move {
            let forward = async {
                while let Some(event) = events.next().await? {
                    if event.what == "changed" && sender.send(Ok((peer, event.subject, Instant::now()))).await.is_err()
                    {
                        break;
                    }
                }
                anyhow::Ok(())
            };
            if let Err(error) = forward.await {
                sender.send(Err(error)).await.ok();
            }
        });
    }
    // The first sample warms caches and is not counted.
    for sample in 0..=samples {
        let app = format!("probe-{sample}");
        let began = Instant::now();
        let deploy = clients[sample % clients.len()].deploy(&app, spec(0, false), false, new_change());
        let deploy = async { deploy.await.map(drop).context("deploying") };
        let collect = async {
            let mut arrivals = BTreeMap::new();
            let others = (0..clients.len()).filter(|peer| *peer != sample % clients.len());
            let mut waited: BTreeSet<usize> = others.collect();
            while !waited.is_empty() {
                let received = tokio::time::timeout(TIMEOUT, receiver.recv()).await;
                match received.with_context(|| format!("{app} did not reach the peers {waited:?} (zero-based)"))? {
                    Some(Ok((peer, subject, at))) if subject == app && waited.remove(&peer) => {
                        arrivals.insert(peer, milliseconds(at.duration_since(began)));
                    }
                    Some(Ok(_)) => {}
                    Some(Err(error)) => return Err(error),
                    None => bail!("all event streams ended"),
                }
            }
            Ok(arrivals.into_values().collect::<Vec<f64>>())
        };
        let ((), arrivals) = tokio::try_join!(deploy, collect)?;
        if sample > 0 {
            last.push(arrivals.iter().copied().fold(0.0, f64::max));
            each.extend(arrivals);
        }
    }
    Ok(())
}

/// A peer's resource usage and metrics at one moment.
struct Usage {
    at: Instant,
    used: Duration,
    resident: f64,
    counted: BTreeMap<String, f64>,
}

fn read_usage(machine: &Machine) -> Result<Usage> {
    let gone = || format!("the peer of {} exited", machine.name());
    let (used, (resident, _)) = (machine.processor_time().with_context(gone)?, machine.memory().with_context(gone)?);
    Ok(Usage { at: Instant::now(), used, resident: resident as f64, counted: machine.metrics()? })
}

impl Usage {
    /// The sum of all metrics whose name and labels start with `prefix`.
    fn sum(&self, prefix: &str) -> f64 {
        self.counted.range(prefix.to_owned()..).take_while(|(name, _)| name.starts_with(prefix)).map(|(_, n)| n).sum()
    }

    /// The growth of that sum per second since an earlier sample.
    fn rate(&self, since: &Usage, prefix: &str) -> f64 {
        (self.sum(prefix) - since.sum(prefix)) / self.at.duration_since(since.at).as_secs_f64()
    }
}

const SENT: &str = "rialto_link_bytes_total{way=\"sent\",kind=\"";
const SENT_MESSAGES: &str = "rialto_link_messages_total{way=\"sent\"";

fn cost(results: &mut Results, lab: &Lab, rest: Duration) -> Result<()> {
    let peers = lab.len();
    println!("{peers} peers idle for {rest:?} and are then sampled for the same time …");
    std::thread::sleep(rest);
    let first: Vec<Usage> = lab.machines().iter().map(read_usage).collect::<Result<_>>()?;
    let (mut before, mut samples) = (None, [const { Vec::new() }; 4]);
    for _ in 0..SAMPLES {
        std::thread::sleep(rest / SAMPLES);
        let now: Vec<Usage> = lab.machines().iter().map(read_usage).collect::<Result<_>>()?;
        for (now, before) in now.iter().zip(before.as_ref().unwrap_or(&first)) {
            let (seconds, used) = (now.at.duration_since(before.at), now.used.saturating_sub(before.used));
            samples[0].push(now.rate(before, SENT) * 8.0 / 1000.0);
            samples[1].push(now.rate(before, SENT_MESSAGES));
            samples[2].push(used.as_secs_f64() / seconds.as_secs_f64() * 100.0);
            samples[3].push(now.resident / 1e6);
        }
        before = Some(now);
    }
    let last = before.context("no sample was taken")?;
    let [bytes, messages, busy, resident] = samples;
    results.add(format!("idle peer of {peers}: sends, before encryption"), "kb/s", bytes, Target::AtMost(1000.0));
    results.add(format!("idle peer of {peers}: sends"), "messages/s", messages, Target::None);
    results.add(format!("idle peer of {peers}: CPU"), "% of a core", busy, Target::AtMost(2.0));
    results.add(format!("idle peer of {peers}: memory (RSS)"), "MB", resident, Target::AtMost(100.0));
    let of_each = |name: &str| last.iter().map(|read_usage| read_usage.sum(name)).collect();
    results.add(format!("peer of {peers}: connections"), "", of_each("rialto_mesh_connections"), Target::AtMost(20.0));
    results.add(format!("peer of {peers}: persistent connections"), "", of_each("rialto_links"), Target::None);
    let mut kinds: BTreeMap<&str, f64> = BTreeMap::new();
    for (last, first) in last.iter().zip(&first) {
        for name in last.counted.keys().filter_map(|name| name.strip_prefix(SENT)) {
            let rate = last.rate(first, &format!("{SENT}{name}"));
            *kinds.entry(name.trim_end_matches("\"}")).or_default() += rate * 8.0 / 1000.0 / peers as f64;
        }
    }
    let mut kinds: Vec<_> = kinds.into_iter().filter(|(_, rate)| *rate > 0.0).collect();
    kinds.sort_by(|(_, one), (_, other)| other.total_cmp(one));
    let kinds: Vec<String> = kinds.into_iter().map(|(kind, rate)| format!("{kind} {rate:.2}")).collect();
    println!("  kb/s sent by an idle peer, by message kind: {}", kinds.join(", "));
    Ok(())
}

fn milliseconds(took: Duration) -> f64 {
    took.as_secs_f64() * 1000.0
}
