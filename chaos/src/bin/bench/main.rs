//! `make bench`: measures real peers and prints each result with its spread and its target.
//!
//! Three-peer benchmarks give each peer its own network, mount and UTS namespaces. The 20- and 50-peer benchmarks use
//! the loopback interface. All peers share the host's cores.

mod baseline;
mod crun;
mod dns;
mod exits;
mod failover;
mod forwarding;
mod frameworks;
mod full;
mod graph;
mod grep;
mod history;
mod holds;
mod idle;
mod image;
mod mirror;
mod namespaces;
mod nomad;
mod placement;
mod pool;
mod propagation;
mod proxy;
mod python;
mod reclaim;
mod replay;
mod restore;
mod results;
mod revisions;
mod revocation;
mod runs;
mod shipping;
mod sources;
mod spare;
mod starts;
mod stream;
mod tenants;
mod tenfold;
mod tunnel;
mod volume_move;

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::builder::PossibleValuesParser;
use clap::{Parser, ValueEnum};
use rialto_chaos::netns::{Binaries, Lab, Site, can_build, clear_on_interrupt, sweep};

use results::Results;

/// The names that `--only` accepts.
const PARTS: &[&str] = &[
    "run",
    "baseline",
    "start",
    "mounts",
    "running",
    "place",
    "stream",
    "history",
    "revisions",
    "tenfold",
    "graph",
    "ship",
    "image",
    "move",
    "mirror",
    "restore",
    "proxy",
    "tunnel",
    "grep",
    "rest",
    "crowd",
    "death",
    "exit",
    "revoke",
    "forward",
    "source",
    "names",
    "tenants",
    "namespaces",
    "reclaim",
    "holds",
    "full",
    "spare",
    "spare-no-unit",
    "surges",
    "replay",
    "pool",
    "python",
    "framework",
    "framework-memory",
    "nomad",
    "nomad-death",
];

/// Measures Rialto on real peers.
#[derive(Parser)]
struct Arguments {
    /// Take at most a fifth of the samples. Use this to check that the benchmark works, not to quote results.
    #[arg(long)]
    quick: bool,
    /// Run only these parts.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(PARTS))]
    only: Vec<String>,
    /// The number of tasks in batches [default: 100,000 in the part framework, 1,000,000 in framework-memory].
    #[arg(long, value_name = "N")]
    tasks: Option<NonZeroUsize>,
    /// The number of single runs in the part history [default: 100,000].
    #[arg(long, value_name = "N")]
    runs: Option<NonZeroUsize>,
    /// The number of tasks with one call each in the part framework [default: 20,000].
    #[arg(long, value_name = "N")]
    singles: Option<NonZeroUsize>,
    /// Measure only this system in the parts nomad and nomad-death.
    #[arg(long, value_name = "SYSTEM")]
    side: Option<nomad::Side>,
    /// The objects that grow in the part tenfold [default: all].
    #[arg(long, value_delimiter = ',', value_name = "KIND")]
    kinds: Vec<tenfold::Kind>,
    /// The duration of each run in the parts mirror, proxy, tunnel and spare.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// The directory of `rialtod` and `rialto` for the parts mounts, running, tenfold, image, mirror, restore, proxy,
    /// tunnel, spare and surges [default: that of this program].
    #[arg(long, value_name = "DIR")]
    binaries: Option<PathBuf>,
    /// The directory of another build's programs for the part baseline, which is skipped without it.
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// The trace of the part replay, which is skipped without it. Each row has a job's ID, `cpu` or `memory`, and its use
    /// in percent for each five minutes.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// The number of the trace's samples that the part replay uses [default: a day].
    #[arg(long, value_name = "N")]
    trace_samples: Option<NonZeroUsize>,
}

impl Arguments {
    fn wants(&self, part: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|only| only == part)
    }

    /// The number of samples for a quick or a full run.
    fn samples(&self, quick: usize, full: usize) -> usize {
        if self.quick { quick } else { full }
    }

    /// Makes the machines run the programs of `--binaries`.
    fn equip(&self, lab: Lab) -> Result<Lab> {
        equip(lab, self.binaries.as_deref())
    }
}

/// Makes the machines run the programs in a directory.
fn equip(mut lab: Lab, dir: Option<&Path>) -> Result<Lab> {
    if let Some(dir) = dir.map(Path::canonicalize).transpose()? {
        let binaries = Binaries { rialtod: dir.join("rialtod"), rialto: dir.join("rialto") };
        (0..lab.len()).for_each(|index| lab.machine_mut(index).set_binaries(binaries.clone()));
    }
    Ok(lab)
}

/// Ends a server's process when it is dropped.
struct Server(Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Finds a program that `scripts/setup bench` installs, or else one in `PATH`.
fn find_program(program: &str) -> Option<PathBuf> {
    let tools = std::env::current_exe().ok()?.parent()?.with_file_name("tools").join("bin");
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::iter::once(tools).chain(std::env::split_paths(&path));
    directories.map(|directory| directory.join(program)).find_map(|found| found.canonicalize().ok())
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    clear_on_interrupt()?;
    sweep();
    if let Err(reason) = can_build() {
        bail!("the benchmark needs network namespaces: {reason}");
    }
    let mut results = Results::default();
    if arguments.wants("run") {
        runs::measure(&mut results, arguments.samples(5, 30))?;
    }
    match arguments.baseline.as_deref() {
        _ if !arguments.wants("baseline") => {}
        None => println!("baseline: skipped, because it needs --baseline DIR"),
        other => {
            let labs = || Ok([Lab::new(baseline::PEERS)?, equip(Lab::new(baseline::PEERS)?, other)?]);
            baseline::measure(&mut results, labs, arguments.samples(2, 9))?;
        }
    }
    if arguments.wants("start") {
        starts::measure(&mut results, arguments.samples(2, 10))?;
    }
    if arguments.wants("mounts") {
        starts::measure_mounts(&mut results, || arguments.equip(Lab::new(starts::PEERS)?), arguments.samples(2, 10))?;
    }
    if arguments.wants("running") {
        starts::measure_running(&mut results, arguments.equip(Lab::new(starts::PEERS)?)?, arguments.samples(2, 5))?;
    }
    if arguments.wants("place") {
        placement::measure(&mut results, arguments.samples(3, 20))?;
    }
    if arguments.wants("stream") {
        stream::measure(&mut results, arguments.samples(2_000, 10_000), arguments.samples(500, 3_000))?;
    }
    if arguments.wants("history") {
        history::measure(&mut results, arguments.runs.map_or(arguments.samples(10_000, 100_000), NonZeroUsize::get))?;
    }
    if arguments.wants("revisions") {
        revisions::measure(&mut results, arguments.samples(1_000, 5_000))?;
    }
    if arguments.wants("tenfold") {
        let kinds = if arguments.kinds.is_empty() { tenfold::Kind::value_variants() } else { &arguments.kinds };
        let lab = || arguments.equip(Lab::new(tenfold::MACHINES)?);
        tenfold::measure(&mut results, lab, kinds, arguments.samples(2, 10))?;
    }
    if arguments.wants("graph") {
        graph::measure(&mut results, arguments.samples(3, 10))?;
    }
    if arguments.wants("ship") {
        shipping::measure(&mut results, arguments.samples(1, 5))?;
    }
    if arguments.wants("image") {
        image::measure(&mut results, arguments.equip(Lab::new(image::PEERS + 1)?)?, arguments.samples(200, 1_000))?;
    }
    if arguments.wants("move") {
        volume_move::measure(&mut results, arguments.samples(1, 5))?;
    }
    if arguments.wants("mirror") {
        mirror::measure(&mut results, || arguments.equip(Lab::new(3)?), arguments.samples(1, 5), arguments.seconds)?;
    }
    if arguments.wants("restore") {
        restore::measure(&mut results, arguments.equip(Lab::in_sites(&[Site::Public; 2])?)?, arguments.samples(1, 5))?;
    }
    if arguments.wants("proxy") {
        proxy::measure(&mut results, || arguments.equip(Lab::new(2)?), arguments.samples(1, 5), arguments.seconds)?;
    }
    if arguments.wants("tunnel") {
        let lab = |sites: &[_]| arguments.equip(Lab::in_sites(sites)?);
        tunnel::measure(&mut results, lab, arguments.samples(1, 5), arguments.seconds)?;
    }
    if arguments.wants("grep") {
        grep::measure(&mut results, Lab::new(3)?, arguments.samples(200, 1_020), arguments.samples(1, 5))?;
    }
    if arguments.wants("rest") {
        idle::measure(&mut results, Duration::from_secs(arguments.samples(10, 60) as u64))?;
    }
    if arguments.wants("crowd") {
        for (peers, rests) in [(20, false), (50, true)] {
            let rest = rests.then(|| Duration::from_secs(arguments.samples(20, 60) as u64));
            propagation::measure(&mut results, peers, arguments.samples(20, 100), rest)?;
        }
    }
    if arguments.wants("death") {
        failover::measure(&mut results, arguments.samples(2, 20))?;
    }
    if arguments.wants("exit") {
        exits::measure(&mut results, arguments.samples(3, 30))?;
    }
    if arguments.wants("revoke") {
        revocation::measure(&mut results, arguments.samples(10, 50))?;
    }
    if arguments.wants("forward") {
        forwarding::measure(&mut results, arguments.samples(12, 60) as u64)?;
    }
    if arguments.wants("source") {
        sources::measure(&mut results, arguments.samples(5, 20))?;
    }
    if arguments.wants("names") {
        dns::measure(&mut results, arguments.samples(1, 5), arguments.samples(2, 5) as u64)?;
    }
    if arguments.wants("tenants") {
        tenants::measure(&mut results, arguments.samples(1, 3), Duration::from_secs(arguments.samples(5, 10) as u64))?;
    }
    if arguments.wants("namespaces") {
        namespaces::measure(&mut results, arguments.samples(2, 10), arguments.samples(10, 20) as u32)?;
    }
    if arguments.wants("reclaim") {
        reclaim::measure(&mut results, arguments.samples(2, 10))?;
    }
    for (part, has_unit) in [("spare", true), ("spare-no-unit", false)] {
        if arguments.wants(part) {
            let lab = arguments.equip(Lab::new(2)?)?;
            spare::measure_latency(&mut results, lab, has_unit, arguments.samples(1, 15), arguments.seconds)?;
        }
    }
    if arguments.wants("surges") {
        spare::measure_surges(&mut results, || arguments.equip(Lab::new(1)?), arguments.samples(10, 50))?;
    }
    match &arguments.trace {
        _ if !arguments.wants("replay") => {}
        Some(trace) => replay::measure(
            &mut results,
            trace,
            arguments.trace_samples.map_or(arguments.samples(24, replay::DAY), NonZeroUsize::get) as u64,
        )?,
        None => println!("replay: skipped, because it needs --trace FILE"),
    }
    if arguments.wants("holds") {
        holds::measure(&mut results, arguments.samples(1, 3))?;
    }
    if arguments.wants("full") {
        let size = full::Size {
            running: arguments.samples(100, 800),
            waiting: arguments.samples(200, 2_000),
            arriving: arguments.samples(50, 500),
        };
        full::measure(&mut results, arguments.equip(Lab::new(full::PEERS)?)?, size, arguments.samples(3, 15))?;
    }
    if arguments.wants("pool") {
        pool::measure(&mut results, arguments.samples(30, 1) as u64)?;
    }
    if arguments.wants("python") {
        python::measure(&mut results, arguments.samples(2_000, 10_000), arguments.samples(2, 10))?;
    }
    if arguments.wants("framework") {
        let tasks = arguments.tasks.map_or(arguments.samples(10_000, 100_000), NonZeroUsize::get);
        let singles = arguments.singles.map_or(arguments.samples(2_000, 20_000), NonZeroUsize::get);
        frameworks::measure_rates(&mut results, tasks, singles)?;
    }
    if arguments.wants("framework-memory") {
        let tasks = arguments.tasks.map_or(arguments.samples(50_000, 1_000_000), NonZeroUsize::get);
        frameworks::measure_memory(&mut results, tasks)?;
    }
    if arguments.wants("nomad") {
        nomad::measure_jobs(&mut results, arguments.side, arguments.samples(6, 30), arguments.samples(1, 5))?;
    }
    // One sample takes about a minute, so a quick run includes this part only on request.
    if arguments.wants("nomad-death") && !(arguments.quick && arguments.only.is_empty()) {
        nomad::measure_failover(&mut results, arguments.side, arguments.samples(1, 5))?;
    }
    results.print();
    Ok(())
}
