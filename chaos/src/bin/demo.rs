//! `make demo`: deploys an app on three machines, kills one machine and shows the replacement. It then kills the
//! machine of a database, and shows that its last write survived.
//!
//! The demo prints the programs' real output and measures every time that it shows.

use std::io::{BufRead, BufReader, IsTerminal};
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use comfy_table::Table;
use rialto_chaos::netns::{
    Lab, Machine, REPLICAS, WEB, can_build, can_mirror, clear_on_interrupt, example, run_within, sweep, until,
};

/// Longer than every target, so that a slow step is reported as a missed target and not as a timeout.
const TIMEOUT: Duration = Duration::from_secs(60);
const MACHINES: usize = 3;

/// Run an app on three machines, kill one machine, and show the replacement.
#[derive(Parser)]
#[command(
    version,
    after_help = "Examples:\n  demo\n  demo --keep      then use `rialto` against any of the three peers"
)]
struct Arguments {
    /// Keep the machines running until Ctrl-C, and print how to connect to each.
    #[arg(long)]
    keep: bool,
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    clear_on_interrupt()?;
    sweep();
    title("Rialto: three machines, no master, one app");
    match can_build() {
        Ok(()) => play(Lab::new(MACHINES)?, on_machines, arguments.keep),
        Err(reason) => {
            println!("Cannot create network namespaces or containers: {reason}.");
            println!("Using three peers on loopback addresses with the null executor instead.\n");
            play(Lab::on_loopback(MACHINES)?, on_loopback, arguments.keep)
        }
    }
}

/// Runs `scenes` in a lab, and prints the peers' logs if it fails.
fn play(mut lab: Lab, scenes: fn(&mut Lab, &mut Times) -> Result<()>, keep: bool) -> Result<()> {
    let mut times = Times::default();
    if let Err(error) = scenes(&mut lab, &mut times) {
        lab.tell_logs();
        return Err(error);
    }
    title("Times measured in this run");
    println!("{}\n", times.table());
    if keep {
        stand(&lab);
    }
    drop(lab);
    println!("The machines have been removed.");
    ensure!(times.kept(), "a step missed its target time");
    Ok(())
}

/// Keeps the machines running until Ctrl-C.
fn stand(lab: &Lab) -> ! {
    println!("The machines keep running until Ctrl-C. In another terminal:\n");
    let programs = std::env::current_exe().ok().and_then(|demo| Some(demo.parent()?.display().to_string()));
    println!("    export PATH={}:$PATH", programs.unwrap_or_default());
    for machine in lab.machines() {
        println!("    rialto --socket {} ps", machine.socket().display());
    }
    match dashboard(lab.machine(0)) {
        Ok(link) => println!(
            "\nThe dashboard, signed in:\n\n    {link}\n\nThe link works once. `rialto --socket … ui` prints another."
        ),
        Err(error) => println!("\nThe dashboard is not available: {error:#}"),
    }
    loop {
        std::thread::park();
    }
}

/// Starts `rialto ui`, which ends with this process, and returns its link.
fn dashboard(machine: &Machine) -> Result<String> {
    let mut command = machine.cli_command(&["ui", "--no-open"]);
    // SAFETY: the closure makes one system call and allocates nothing.
    unsafe { command.pre_exec(|| Ok(nix::sys::prctl::set_pdeathsig(nix::sys::signal::Signal::SIGKILL)?)) };
    let stdout = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?.stdout;
    let link = stdout.and_then(|stdout| BufReader::new(stdout).lines().next());
    Ok(link.context("`rialto ui` printed no link")??)
}

/// The full demo: containers on machines with their own network namespaces.
fn on_machines(lab: &mut Lab, times: &mut Times) -> Result<()> {
    step("Three machines each start a peer: m1 creates the cluster, and m2 and m3 join with a token");
    times.add("three peers started and joined", lab.found()?, None);
    show(lab.machine(0), &["machine", "ls"])?;

    step("An image is imported at m1 and an app is deployed at m2: every command works at any machine");
    let folder = lab.build_web()?;
    show(lab.machine(0), &["image", "import", &folder.to_string_lossy()])?;
    let file = example("web/compose.yaml").canonicalize().context("finding examples/web")?;
    let route = file.with_file_name("route.yaml");
    let took = show(lab.machine(1), &["deploy", "-f", &file.to_string_lossy(), "-f", &route.to_string_lossy()])?;
    times.add("deploy of three containers, until all run (two fetch the image)", took, None);
    show(lab.machine(2), &["ps"])?;

    step("Every machine resolves the service by name and gets a response from each replica");
    serves(lab, &[0, 1, 2])?;

    let victim = (0..MACHINES).rev().find(|index| runs(lab, 0, *index)).context("no machine runs a replica")?;
    let survivors: Vec<usize> = (0..MACHINES).filter(|index| *index != victim).collect();
    let name = lab.machine(victim).name().to_owned();
    step(&format!("{name} fails: its network link goes down, then its peer and tasks are killed with SIGKILL"));
    let death = lab.die_and_watch(victim, WEB, REPLICAS, &survivors, TIMEOUT)?;
    println!("{:>6.1} s  its address is removed from DNS", death.gone_from_dns.as_secs_f64());
    println!("{:>6.1} s  the replacement responds\n", death.answering.as_secs_f64());
    times.add("machine failure → removed from DNS", death.gone_from_dns, Some(5.0));
    times.add("machine failure → replacement responds", death.answering, Some(10.0));
    show(lab.machine(survivors[0]), &["machine", "ls"])?;
    show(lab.machine(survivors[1]), &["ps"])?;
    serves(lab, &survivors)?;

    step("The surviving machines serve the app over HTTPS, with a certificate from the cluster's authority");
    serves_https(lab, &survivors)?;

    step("A one-off task runs on any machine, and its output and exit code come back");
    let took = show(lab.machine(survivors[0]), &["run", "host", "--", "echo", "Hello from Rialto"])?;
    times.add("rialto run host echo …, end to end", took, None);

    step(&format!("{name} boots and rejoins the cluster; no task runs twice"));
    let began = Instant::now();
    lab.revive(victim)?;
    for machine in lab.machines() {
        machine.sees(MACHINES as u32, TIMEOUT)?;
    }
    times.add("boot of the failed machine → seen by all peers", began.elapsed(), None);
    show(lab.machine(victim), &["ps"])?;
    serves(lab, &[0, 1, 2])?;

    match can_mirror() {
        Ok(()) => mirrored_database(lab, times),
        Err(reason) => {
            println!("Skipping the mirrored database, because {reason}.\n");
            Ok(())
        }
    }
}

/// Kills the machine of an SQLite database right after a write.
fn mirrored_database(lab: &mut Lab, times: &mut Times) -> Result<()> {
    const NOTE: &str = "written just before the failure";
    let sql = |statement| ["exec", "diary.db.1", "--", "sqlite3", "/data/diary.db", statement];

    step("A database gets a volume with `copies: 2`");
    let file = example("mirror/compose.yaml").canonicalize().context("finding examples/mirror")?;
    show(lab.machine(0), &["deploy", "-f", &file.to_string_lossy()])?;
    let name = lab.machine(0).healthy_mirror("diary/data", TIMEOUT)?.copies.remove(0).machine;
    let victim = lab.index_of(&name).context("no machine has the volume")?;
    let survivor = (victim + 1) % MACHINES;
    show(lab.machine(0), &["volume", "ls"])?;
    let insert = format!("create table notes (text); insert into notes values ('{NOTE}')");
    show(lab.machine(victim), &sql(&insert))?;

    step(&format!("{name} fails with the database on it"));
    let began = Instant::now();
    lab.die(victim)?;
    let select = sql("select text from notes");
    lab.machine(survivor).ps_until("the database on its other copy", TIMEOUT, |rows| {
        rows.iter().any(|row| row.app == "diary" && row.state == "running" && row.machine.as_ref() != Some(&name))
    })?;
    let read = || lab.machine(survivor).done(&select).map_err(|error| error.to_string());
    let (output, _) = until("a response from the database", TIMEOUT, read)?;
    ensure!(output.stdout.trim() == NOTE, "the last write is lost");
    times.add("machine failure → database responds with its last write", began.elapsed(), Some(20.0));
    show(lab.machine(survivor), &select)?;
    show(lab.machine(survivor), &["volume", "ls"])?;

    step(&format!("{name} boots, and its copy receives what has changed"));
    lab.revive(victim)?;
    lab.machine(survivor).healthy_mirror("diary/data", TIMEOUT)?;
    show(lab.machine(survivor), &["volume", "ls"]).map(drop)
}

/// The demo without root: joining, placement and replacement with tasks that run no process.
fn on_loopback(lab: &mut Lab, times: &mut Times) -> Result<()> {
    step("Three peers start: m1 creates the cluster, and m2 and m3 join with a token");
    times.add("three peers started and joined", lab.found()?, None);
    show(lab.machine(0), &["machine", "ls"])?;

    step("An app is deployed at m2 and listed at m3");
    let text = "name: idle\nservices:\n  nap:\n    image: host\n    command: [\"sleep\", \"3600\"]\n    deploy:\n      replicas: 3\n";
    let file = lab.folder().join("idle.yaml");
    std::fs::write(&file, text)?;
    times.add(
        "deploy of three tasks, until all have run for five seconds",
        show(lab.machine(1), &["deploy", "-f", &file.to_string_lossy()])?,
        None,
    );
    show(lab.machine(2), &["ps"])?;

    println!("Skipping the mirrored database, because it needs containers.\n");
    step("m3 fails");
    let began = Instant::now();
    lab.die(2)?;
    lab.machine(0).ps_until("three tasks on two machines", TIMEOUT, |rows| {
        let lives =
            |row: &&rialto_protocol::api::TaskRow| row.state == "running" && row.machine.as_deref() != Some("m3");
        rows.iter().filter(lives).count() == 3
    })?;
    times.add("peer failure → its task is replaced", began.elapsed(), Some(10.0));
    show(lab.machine(0), &["ps"]).map(drop)
}

/// Resolves the example service at these machines and fetches a page from each address.
fn serves(lab: &Lab, at: &[usize]) -> Result<()> {
    for machine in at.iter().map(|index| lab.machine(*index)) {
        println!("{} $ dig tasks.{WEB} SRV, then GET of each:", machine.name());
        for (address, page) in machine.serves(WEB, REPLICAS, TIMEOUT)? {
            println!("    {:<18} {page}", address.to_string());
        }
    }
    println!();
    Ok(())
}

/// Fetches the example's route at these machines.
fn serves_https(lab: &Lab, at: &[usize]) -> Result<()> {
    const URL: &str = "https://shop.localhost";
    let root = lab.folder().join("root.pem");
    std::fs::write(&root, lab.machine(at[0]).done(&["route", "root"])?.stdout)?;
    for machine in at.iter().map(|index| lab.machine(*index)) {
        let mut curl = machine.inside("curl");
        curl.args(["-fsS", "--noproxy", "*", "--connect-to", "::127.0.0.1:", "--cacert"]).arg(&root).arg(URL);
        let page = run_within(&mut curl, TIMEOUT)?.ok()?.stdout;
        println!("{} $ curl --cacert root.pem {URL}\n    {page}", machine.name());
    }
    show(lab.machine(at[0]), &["route", "ls"]).map(drop)
}

/// Whether the peer at `at` shows a running replica on machine `index`.
fn runs(lab: &Lab, at: usize, index: usize) -> bool {
    let name = Some(lab.machine(index).name());
    lab.machine(at).ps().unwrap_or_default().iter().any(|row| row.state == "running" && row.machine.as_deref() == name)
}

/// Runs `rialto` at a machine and prints the command and its output.
fn show(machine: &Machine, arguments: &[&str]) -> Result<Duration> {
    println!("{} $ rialto {}", machine.name(), arguments.join(" "));
    let output = machine.done(arguments)?;
    for line in output.stdout.lines().chain(output.stderr.lines()) {
        println!("    {line}");
    }
    println!();
    Ok(output.took)
}

fn title(text: &str) {
    println!("{}\n", bold(text));
}

fn step(text: &str) {
    println!("{}\n", bold(&format!("— {text}")));
}

fn bold(text: &str) -> String {
    if std::io::stdout().is_terminal() { format!("\x1b[1m{text}\x1b[0m") } else { text.to_owned() }
}

/// The measured steps, each with an optional target in seconds.
#[derive(Default)]
struct Times(Vec<(&'static str, Duration, Option<f64>)>);

impl Times {
    fn add(&mut self, what: &'static str, took: Duration, limit: Option<f64>) {
        self.0.push((what, took, limit));
    }

    fn kept(&self) -> bool {
        self.0.iter().all(|(_, took, limit)| limit.is_none_or(|limit| took.as_secs_f64() <= limit))
    }

    fn table(&self) -> Table {
        let mut table = Table::new();
        table.load_preset(comfy_table::presets::ASCII_MARKDOWN).set_header(["", "time", "target"]);
        for (what, took, limit) in &self.0 {
            let took = match took.as_secs_f64() {
                seconds if seconds < 1.0 => format!("{:.0} ms", seconds * 1000.0),
                seconds => format!("{seconds:.1} s"),
            };
            let limit = limit.map_or(String::new(), |limit| format!("≤ {limit} s"));
            table.add_row([(*what).to_owned(), took, limit]);
        }
        table
    }
}
