//! Compares shipping a 100 MB directory with importing an image of the same files.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use rialto_chaos::netns::{Lab, Machine, run_within};

use crate::results::{Results, Target};

const PEERS: usize = 3;
const TIMEOUT: Duration = Duration::from_secs(120);
const FILES: usize = 1_000;
const FILE_BYTES: u64 = 100_000;
/// It has no tasks, because an import starts none either.
const APP: &str = "services: {web: {image: host, command: sleep 3600, scale: 0, volumes: ['./site:/srv:ro']}}";
/// Packs `site` as the only layer of the OCI archive `image.tar`.
const PACK: &str = "rm -rf layout && umoci init --layout layout && umoci new --image layout:site \
    && tar -cf layer.tar site && umoci raw add-layer --image layout:site layer.tar \
    && tar -C layout -cf image.tar .";

pub fn measure(results: &mut Results, samples: usize) -> Result<()> {
    let mut lab = Lab::new(PEERS)?;
    lab.found()?;
    let (dir, machine) = (lab.folder(), lab.machine(0));
    let path = |name: &str| dir.join(name).to_string_lossy().into_owned();
    fs::create_dir(dir.join("site"))?;
    fs::write(dir.join("compose.yaml"), APP)?;
    let (mut imports, mut first, mut changed, mut growth) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    let mut client = Vec::new();
    for sample in 0..samples {
        (0..FILES).try_for_each(|number| write_random(&dir, number))?;
        anyhow::ensure!(Command::new("sh").args(["-c", PACK]).current_dir(&dir).status()?.success(), "umoci failed");
        // The import syncs the file system, and must not pay for the files above.
        nix::unistd::sync();
        imports.push(machine.done(&["image", "import", &path("image.tar"), "--name", "site"])?.took.as_secs_f64());
        let (app, file) = (format!("app{sample}"), path("compose.yaml"));
        let mut deploy = || -> Result<Duration> {
            let rialto = machine.cli_command(&["deploy", "--detach", "--app", &app, "-f", &file]);
            let mut timed = Command::new("time");
            timed.args(["--format=%M", "--output", &path("memory")]).arg(rialto.get_program()).args(rialto.get_args());
            let took = run_within(&mut timed, TIMEOUT)?.ok()?.took;
            client.push(fs::read_to_string(path("memory"))?.trim().parse::<f64>()? / 1024.0);
            Ok(took)
        };
        let before = reset_peak(machine)?;
        first.push(deploy()?.as_secs_f64());
        growth.push(peak(machine)? - before);
        write_random(&dir, FILES / 2)?;
        changed.push(deploy()?.as_secs_f64());
    }
    imports.sort_by(f64::total_cmp);
    let target = Target::AtMost(imports[(imports.len() - 1) / 2]);
    results.add("image import, 100 MB, stored on 1 peer", "s", imports, Target::None);
    results.add("deploy with a new 100 MB directory, stored on 3 peers", "s", first, target);
    results.add("deploy after a change to one of its files", "s", changed, target);
    results.add(
        "growth of the peer's peak memory while it receives and serves the directory",
        "MiB",
        growth,
        Target::AtMost(32.0),
    );
    results.add("peak memory of rialto deploy", "MiB", client, Target::AtMost(32.0));
    Ok(())
}

fn write_random(dir: &Path, number: usize) -> io::Result<()> {
    let mut file = File::create(dir.join(format!("site/{number:04}")))?;
    io::copy(&mut File::open("/dev/urandom")?.take(FILE_BYTES), &mut file).map(drop)
}

/// Resets the peer's peak memory to its current memory, and returns that in MiB.
fn reset_peak(machine: &Machine) -> Result<f64> {
    fs::write(format!("/proc/{}/clear_refs", machine.pid().unwrap_or_default()), "5")?;
    peak(machine)
}

/// The peer's peak resident memory in MiB.
fn peak(machine: &Machine) -> Result<f64> {
    let status = fs::read_to_string(format!("/proc/{}/status", machine.pid().unwrap_or_default()))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap_or_default();
    Ok(line.trim_end_matches("kB").trim().parse::<f64>()? / 1024.0)
}
