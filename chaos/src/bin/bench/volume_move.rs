//! Compares moving a 1 GB volume, of which 1 % changes, with `tar` piped over TCP between the same machines.
//!
//! Both end with a copy that is on the target's disk. The machines share the host's cores and its disk.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, Machine, run_within, until};
use rialto_protocol::api::VolumeRow;

use crate::results::{Results, Target};

const TIMEOUT: Duration = Duration::from_secs(300);
const FILES: u64 = 10;
const FILE_BYTES: u64 = 100_000_000;
/// One percent of the data changes once per second, in pages of this size at scattered places.
const PAGE_BYTES: u64 = 8_192;
/// The task logs the time ten times per second. The largest gap is its downtime.
const APP: &str = "services: {db: {image: host, volumes: ['data:/srv/data'], \
    command: [sh, -c, 'trap exit TERM; while :; do date +%s.%N >> /srv/data/times; sleep 0.1; done']}}\n\
    volumes: {data: {}}";
/// Copies between a TCP connection and `tar`. `tar` gets the socket itself, so no relay slows it down.
const RECEIVE: &str = "import socket, subprocess, sys; server = socket.create_server(('', 7000)); print(flush=True); \
    client = server.accept()[0]; subprocess.run(['tar', '-x', '-C', sys.argv[1]], stdin=client, check=True)";
const SEND: &str = "tar -c -b 2048 -C \"$1\" . > /dev/tcp/$2/7000";

pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let mut lab = Lab::new(3)?;
    lab.found()?;
    let file = lab.folder().join("compose.yaml");
    fs::write(&file, APP)?;
    lab.machine(0).done(&["deploy", "--app", "shop", "-f", &file.to_string_lossy()])?;
    let (_, data) = locate(&lab)?;
    for number in 0..FILES {
        let mut file = File::create(Path::new(&data).join(number.to_string()))?;
        io::copy(&mut File::open("/dev/urandom")?.take(FILE_BYTES), &mut file)?;
    }
    for link in ["unlimited link", "1 Gb/s"] {
        if link == "1 Gb/s" {
            for machine in lab.machines() {
                let limit = "qdisc add dev eth0 root tbf rate 1gbit burst 1m latency 20ms".split(' ');
                run_within(machine.inside("tc").args(limit), TIMEOUT)?.ok()?;
            }
        }
        let (mut tars, mut moves, mut ratios, mut downtimes) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for _ in 0..samples {
            let (source, data) = locate(&lab)?;
            let target = lab.machine((source + 1) % lab.len());
            let tar = copy_with_tar(&lab, lab.machine(source), &data, target)?;
            let moved = move_while_changing(lab.machine(source), Path::new(&data), target)?;
            tars.push(tar);
            moves.push(moved);
            ratios.push(moved / tar);
            downtimes.push(downtime(&Path::new(&locate(&lab)?.1).join("times"))?);
        }
        results.add(format!("tar over TCP and sync, 1 GB, {link}"), "s", tars, Target::None);
        results.add(format!("volume move until the task runs, {link}"), "s", moves, Target::None);
        results.add(format!("the move's time over that of tar, {link}"), "×", ratios, Target::AtMost(1.5));
        results.add(format!("downtime of the task, {link}"), "s", downtimes, Target::AtMost(5.0));
    }
    Ok(())
}

/// The index of the volume's machine, and the path of its data. It waits until only that machine stores any.
fn locate(lab: &Lab) -> Result<(usize, String)> {
    let stored = |machine: &Machine| fs::read_dir(machine.data().join("volumes")).map_or(0, Iterator::count);
    let probe = || match lab.machines().iter().map(stored).sum() {
        1 => lab.machine(0).json::<VolumeRow>(&["volume", "inspect", "shop/data"]).map_err(|error| error.to_string()),
        count => Err(format!("{count} directories")),
    };
    let (row, _) = until("the deletion of the old data", TIMEOUT, probe)?;
    Ok((lab.index_of(&row.machine).context("an unknown machine")?, row.path.context("no path")?))
}

/// Returns the time in seconds.
fn copy_with_tar(lab: &Lab, source: &Machine, data: &str, target: &Machine) -> Result<f64> {
    let copy = lab.folder().join("copy");
    fs::create_dir(&copy)?;
    let mut receiver = target.inside("python3").args(["-c", RECEIVE]).arg(&copy).stdout(Stdio::piped()).spawn()?;
    receiver.stdout.take().context("no output")?.read_exact(&mut [0])?;
    nix::unistd::sync();
    let (began, address) = (Instant::now(), target.address().to_string());
    // The exit code is 1 if the task has appended to its file meanwhile.
    let sent = run_within(source.inside("bash").args(["-c", SEND, "bash", data, &address]), TIMEOUT)?;
    ensure!(sent.code <= 1 && receiver.wait()?.success(), "tar failed: {sent:?}");
    nix::unistd::sync();
    let took = began.elapsed();
    fs::remove_dir_all(copy)?;
    nix::unistd::sync();
    Ok(took.as_secs_f64())
}

/// Returns the time in seconds.
fn move_while_changing(source: &Machine, data: &Path, target: &Machine) -> Result<f64> {
    let open = |number: u64| File::options().write(true).open(data.join(number.to_string()));
    let (files, is_done) = ((0..FILES).map(open).collect::<io::Result<Vec<File>>>()?, AtomicBool::new(false));
    let change = || -> io::Result<()> {
        let mut page = [0; PAGE_BYTES as usize];
        while !is_done.load(Ordering::Relaxed) {
            File::open("/dev/urandom")?.read_exact(&mut page)?;
            for offset in (0..FILE_BYTES - PAGE_BYTES).step_by(100 * PAGE_BYTES as usize) {
                files.iter().try_for_each(|file| file.write_all_at(&page, offset))?;
            }
            std::thread::sleep(Duration::from_secs(1));
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let changing = scope.spawn(change);
        let moved =
            run_within(&mut source.cli_command(&["volume", "move", "shop/data", "--to", target.name()]), TIMEOUT);
        is_done.store(true, Ordering::Relaxed);
        changing.join().ok().context("the writer panicked")??;
        Ok(moved?.ok()?.took.as_secs_f64())
    })
}

/// The largest gap in the task's log, in seconds. It then empties the log.
fn downtime(log: &Path) -> Result<f64> {
    std::thread::sleep(Duration::from_secs(1));
    let times: Vec<f64> = fs::read_to_string(log)?.lines().filter_map(|line| line.parse().ok()).collect();
    File::create(log)?;
    Ok(times.windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max))
}
