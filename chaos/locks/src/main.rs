//! `locks-sim`: runs seeds of the lock group simulator on all cores.
//!
//! A failing seed is printed with its violations. `locks-sim --seeds N` replays it exactly.

use std::process::ExitCode;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

use clap::Parser;
use rialto_locks::injected_bug::InjectedBug;
use rialto_locks_sim::{FaultKind, Outcome, Settings, run};

#[derive(Parser)]
#[command(about = "Simulate Rialto's lock group under injected faults and check its invariants", version)]
struct Args {
    /// Seeds to run: an inclusive range such as 1..200, or a single seed.
    #[arg(long, default_value = "1..100", value_parser = seeds)]
    seeds: (u64, u64),
    /// Number of machines.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u8).range(1..=12))]
    peers: u8,
    /// Number of clients. Every second one queues for the lock.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u8).range(1..=32))]
    clients: u8,
    /// Duration of the fault phase, in simulated seconds.
    #[arg(long, default_value_t = 30)]
    seconds: u64,
    /// Inject a bug that the checks must detect: stale-read, double-grant, blind-renewal, hasty-promise, early-ack,
    /// ignore-hashes or shared-keys.
    #[arg(long, value_parser = plant)]
    plant: Option<InjectedBug>,
    /// Inject only this kind of fault.
    #[arg(long)]
    only: Option<FaultKind>,
    /// Print a line for each seed.
    #[arg(long)]
    verbose: bool,
}

fn seeds(text: &str) -> Result<(u64, u64), String> {
    let number = |text: &str| text.trim().parse::<u64>().map_err(|error| format!("{text:?}: {error}"));
    let (first, last) = text.split_once("..").unwrap_or((text, text));
    let (first, last) = (number(first)?, number(last)?);
    if first > last {
        Err(format!("the start of the range, {first}, is greater than its end, {last}"))
    } else {
        Ok((first, last))
    }
}

fn plant(name: &str) -> Result<InjectedBug, String> {
    InjectedBug::EVERY
        .iter()
        .copied()
        .find(|plant| plant.name() == name)
        .ok_or_else(|| format!("unknown injected bug {name}; see --help for the names"))
}

fn main() -> ExitCode {
    let args = Args::parse();
    let began = Instant::now();
    let next = AtomicU64::new(args.seeds.0);
    let total = Mutex::new((Outcome::default(), 0u64));
    std::thread::scope(|scope| {
        for _ in 0..std::thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Relaxed);
                    if seed > args.seeds.1 {
                        return;
                    }
                    let (nodes, clients) = (usize::from(args.peers), usize::from(args.clients));
                    let settings =
                        Settings { seed, nodes, clients, seconds: args.seconds, plant: args.plant, only: args.only };
                    // A failed assertion in the Raft library also counts as a violation.
                    let panicked = |_| Outcome { broken: vec!["the simulation panicked".into()], ..Outcome::default() };
                    let outcome = std::panic::catch_unwind(|| run(settings)).unwrap_or_else(panicked);
                    count(
                        &mut total.lock().expect("no thread panics while it holds the mutex"),
                        seed,
                        outcome,
                        args.verbose,
                    );
                }
            });
        }
    });
    let (all, failed) = total.into_inner().expect("no thread panics while it holds the mutex");
    let seeds = args.seeds.1 - args.seeds.0 + 1;
    println!(
        "{seeds} seeds, {failed} failed: {} key operations, {} lock grants, {} terms, up to {} voters, {} repairs, \
             {} keys undecided, {:.1} s",
        all.acts,
        all.grants,
        all.terms,
        all.voters,
        all.repairs,
        all.undecided,
        began.elapsed().as_secs_f64()
    );
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn count((all, failed): &mut (Outcome, u64), seed: u64, outcome: Outcome, verbose: bool) {
    for broken in outcome.broken.iter().take(3) {
        println!("SEED={seed}: {broken}");
    }
    if verbose {
        println!("seed {seed}: {outcome:?}");
    }
    *failed += u64::from(!outcome.broken.is_empty());
    all.acts += outcome.acts;
    all.grants += outcome.grants;
    all.terms += outcome.terms;
    all.repairs += outcome.repairs;
    all.voters = all.voters.max(outcome.voters);
    all.undecided += outcome.undecided;
}
