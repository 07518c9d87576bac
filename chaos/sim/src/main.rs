//! `sim`: runs simulator seeds on all cores.
//!
//! A failing seed is printed as `SEED=n` with its violations. `SEED=n sim` or `sim --seeds n..n` replays it exactly,
//! and `--trace` prints every event.

use std::ops::RangeInclusive;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::Instant;

use clap::Parser;
use rialto_sim::incidents::{self, Tally};
use rialto_sim::injected_bug::INJECTED_BUGS;
use rialto_sim::parallel::for_each_seed;
use rialto_sim::{InjectedBug, Scenario, SeedResult, Settings, run_many, scenario};

/// A run consists mostly of small, short-lived allocations.
#[cfg(target_os = "linux")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
#[command(about = "Simulate Rialto's brain under injected faults and check its invariants", version)]
struct Args {
    /// Seeds to run: an inclusive range such as 1..200, or a single seed.
    #[arg(long, default_value = "1..200", value_parser = parse_span)]
    seeds: RangeInclusive<u64>,
    /// Seed to replay. Overrides --seeds.
    #[arg(long, env = "SEED", hide = true)]
    seed: Option<u64>,
    /// Number of machines. With a range such as 3..10, the number depends on the seed.
    #[arg(long, default_value = "3..10", value_parser = parse_peers)]
    peers: RangeInclusive<u64>,
    #[arg(long, help = format!("Run a scenario instead of random faults: {}", scenario::names().join(", ")))]
    scenario: Option<String>,
    /// Run incidents instead: a release and an operator's second step. Prints how often each pair occurred.
    #[arg(long, conflicts_with_all = ["scenario", "plant", "peers"])]
    incidents: bool,
    /// Inject a bug that an invariant must detect. `list` prints the available bugs.
    #[arg(long)]
    plant: Option<String>,
    /// Print every event.
    #[arg(long)]
    trace: bool,
    /// Print a line for each seed.
    #[arg(long)]
    verbose: bool,
    /// Maximum number of violations to print for a failing seed.
    #[arg(long, default_value_t = 5)]
    broken: usize,
}

/// The maximum number of machines in a run.
const PEERS_MAX: u64 = 1_000;

fn parse_peers(text: &str) -> Result<RangeInclusive<u64>, String> {
    let peers = parse_span(text)?;
    let is_some = *peers.start() > 0 && *peers.end() <= PEERS_MAX;
    if is_some { Ok(peers) } else { Err(format!("{text} is not within 1..{PEERS_MAX}")) }
}

/// Parses a number or an inclusive range.
fn parse_span(text: &str) -> Result<RangeInclusive<u64>, String> {
    let number = |text: &str| text.trim().parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
    let (first, last) = match text.split_once("..") {
        Some((first, last)) => (number(first)?, number(last.trim_start_matches('='))?),
        None => (number(text)?, number(text)?),
    };
    if first > last {
        Err(format!("the start of the range, {first}, is greater than its end, {last}"))
    } else {
        Ok(first..=last)
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    if args.incidents {
        return Ok(run_incidents(&args));
    }
    if args.plant.as_deref() == Some("list") {
        for (name, _, invariant, about) in INJECTED_BUGS {
            println!("{name:<20} {invariant:<24} {about}");
        }
        return Ok(ExitCode::SUCCESS);
    }
    let plant = args.plant.as_deref().map(|name| {
        InjectedBug::named(name)
            .ok_or_else(|| anyhow::anyhow!("unknown injected bug {name}; list the available bugs with `--plant list`"))
    });
    let plant = plant.transpose()?;
    let scenario = args.scenario.as_deref().map(Scenario::named).transpose()?;
    let fixed = scenario.as_ref().and_then(|scenario| scenario.peers);
    let (least, most) = (*args.peers.start(), *args.peers.end());
    let machines = |seed: u64| fixed.unwrap_or((least + seed % (most - least + 1)) as usize);
    let seeds = args.seed.map_or(args.seeds.clone(), |seed| seed..=seed);
    let single = seeds.start() == seeds.end();
    if single {
        println!("SEED={}", seeds.start());
    }
    let mut again = String::new();
    for (option, value) in [("scenario", &args.scenario), ("plant", &args.plant)] {
        again += &value.as_ref().map_or(String::new(), |value| format!(" --{option} {value}"));
    }
    let began = Instant::now();
    let settings =
        |seed| Settings { seed, machines: machines(seed), scenario: scenario.clone(), trace: args.trace, plant };
    let failed = run_many(seeds.clone(), settings, |ran| {
        if !ran.is_fine() || single || args.verbose {
            print_result(ran, single, args.broken);
        }
        if !ran.is_fine() && !args.trace {
            println!("  replay: sim --seeds {} --peers {}{again} --trace", ran.seed, machines(ran.seed));
        }
    });
    let count = (seeds.end() - seeds.start()).saturating_add(1);
    eprintln!("{:.1} s", began.elapsed().as_secs_f64());
    println!("seeds={count} failed={failed}");
    Ok(if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Runs the incident of each seed, and prints the failures and the table of pairs.
fn run_incidents(args: &Args) -> ExitCode {
    let seeds = args.seed.map_or(args.seeds.clone(), |seed| seed..=seed);
    let tally = Mutex::new(Tally::default());
    let began = Instant::now();

    let run = |seed| incidents::run(seed, None, args.trace);
    let failed = for_each_seed(seeds.clone(), run, |seed, outcome, took| {
        let (release, step) = incidents::pair_of(seed);
        let mut text = format!("SEED={seed}\n  {release:?}, then {step:?}, in {:.2} s\n", took.as_secs_f64());
        let is_fine = outcome.as_ref().is_ok_and(|report| report.violations.is_empty());
        match outcome {
            Err(panic) => text += &format!("  panicked: {panic}\n"),
            Ok(report) => {
                tally.lock().expect("counting does not panic").add(&report);
                for broken in report.violations.iter().take(args.broken) {
                    text += &format!("  {} at {} ms: {}\n", broken.promise, broken.at_ms, broken.text);
                }
            }
        }

        if !is_fine {
            println!("{text}  replay: sim --incidents --seeds {seed} --trace");
        } else if args.verbose {
            print!("{text}");
        }
        is_fine
    });

    let count = (seeds.end() - seeds.start()).saturating_add(1);
    eprintln!("{:.1} s", began.elapsed().as_secs_f64());
    println!("{}", tally.lock().expect("counting does not panic"));
    println!("seeds={count} failed={failed}");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Prints a seed's result in one write, so that threads do not interleave.
fn print_result(ran: &SeedResult, single: bool, broken_max: usize) {
    let mut text = if single { String::new() } else { format!("SEED={}\n", ran.seed) };
    let took = ran.took.as_secs_f64();
    match &ran.outcome {
        Err(panic) => text += &format!("  panicked: {panic}\n"),
        Ok(outcome) => {
            let counts = &outcome.counts;
            let settled = outcome.settled_ms.map_or("never".into(), |ms| format!("after {:.1} s", ms as f64 / 1e3));
            text += &format!(
                "  {:.1} s of simulated time in {took:.2} s, {} events, {} messages, {} commits, {} containers, \
                     {} of {} operations acknowledged, settled {settled}, rejected {:?}, trace {:016x}\n",
                outcome.lasted_ms as f64 / 1e3,
                counts.happenings,
                counts.messages,
                counts.commits,
                counts.containers,
                outcome.wishes.1,
                outcome.wishes.0,
                counts.refused,
                outcome.trace_hash,
            );
            for broken in outcome.violations.iter().take(broken_max) {
                text += &format!("  {} at {} ms: {}\n", broken.promise, broken.at_ms, broken.text);
            }
        }
    }
    print!("{text}");
}
