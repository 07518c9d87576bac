//! Compares the DNS throughput of one peer with dnsmasq, using dnsperf and the same names on the same machine.

use std::fmt::Write as _;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use rialto_chaos::netns::{Lab, Machine, REPLICAS, WEB, run_within, until};

use crate::results::{Results, Target};

const LIMIT: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(30);
/// The port of dnsmasq.
const PORT: u16 = 7553;

/// Queries the two servers alternately, `rounds` times for `seconds` each.
pub fn measure(results: &mut Results, rounds: usize, seconds: u64) -> Result<()> {
    let mut lab = Lab::new(3)?;
    lab.found()?;
    lab.import_web(0)?;
    lab.deploy_web(1)?;
    let machine = lab.machine(0);
    machine.serves(WEB, REPLICAS, TIMEOUT)?;
    let names = names(machine)?;
    let questions = lab.folder().join("questions");
    let lines: Vec<String> = names.iter().map(|(name, _)| format!("{name} A\n")).collect();
    std::fs::write(&questions, lines.concat())?;
    let questions = questions.display().to_string();
    let baseline = match Dnsmasq::start(machine, &names) {
        Ok(baseline) => baseline,
        Err(reason) => {
            println!("skipping the DNS benchmark: {reason:#}");
            return Ok(());
        }
    };
    let (mut ours, mut theirs, mut share, mut lost) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds {
        let (asked, gone) = ask(machine, machine.dns().1, &questions, seconds)?;
        let (baseline_result, _) = ask(machine, PORT, &questions, seconds)?;
        ours.push(asked);
        theirs.push(baseline_result);
        share.push(asked / baseline_result);
        lost.push(gone);
    }
    drop(baseline);
    results.add("local names, dnsperf, one peer", "queries/s", ours, Target::None);
    results.add("the same names, dnsmasq", "queries/s", theirs, Target::None);
    results.add("the peer's rate relative to dnsmasq", "×", share, Target::AtLeast(0.5));
    results.add("queries that the peer did not answer", "%", lost, Target::AtMost(0.1));
    Ok(())
}

/// The zone's names that have addresses, with those addresses.
fn names(machine: &Machine) -> Result<Vec<(String, Vec<String>)>> {
    let slots = (1..=REPLICAS).map(|slot| format!("{slot}.{WEB}"));
    let machines = (1..=3).map(|number| format!("m{number}.machine.rialto.internal"));
    let all = [WEB.to_owned(), format!("tasks.{WEB}")].into_iter().chain(slots).chain(machines);
    all.map(|name| {
        let addresses = machine.dig(&name, "A", &[])?.1;
        anyhow::ensure!(!addresses.is_empty(), "{name} has no address");
        Ok((name, addresses))
    })
    .collect()
}

/// Returns queries per second and the percentage of lost queries.
fn ask(machine: &Machine, port: u16, questions: &str, seconds: u64) -> Result<(f64, f64)> {
    let (port, seconds) = (port.to_string(), seconds.to_string());
    let mut dnsperf = machine.inside("dnsperf");
    dnsperf.args(["-s", "127.0.0.1", "-p", &port, "-d", questions, "-l", &seconds, "-c", "8", "-q", "200"]);
    let output = run_within(&mut dnsperf, LIMIT)?.ok()?.stdout;
    let number = |label: &str| -> Result<f64> {
        let line = output.lines().find_map(|line| line.trim().strip_prefix(label));
        let word =
            line.and_then(|rest| rest.split_whitespace().next()).context("cannot parse the output of dnsperf")?;
        Ok(word.parse()?)
    };
    let (sent, lost) = (number("Queries sent:")?, number("Queries lost:")?);
    Ok((number("Queries per second:")?, lost / sent.max(1.0) * 100.0))
}

/// A dnsmasq process that is killed on drop.
struct Dnsmasq(Child);

impl Dnsmasq {
    fn start(machine: &Machine, names: &[(String, Vec<String>)]) -> Result<Self> {
        let mut output = format!("port={PORT}\nlisten-address=127.0.0.1\nbind-interfaces\nno-resolv\nno-hosts\n");
        for (name, addresses) in names {
            for address in addresses {
                writeln!(output, "host-record={name},{address}")?;
            }
        }
        let file = machine.data().with_file_name("dnsmasq.conf");
        std::fs::write(&file, output)?;
        let mut dnsmasq = machine.inside("dnsmasq");
        dnsmasq.args(["--keep-in-foreground", "--user=root", "--pid-file"]);
        dnsmasq.arg(format!("--conf-file={}", file.display()));
        let baseline = Self(dnsmasq.stdout(Stdio::null()).stderr(Stdio::null()).spawn().context("starting dnsmasq")?);
        let port = PORT.to_string();
        until("dnsmasq", TIMEOUT, || {
            let mut dig = machine.inside("dig");
            dig.args(["+short", "+time=1", "+tries=1", "@127.0.0.1", "-p", &port, &names[0].0]);
            match run_within(&mut dig, LIMIT) {
                Ok(output) if output.stdout.trim() == names[0].1[0] => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })?;
        Ok(baseline)
    }
}

impl Drop for Dnsmasq {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
