//! Compares a volume of two copies with a plain one, under PostgreSQL and fio.
//!
//! One task mounts both, and each ratio comes from two runs in a row. Both copies share the host's cores and its disk.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rialto_chaos::netns::{Lab, can_mirror, resident_bytes, run_within, until};
use rialto_protocol::api::{MIRROR_DEGRADED, MIRROR_HEALTHY, MIRROR_RESYNCING};

use crate::Server;
use crate::results::{Results, Target};

const TIMEOUT: Duration = Duration::from_secs(900);
const VOLUME: &str = "bench/mirror";
/// The volumes' mount points. Each also holds the socket of its PostgreSQL.
const SIDES: [&str; 2] = ["/plain", "/mirror"];
const APP: &str = "name: bench
services:
  db:
    image: host
    environment: {PATH: 'PROGRAMS:/usr/bin:/bin', PGUSER: postgres}
    command:
      - sh
      - -ec
      - |
        run='setpriv --reuid nobody --regid nogroup --clear-groups'
        for side in /plain /mirror; do
          chown nobody $$side
          $$run initdb -D $$side/pg -U postgres -A trust --no-sync
          $$run postgres -D $$side/pg -h '' -k $$side -c dynamic_shared_memory_type=mmap &
        done
        wait
    stop_grace_period: 0s
    volumes: ['plain:/plain', 'mirror:/mirror']
secrets:
  backup: {file: FOLDER/secret}
volumes:
  plain: {}
  mirror: {x-rialto: {copies: 2, size: 8g, backup: {to: FOLDER/backups, secret: backup, schedule: '0 0 29 2 *'}}}
";
/// The name of each fio workload, its options, the result in fio's JSON, and the target of its ratio.
const FIO: [(&str, &str, &str, Target); 3] = [
    ("4 KiB random reads", "--rw=randread --bs=4k", "/jobs/0/read/iops", Target::AtLeast(0.4)),
    ("4 KiB random reads, 16 at once", "--rw=randread --bs=4k --iodepth=16", "/jobs/0/read/iops", Target::None),
    ("1 MiB sequential writes", "--rw=write --bs=1m --iodepth=4 --end_fsync=1", "/jobs/0/write/iops", Target::None),
];

/// Each run lasts `seconds`.
pub fn measure(results: &mut Results, lab: impl FnOnce() -> Result<Lab>, rounds: usize, seconds: u64) -> Result<()> {
    let programs = match can_mirror().and_then(|()| postgres_programs()) {
        Ok(programs) => programs,
        Err(reason) => {
            println!("skipped the part mirror: {reason}");
            return Ok(());
        }
    };
    let mut bench = Bench { lab: start_lab(lab()?)?, primary: 0, seconds };
    let secondary = bench.deploy(&programs)?;
    bench.measure_memory(results, "new")?;
    for side in SIDES {
        let initialise = format!("pgbench --host={side} --initialize --quiet --scale=10");
        until("PostgreSQL", TIMEOUT, || bench.exec(&initialise).map_err(|error| error.to_string()))?;
    }
    for (clients, target) in [(8, 0.7), (1, 0.4)] {
        let what = format!("pgbench, {clients} at once");
        compare(results, &what, rounds, Target::AtLeast(target), |side| bench.pgbench(side, clients))?;
    }
    for (what, options, result, target) in FIO {
        compare(results, &format!("fio, {what}"), rounds, target, |side| {
            let report = bench.fio(side, &format!("{options} --size=256m --time_based --runtime={seconds}"))?;
            report.pointer(result).and_then(serde_json::Value::as_f64).context("fio has no result")
        })?;
    }
    bench.measure_limit(results, secondary, rounds)?;
    bench.measure_backup(results)?;
    bench.measure_resync(results, secondary)?;
    bench.measure_memory(results, "used")
}

/// Also checks for the other programs.
fn postgres_programs() -> Result<PathBuf, String> {
    if let Some(name) = ["fio", "restic"].into_iter().find(|name| !Path::new("/usr/bin").join(name).exists()) {
        return Err(format!("{name} is not installed"));
    }
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    versions.map(|version| version.path().join("bin")).max().ok_or("PostgreSQL is not installed".into())
}

fn start_lab(mut lab: Lab) -> Result<Lab> {
    let backups = lab.folder().join("backups");
    fs::create_dir(&backups)?;
    lab.set_flags(&["--allow", &format!("bind={}/*", backups.display())]);
    lab.found()?;
    Ok(lab)
}

/// `rate` measures one side, in operations per second.
fn compare(
    results: &mut Results,
    what: &str,
    rounds: usize,
    target: Target,
    rate: impl Fn(&str) -> Result<f64>,
) -> Result<()> {
    let (mut plain, mut mirror) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        plain.push(rate(SIDES[0])?);
        mirror.push(rate(SIDES[1])?);
    }
    let ratios = plain.iter().zip(&mirror).map(|(plain, mirror)| mirror / plain).collect();
    results.add(format!("{what}, plain volume"), "/s", plain, Target::None);
    results.add(format!("{what}, two copies"), "/s", mirror, Target::None);
    results.add(format!("{what}, two copies over plain"), "×", ratios, target);
    Ok(())
}

struct Bench {
    lab: Lab,
    primary: usize,
    seconds: u64,
}

impl Bench {
    /// Returns the machine of the second copy.
    fn deploy(&mut self, programs: &Path) -> Result<usize> {
        let (folder, file) = (self.lab.folder(), self.lab.folder().join("compose.yaml"));
        fs::write(folder.join("secret"), "RESTIC_PASSWORD=benchmark\n")?;
        fs::write(
            &file,
            APP.replace("PROGRAMS", &programs.to_string_lossy()).replace("FOLDER", &folder.to_string_lossy()),
        )?;
        self.lab.machine(0).done(&["deploy", "-f", &file.to_string_lossy()])?;
        let copies = self.lab.machine(0).healthy_mirror(VOLUME, TIMEOUT)?.copies;
        let machine = |copy: usize| copies.get(copy).and_then(|copy| self.lab.index_of(&copy.machine));
        let (primary, secondary) = machine(0).zip(machine(1)).context("the volume lacks a copy")?;
        self.primary = primary;
        Ok(secondary)
    }

    /// Runs a command without quotes in the task, and returns its output.
    fn exec(&self, command: &str) -> Result<String> {
        let mut exec = self.lab.machine(self.primary).cli_command(&["exec", "bench.db.1", "--"]);
        Ok(run_within(exec.args(command.split(' ')), TIMEOUT)?.ok()?.stdout)
    }

    fn pgbench(&self, side: &str, clients: u32) -> Result<f64> {
        let output =
            self.exec(&format!("pgbench --host={side} --no-vacuum --client={clients} --time={}", self.seconds))?;
        let rate = output.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse().ok());
        // A run without a commit has no such line.
        rate.or(output.contains("actually processed: 0\n").then_some(0.0))
            .with_context(|| format!("pgbench has no result: {output}"))
    }

    fn fio(&self, side: &str, options: &str) -> Result<serde_json::Value> {
        let common = "--name=fio --direct=1 --ioengine=libaio --output-format=json --thread";
        Ok(serde_json::from_str(&self.exec(&format!("fio {common} --directory={side} {options}"))?)?)
    }

    /// Compares sequential writes with the least that two copies need: two plain writes and one TLS stream, all at once.
    fn measure_limit(&self, results: &mut Results, secondary: usize, rounds: usize) -> Result<()> {
        const MIB: u64 = 1_024;
        let folder = self.lab.folder();
        let shell = |machine: usize, script: &str| {
            let mut command = self.lab.machine(machine).inside("sh");
            command.args(["-ec", &format!("cd {folder:?}; {script}")]);
            command
        };
        let key = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=limit -keyout key.pem -out cert.pem";
        run_within(&mut shell(self.primary, &format!("{key}; head -c 64M /dev/zero >stream")), TIMEOUT)?.ok()?;
        let serve = "exec openssl s_server -quiet -WWW -accept 4433 -key key.pem -cert cert.pem";
        let _server = Server(shell(self.primary, serve).stderr(Stdio::null()).spawn()?);
        let urls =
            format!("https://{}:4433/stream ", self.lab.machine(self.primary).address()).repeat(MIB as usize / 64);
        let fetch = format!("curl --noproxy '*' -ksf --retry 5 --retry-connrefused {urls} >/dev/null");
        let write = |side: &str, jobs: u32| -> Result<f64> {
            let options = format!("{} --size=256m --loops={} --numjobs={jobs}", FIO[2].1, MIB / 256);
            let report = self.fio(side, &options)?;
            let times = report["jobs"].as_array().into_iter().flatten().map(|job| job["write"]["runtime"].as_u64());
            Ok(times.max().flatten().context("fio has no result")? as f64 / 1e3)
        };
        let mut limits = Vec::new();
        let mut ratios = Vec::new();
        for _ in 0..=rounds {
            let least = std::thread::scope(|scope| {
                let writes = scope.spawn(|| write(SIDES[0], 2));
                let streamed = run_within(&mut shell(secondary, &fetch), TIMEOUT)?.ok()?.took.as_secs_f64();
                anyhow::Ok(writes.join().expect("the thread does not panic")?.max(streamed))
            })?;
            limits.push(MIB as f64 / least);
            ratios.push(least / write(SIDES[1], 1)?);
        }
        // The first round allocates the files.
        results.add("two plain writes and a TLS stream at once", "MiB/s", limits.split_off(1), Target::None);
        results.add("sequential writes, two copies over that limit", "×", ratios.split_off(1), Target::AtLeast(0.6));
        Ok(())
    }

    /// Compares the runs that begin while the mirror is busy with `plain`, the rate of the plain volume before.
    fn measure_while(
        &self,
        results: &mut Results,
        what: &str,
        plain: f64,
        mut is_busy: impl FnMut() -> Result<bool>,
    ) -> Result<()> {
        let mut ratios = vec![self.pgbench(SIDES[1], 8)? / plain];
        if !is_busy()? {
            println!("{what} ended during the first run, so its ratio is too high");
        }
        while is_busy()? {
            let ratio = self.pgbench(SIDES[1], 8)? / plain;
            ratios.extend(is_busy()?.then_some(ratio));
        }
        results.add(format!("pgbench, 8 at once, during {what}, over plain"), "×", ratios, Target::AtLeast(0.3));
        Ok(())
    }

    /// Writes data that neither compression nor hashes can skip, and that takes longer to copy than one run lasts.
    fn write_new_data(&self, seed: u32) -> Result<()> {
        let mib = (200 * self.seconds).min(4096);
        self.fio(
            SIDES[1],
            &format!("--rw=write --bs=1m --size={mib}m --refill_buffers --randseed={seed} --end_fsync=1"),
        )
        .map(drop)
    }

    fn measure_backup(&self, results: &mut Results) -> Result<()> {
        self.write_new_data(1)?;
        let plain = self.pgbench(SIDES[0], 8)?;
        let mut backup = self.lab.machine(self.primary).cli_command(&["volume", "backup", VOLUME, "--now"]);
        let mut backup = backup.stdout(Stdio::null()).spawn()?;
        let measured = self.measure_while(results, "a backup", plain, || Ok(backup.try_wait()?.is_none()));
        ensure!(backup.wait()?.success(), "the backup failed");
        measured
    }

    fn measure_resync(&mut self, results: &mut Results, secondary: usize) -> Result<()> {
        let plain = self.pgbench(SIDES[0], 8)?;
        self.lab.die(secondary)?;
        self.lab.machine(self.primary).mirror_until(VOLUME, TIMEOUT, |mirror| mirror.state == MIRROR_DEGRADED)?;
        self.write_new_data(2)?;
        self.lab.revive(secondary)?;
        let primary = self.lab.machine(self.primary);
        primary.mirror_until(VOLUME, TIMEOUT, |mirror| mirror.state == MIRROR_RESYNCING)?;
        let began = Instant::now();
        let is_busy = || {
            ensure!(began.elapsed() < TIMEOUT, "the resync does not end");
            Ok(primary.mirror_until(VOLUME, TIMEOUT, |_| true)?.state != MIRROR_HEALTHY)
        };
        self.measure_while(results, "a resync", plain, is_busy)
    }

    fn measure_memory(&self, results: &mut Results, age: &str) -> Result<()> {
        std::thread::sleep(Duration::from_secs(self.seconds));
        let processes = self.lab.machines().iter().flat_map(|machine| machine.processes_named("rialto-volume"));
        let bytes = processes.filter_map(|pid| resident_bytes(pid as u32)).max().context("no copy runs")?;
        let what = format!("memory (RSS) of the larger idle copy of a {age} volume");
        results.add(what, "MB", vec![bytes as f64 / 1e6], Target::AtMost(30.0));
        Ok(())
    }
}
