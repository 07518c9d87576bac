//! Measures log forwarding while the receiver is down and a task writes 10,000 lines a second.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result};
use rialto_chaos::netns::{Lab, Machine, OtlpReceiver, run_within, until};
use rialto_operations::forwarding::LogReceiverRow;

use crate::results::{Results, Target};

const RATE: u64 = 10_000;
/// The duration of the run without a receiver, in seconds.
const BASELINE: u64 = 10;
const TIMEOUT: Duration = Duration::from_secs(180);
/// Writes 100 lines of 100 bytes every 10 ms, each with its own system call. Its last line has the median time of such
/// a burst in µs, and the time by which it has ended late in ms.
const WRITER: &str = "
import os, statistics, sys, time
began, took = time.monotonic(), []
for burst in range(int(sys.argv[1]) * 100):
    time.sleep(max(0, began + burst / 100 - time.monotonic()))
    lines = [b'%09d %s\\n' % (burst * 100 + line, os.urandom(45).hex()[:89].encode()) for line in range(100)]
    start = time.monotonic()
    for line in lines:
        os.write(1, line)
    took.append(time.monotonic() - start)
print('took', statistics.median(took) * 1e6, max(0, time.monotonic() - began - int(sys.argv[1])) * 1e3)
";

pub fn measure(results: &mut Results, seconds: u64) -> Result<()> {
    let mut lab = Lab::new(2)?;
    lab.found_with(1)?;
    let mut receiver = OtlpReceiver::new(&lab).context("opentelemetry-proto is missing; run scripts/setup")?;
    let (machine, outside) = (lab.machine(0), lab.machine(1));
    let (alone, _) = write(machine, "alone", BASELINE)?;
    machine.done(&["log-receiver", "add", "bench", &OtlpReceiver::url(outside)])?;
    let before = machine.processor_time().unwrap_or_default();
    let (forwarded, late) = write(machine, "forwarded", seconds)?;
    let used = machine.processor_time().unwrap_or_default().saturating_sub(before);

    receiver.start(outside)?;
    let is_empty = || match machine.json::<Vec<LogReceiverRow>>(&["log-receiver", "ls"]) {
        Ok(rows) if rows.iter().all(|row| row.counts.sent_lines > 0 && row.counts.buffered_bytes == 0) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    let ((), catching_up) = until("an empty buffer", TIMEOUT, is_empty)?;
    let rows = receiver.rows();
    let numbers: Vec<u64> = rows.lines().filter_map(|row| row.split(' ').nth(5)?.parse().ok()).collect();
    let distinct = numbers.iter().collect::<BTreeSet<_>>().len();

    let what = format!("receiver down for {seconds} s at {RATE} lines/s");
    let lost = (RATE * seconds) as f64 - distinct as f64;
    results.add(format!("{what}: lost"), "lines", vec![lost], Target::AtMost(0.0));
    results.add(format!("{what}: repeated"), "lines", vec![(numbers.len() - distinct) as f64], Target::None);
    results.add(format!("{what}: the task ends late by"), "ms", vec![late], Target::AtMost(100.0));
    results.add(format!("{what}: the task writes 100 lines in"), "µs", vec![forwarded], Target::None);
    results.add("without a receiver: the task writes 100 lines in", "µs", vec![alone], Target::None);
    let share = 100.0 * used.as_secs_f64() / seconds as f64;
    results.add(format!("{what}: the peer's share of a core"), "%", vec![share], Target::None);
    results.add("receiver starts → the buffer is empty", "s", vec![catching_up.as_secs_f64()], Target::None);
    Ok(())
}

/// Runs the writer to its end, and returns the two figures of its last line.
fn write(machine: &Machine, name: &str, seconds: u64) -> Result<(f64, f64)> {
    machine.done(&["run", "--detach", "--name", name, "host", "python3", "-c", WRITER, &seconds.to_string()])?;
    run_within(&mut machine.cli_command(&["wait", name, "--until", "finished", "--timeout", "170s"]), TIMEOUT)?.ok()?;
    let last = machine.done(&["logs", "--tail", "1", name])?.stdout;
    let mut figures = last.split_whitespace().skip_while(|word| *word != "took").filter_map(|word| word.parse().ok());
    figures.next().zip(figures.next()).with_context(|| format!("the task has ended with {last}"))
}
