//! `size`: runs many production brains in one process, starting from a generated ledger.
//!
//! It prints the traffic per peer when idle and under load, the cost of events, the size of the ledger, and the time
//! that one record takes to reach all peers. With `--short`, it measures single peers under a load of short tasks.
//! With `--waiting`, it measures a full cluster in which jobs wait.

mod framework;
mod heap;
mod meter;
mod short_tasks;
mod waiting;

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use clap::builder::RangedU64ValueParser;
use rialto_protocol::base::ids::ChangeId;
use rialto_protocol::event::Request;
use rialto_protocol::model::AppSpec;
use rialto_sim::SimRng;
use rialto_sim::size::initial_state::service;
use rialto_sim::size::large_cluster::WALL_MS;
use rialto_sim::size::tally::Cost;
use rialto_sim::size::{InitialState, LargeCluster, Tally};

#[derive(Parser)]
#[command(about = "Measure the traffic and CPU cost of a large simulated Rialto cluster in one process", version)]
struct Args {
    /// Number of peers.
    #[arg(long, default_value_t = 100, value_parser = RangedU64ValueParser::<usize>::new().range(1..))]
    peers: usize,
    /// Number of tasks in the initial ledger.
    #[arg(long, default_value_t = 1_000)]
    tasks: usize,
    /// Length of the settling phase, in simulated seconds.
    #[arg(long, default_value_t = 30)]
    settle: u64,
    /// Length of the idle phase, in simulated seconds.
    #[arg(long, default_value_t = 30)]
    idle: u64,
    /// Length of the load phase, in simulated seconds.
    #[arg(long, default_value_t = 10)]
    load: u64,
    /// Placements per second in the load phase.
    #[arg(long, default_value_t = 100)]
    rate: u64,
    /// Number of records whose dissemination is timed.
    #[arg(long, default_value_t = 20)]
    records: usize,
    /// Instead of the other phases, partition the cluster in half for this many seconds and time the recovery.
    #[arg(long)]
    split: Option<u64>,
    /// Instead of the idle and load phases, run short tasks in these stages, such as `0:30,2:60`. A rate is in
    /// placements per second and peer.
    #[arg(long, value_name = "RATE:SECONDS", value_delimiter = ',', value_parser = short_tasks::parse_stage)]
    #[arg(conflicts_with = "split")]
    short: Vec<short_tasks::Stage>,
    /// Deploy the short tasks as jobs of this many tasks, instead of single runs.
    #[arg(long, value_name = "TASKS", requires = "short", value_parser = clap::value_parser!(u32).range(1..))]
    jobs: Option<u32>,
    /// Deploy the short tasks as jobs that last a whole period. Each starts 20 tasks a second.
    #[arg(long, requires = "short", conflicts_with = "jobs")]
    arrays: bool,
    /// Submit the short tasks through one framework.
    #[arg(long, requires = "short", conflicts_with_all = ["jobs", "arrays"])]
    framework: bool,
    /// Confine every short task, whatever the rate and the cluster's size.
    #[arg(long, requires = "short")]
    confine: bool,
    /// Interval between the reports on short tasks, in simulated seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    every: u64,
    /// Instead of the load phase, fill the cluster and let this many jobs wait. Use it with `--tasks 0`.
    #[arg(long, value_name = "JOBS", conflicts_with_all = ["split", "short"])]
    waiting: Option<usize>,
    /// How long the waiting jobs are measured, in simulated seconds. The default includes their ageing and a retry of each.
    #[arg(long, default_value_t = 1_200, requires = "waiting", value_parser = clap::value_parser!(u64).range(1..))]
    wait: u64,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print a breakdown by kind of message and event.
    #[arg(long)]
    kinds: bool,
}

fn main() -> ExitCode {
    let args = Args::parse();
    println!("{} peers, {} tasks, seed {}", args.peers, args.tasks, args.seed);
    let began = Instant::now();
    let mut initial = InitialState::new(args.seed, args.peers, args.tasks, WALL_MS);
    initial.vitals_every_ms = 40 * args.peers as u64;
    let bytes: usize = initial.records.iter().map(|one| one.record.size()).sum();
    println!("ledger: {} records, {} bytes", initial.records.len(), bytes);
    if !args.short.is_empty() {
        return short_tasks::run(&args, initial);
    }
    let mut cluster = LargeCluster::new(args.seed, &initial, |at| {
        if (at + 1).is_multiple_of(1_000) {
            eprintln!("{} peers have started, {:.0} s", at + 1, began.elapsed().as_secs_f64());
        }
    });
    drop(initial);
    println!("started in {:.1} s, {} MiB resident", began.elapsed().as_secs_f64(), resident_mib());
    if let Some(seconds) = args.split {
        split(&mut cluster, &args, seconds);
        return ExitCode::SUCCESS;
    }
    if let Some(jobs) = args.waiting {
        return waiting::run(&mut cluster, &args, jobs);
    }
    phase(&mut cluster, &args, "settling", args.settle, |_, _| {});
    phase(&mut cluster, &args, "idle", args.idle, |_, _| {});
    let mut rng = SimRng::new(args.seed, "load");
    let mut apps = 0;
    let rate = args.rate;
    let mut latencies = Latencies::default();
    phase(&mut cluster, &args, "load", args.load, |cluster, step| {
        // Ten apps per second, each submitted to a random peer.
        apps += 1;
        let mut web = service((rate / 10).max(1) as u32);
        web.environment.insert("RUN".into(), apps.to_string());
        let spec = AppSpec { services: [("web".to_string(), web)].into(), single_run: false };
        let peer = rng.below(cluster.len() as u64) as usize;
        // One deploy per second is timed.
        if step.is_multiple_of(10) {
            if step > 0 {
                latencies.add(cluster.end_watch());
            }
            cluster.watch_next_record(peer);
        }
        let (change, app) = (ChangeId(rng.bytes()), format!("load{apps}"));
        cluster.ask(peer, Request::Deploy { change, author: "ops".into(), app, spec });
    });
    if args.load > 0 {
        latencies.add(cluster.end_watch());
        latencies.print("record latency under load", 1);
        cluster.run_for(5_000);
        println!("placed: {} of {}", running(&cluster, &args), args.tasks as u64 + apps * (rate / 10).max(1));
    }
    spread(&mut cluster, &args, &mut rng);
    println!("{} MiB resident, {:.0} s in total", resident_mib(), began.elapsed().as_secs_f64());
    ExitCode::SUCCESS
}

/// Counts the running claims in one peer's view.
fn running(cluster: &LargeCluster, args: &Args) -> usize {
    let view = cluster.brain(args.peers / 2).view(cluster.now());
    view.tasks(&Default::default()).iter().filter(|row| row.state == "running").count()
}

/// Runs a phase of `seconds`, calls `each` ten times per second, and prints the counters. Returns the size of all IP
/// packets that were sent.
fn phase(
    cluster: &mut LargeCluster,
    args: &Args,
    name: &str,
    seconds: u64,
    mut each: impl FnMut(&mut LargeCluster, u64),
) -> u64 {
    if seconds == 0 {
        return 0;
    }
    cluster.tally = Tally::default();
    cluster.take_sent_bytes();
    let (began, worked) = (Instant::now(), cpu_seconds());
    for step in 0..seconds * 10 {
        each(cluster, step);
        cluster.run_for(100);
    }
    let tally = std::mem::take(&mut cluster.tally);
    print_result(cluster, &tally, name, seconds, (began.elapsed(), cpu_seconds() - worked), args);
    let mut sent = cluster.take_sent_bytes();
    sent.sort_unstable();
    let kbps = |bytes: u64| bytes as f64 * 8.0 / 1000.0 / seconds as f64;
    println!(
        "{name}, with transport headers: mean {:.0} kb/s, p90 {:.0} kb/s, busiest peer {:.0} kb/s",
        kbps(sent.iter().sum()) / sent.len() as f64,
        kbps(percentile(&sent, 0.9)),
        kbps(percentile(&sent, 1.0)),
    );
    sent.iter().sum()
}

fn print_result(cluster: &LargeCluster, tally: &Tally, name: &str, seconds: u64, took: (Duration, f64), args: &Args) {
    let each = (args.peers as u64 * seconds) as f64;
    let (total, cost) = (tally.total(), tally.cost());
    let (links, links_most) = cluster.links();
    let (connections, connections_most) = cluster.connections();
    println!(
        "{name}: {seconds} s in {:.1} s real, {:.1} s CPU; per peer: {:.1} messages/s, {:.0} bytes/s ({:.0} \
             kb/s), {links:.1} links (max {links_most}, eager {:.2}), median {connections} connections (max \
             {connections_most}), {:.1} events/s, {:.1} us per event (max {:.1} ms), {:.2} % of a core; frames new \
             {} duplicate {}, clock reports new {} duplicate {}; rejected {:?}",
        took.0.as_secs_f64(),
        took.1,
        total.messages as f64 / each,
        total.bytes as f64 / each,
        total.bytes as f64 / each * 8.0 / 1000.0,
        cluster.eager(),
        cost.events as f64 / each,
        micros(&cost),
        cost.most.as_secs_f64() * 1e3,
        cost.took.as_secs_f64() / each * 100.0,
        tally.news,
        tally.duplicates,
        tally.vitals_news,
        tally.vitals_duplicates,
        tally.reports,
    );
    if args.kinds {
        print_traffic(tally, each, "/s");
        for (word, cost) in &tally.costs {
            let most = cost.most.as_secs_f64() * 1e3;
            println!(
                "    {word:<14} {:>9.2} events/s {:>9.1} us, max {most:.1} ms",
                cost.events as f64 / each,
                micros(cost)
            );
        }
    }
}

fn print_traffic(tally: &Tally, each: f64, per: &str) {
    for (word, traffic) in &tally.traffic {
        let (messages, bytes) = (traffic.messages as f64 / each, traffic.bytes as f64 / each);
        println!("    {word:<14} {messages:>9.2} messages{per} {bytes:>10.0} bytes{per}");
    }
}

fn micros(cost: &Cost) -> f64 {
    cost.took.as_secs_f64() * 1e6 / cost.events.max(1) as f64
}

/// Measures how long single records take to reach all peers.
fn spread(cluster: &mut LargeCluster, args: &Args, rng: &mut SimRng) {
    let mut latencies = Latencies::default();
    for _ in 0..args.records {
        let pause = 100 + rng.below(400);
        cluster.run_for(pause);
        latencies.add(cluster.spread_one(rng.below(args.peers as u64) as usize, 30_000));
    }
    latencies.print("record latency", 30);
}

/// The times that records took to reach other peers, in µs.
#[derive(Default)]
struct Latencies {
    to_one: Vec<u64>,
    to_all: Vec<u64>,
    /// The number of deliveries that did not happen in time.
    late: usize,
}

impl Latencies {
    fn add(&mut self, (each, lacking): (Vec<u64>, usize)) {
        self.to_all.extend(each.iter().max());
        self.to_one.extend(each);
        self.late += lacking;
    }

    fn print(mut self, name: &str, within_seconds: u64) {
        self.to_one.sort_unstable();
        self.to_all.sort_unstable();
        let ms = |sorted: &[u64], share: f64| percentile(sorted, share) as f64 / 1e3;
        println!(
            "{name} to one peer: p50 {:.1} ms, p99 {:.1} ms, max {:.1} ms; to all: p50 {:.1} ms; not delivered in \
             {within_seconds} s: {}",
            ms(&self.to_one, 0.5),
            ms(&self.to_one, 0.99),
            ms(&self.to_one, 1.0),
            ms(&self.to_all, 0.5),
            self.late,
        );
    }
}

/// The value below which this share of the sorted values lies, or 0 if there are none.
fn percentile(sorted: &[u64], share: f64) -> u64 {
    sorted.get(((sorted.len() as f64 - 1.0) * share) as usize).copied().unwrap_or(0)
}

/// Partitions the cluster in half, edits apps on both sides and heals it. Prints when the ledgers have converged and
/// when exactly the desired tasks run.
fn split(cluster: &mut LargeCluster, args: &Args, seconds: u64) {
    const POLL_MS: u64 = 100;
    const HEALED_MS_MAX: u64 = 120_000;
    cluster.run_for(args.settle * 1000);
    cluster.split(args.peers / 2);
    let mut rng = SimRng::new(args.seed, "split");
    for step in 0..seconds {
        cluster.run_for(1_000);
        if step % 20 == 10 {
            let peer = rng.below(args.peers as u64) as usize;
            let replicas = 50 + rng.below(60) as u32;
            let app = format!("app{}", rng.below((args.tasks / 100).max(1) as u64));
            let change = ChangeId(rng.bytes());
            cluster.ask(peer, Request::Scale { change, author: "ops".into(), app, service: None, replicas });
        }
    }
    let (missing, extra) = cluster.unsettled();
    println!(
        "split for {seconds} s: {} of {} ledgers differ from the first; {missing} tasks missing, {extra} extra",
        cluster.differing(),
        args.peers
    );
    cluster.tally = Tally::default();
    cluster.heal();
    let healed = cluster.now_ms();
    let (mut one_digest, mut settled) = (None, None);
    while cluster.now_ms() < healed + HEALED_MS_MAX && (one_digest.is_none() || settled.is_none()) {
        cluster.run_for(POLL_MS);
        let after = cluster.now_ms() - healed;
        let (differing, unsettled) = (cluster.differing(), cluster.unsettled());
        one_digest = if differing == 0 { one_digest.or(Some(after)) } else { None };
        settled = if unsettled == (0, 0) { settled.or(Some(after)) } else { None };
        if args.kinds {
            println!("    {after} ms: {differing} differ, {} missing, {} extra", unsettled.0, unsettled.1);
        }
    }
    let bytes = cluster.tally.total().bytes / args.peers as u64;
    if args.kinds {
        print_traffic(&cluster.tally, args.peers as f64, " per peer");
    }
    let elapsed = |ms: Option<u64>| ms.map_or("never".to_string(), |ms| format!("after {:.1} s", ms as f64 / 1e3));
    println!(
        "healed: ledgers converged {}, tasks converged {}; {bytes} bytes per peer",
        elapsed(one_digest),
        elapsed(settled)
    );
}

/// The CPU time of this process, in seconds. Linux reports it in hundredths.
fn cpu_seconds() -> f64 {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let behind_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let ticks = behind_name.split_whitespace().skip(11).take(2).filter_map(|one| one.parse::<u64>().ok());
    ticks.sum::<u64>() as f64 / 100.0
}

/// The resident memory of this process, in MiB.
fn resident_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap_or_default();
    line.trim().trim_end_matches(" kB").trim().parse::<u64>().unwrap_or(0) / 1024
}
