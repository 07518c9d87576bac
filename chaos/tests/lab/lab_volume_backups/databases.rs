//! PostgreSQL is backed up under load to each kind of target, and every restored copy is consistent.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use rialto_chaos::netns::{Lab, can_mirror, run_within, until};
use rialto_protocol::api::VolumeBackupRow;

use super::servers::Servers;
use super::{machines, restic, set_secret};
use crate::{app_file, tool};

const PATIENCE: Duration = Duration::from_secs(300);
/// It runs only on request.
const SCHEDULE: &str = "schedule: '0 0 29 2 *'";

const APP: &str = "services:
  db:
    image: host
    environment: {PATH: 'PROGRAMS:/usr/bin:/bin', PGDATA: /data, PGHOST: /tmp, PGUSER: postgres}
    command:
      - sh
      - -ec
      - |
        run='setpriv --reuid nobody --regid nogroup --clear-groups'
        [ -e /data/PG_VERSION ] || { chown nobody /data; $$run initdb -k -U postgres -A trust; }
        exec $$run postgres -k /tmp -c shared_buffers=32MB -c checkpoint_timeout=30s
    stop_signal: SIGINT
    volumes: ['data:/data']
secrets: {key: {external: true}}
volumes:
  data: {x-rialto: {OPTIONS}}
";

/// Each transaction of pgbench adds one amount to four tables. The query gives their number if the sums agree.
const TRANSACTIONS: &str = "select count(*) from pgbench_history having sum(delta) = all(array[\
    (select sum(abalance) from pgbench_accounts), (select sum(tbalance) from pgbench_tellers), \
    (select sum(bbalance) from pgbench_branches)])";

struct Databases<'a> {
    lab: &'a Lab,
    programs: String,
}

impl Databases<'_> {
    fn rialto(&self, arguments: &[&str]) -> Result<String, String> {
        let output = run_within(&mut self.lab.machine(0).cli_command(arguments), PATIENCE);
        output.and_then(|output| output.ok()).map(|output| output.stdout).map_err(|error| error.to_string())
    }

    fn deploy(&self, app: &str, options: &str) {
        let file = app_file(self.lab, app, &APP.replace("PROGRAMS", &self.programs).replace("OPTIONS", options));
        self.rialto(&["deploy", "--timeout", "240s", "--app", app, "-f", file.to_str().unwrap()]).unwrap();
        until("PostgreSQL", PATIENCE, || self.rialto(&["exec", app, "--", "psql", "-c", "select 1"])).unwrap();
    }

    fn transactions(&self, app: &str) -> Result<u64, String> {
        let count = self.rialto(&["exec", app, "--", "psql", "-XqAtc", TRANSACTIONS])?;
        count.trim().parse().map_err(|_| "the sums differ, or there is no transaction".to_string())
    }

    /// The ID of the backup that nobody has requested, if there is exactly one.
    fn only_scheduled_backup(&self) -> Result<String, String> {
        let listed = self.rialto(&["volume", "backups", "bank/data", "-o", "json"])?;
        let mut rows: Vec<VolumeBackupRow> = serde_json::from_str(&listed).unwrap();
        rows.retain(|row| !row.requested);
        if let [only] = &rows[..] { Ok(only.id.clone()) } else { Err(listed) }
    }

    /// Runs `work`, and returns the number of transactions before it and their rate meanwhile.
    fn measure(&self, work: impl FnOnce()) -> (u64, f64) {
        let (before, began) = (until("the load", PATIENCE, || self.transactions("bank")).unwrap().0, Instant::now());
        work();
        (before, (self.transactions("bank").unwrap() - before) as f64 / began.elapsed().as_secs_f64())
    }

    /// Asserts that the app `copy` is consistent and has at least `committed` transactions, and removes it.
    fn verify(&self, committed: u64) {
        assert!(self.transactions("copy").unwrap() >= committed);
        self.rialto(&["exec", "copy", "--", "pg_amcheck", "--install-missing", "--heapallindexed"]).unwrap();
        self.rialto(&["rm", "--volumes", "--yes", "copy"]).unwrap();
    }
}

/// The directory of PostgreSQL's programs. Reports a skip if it is missing.
pub fn postgresql() -> Option<String> {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let programs = versions.map(|version| version.path().join("bin")).max();
    if programs.is_none() {
        rialto_test_support::skip("PostgreSQL is missing; scripts/setup installs it");
    }
    programs.map(|programs| programs.display().to_string())
}

/// `volume` has further options of the volume. `program` replaces the machines' restic.
fn back_up_under_load(volume: &str, program: Option<&Path>) {
    let Some(programs) = postgresql() else { return };
    let Some((mut lab, directory)) = machines(4) else { return };
    for (machine, program) in lab.machines().iter().zip(program.iter().cycle()) {
        assert!(machine.inside("mount").arg("--bind").arg(program).arg("/usr/bin/restic").status().unwrap().success());
    }
    lab.found_with(3).unwrap();
    let outside = lab.machine(3);
    let Some(servers) = Servers::start(&lab, outside) else { return };
    set_secret(&lab, "default", &servers.secret);
    let databases = Databases { lab: &lab, programs };
    databases.deploy("bank", volume);
    databases.rialto(&["exec", "bank", "--", "pgbench", "--initialize", "--quiet"]).unwrap();
    let mut load = lab.machine(0).cli_command(&["exec", "bank", "--", "pgbench", "-n", "--client=4", "--time=3000"]);
    let mut load = load.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let (_, undisturbed) = databases.measure(|| std::thread::sleep(Duration::from_secs(15)));

    let (directory, dumps) = (directory.display().to_string(), format!("{}/dumps", servers.s3));
    for (to, readable, dump) in [
        (&servers.s3, &servers.s3, ""),
        (&servers.sftp, &servers.sftp_directory, ""),
        (&directory, &directory, ""),
        (&dumps, &dumps, ", dump: [pg_dump, postgres]"),
    ] {
        let set_schedule = |schedule: &str| {
            let backup = format!("backup: {{to: '{to}', secret: key, keep: 1, {schedule}{dump}}}");
            databases.deploy("bank", &format!("{backup}, {volume}"));
        };
        set_schedule(SCHEDULE);
        let back_up = || {
            let saved = databases.rialto(&["volume", "backup", "bank/data", "--now", "-o", "json"])?;
            if saved.contains(&format!("{to}/default")) { Ok(()) } else { Err(saved) }
        };
        let (committed, rate) =
            databases.measure(|| _ = until("a backup to the new target", PATIENCE, back_up).unwrap());
        println!("{to}: pgbench ran at {:.2} of its {undisturbed:.0} transactions per second", rate / undisturbed);

        let mut check = restic(outside, &format!("{readable}/default/bank/data"));
        run_within(Servers::with_keys(check.args(["check", "--read-data"])), PATIENCE).unwrap().ok().unwrap();
        if dump.is_empty() {
            databases
                .rialto(&["volume", "restore", "copy/data", "--from", "latest", "--from-volume", "bank/data"])
                .unwrap();
            databases.deploy("copy", "");
        } else {
            databases.deploy("copy", "");
            let mut source =
                lab.machine(1).cli_command(&["volume", "dump", "bank/data"]).stdout(Stdio::piped()).spawn().unwrap();
            let mut psql = lab.machine(0).cli_command(&["exec", "-i", "copy", "--", "psql", "-q", "-vON_ERROR_STOP=1"]);
            assert!(psql.stdin(source.stdout.take().unwrap()).stdout(Stdio::null()).status().unwrap().success());
            assert!(source.wait().unwrap().success());
        }
        databases.verify(committed);

        set_schedule("schedule: '*/20 * * * * *'");
        let (first, _) = until("a scheduled backup", PATIENCE, || databases.only_scheduled_backup()).unwrap();
        let replaced = || Some(databases.only_scheduled_backup()?).filter(|id| *id != first).ok_or("it remains".into());
        until("retention to keep one", PATIENCE, replaced).unwrap();
    }
    assert!(load.try_wait().unwrap().is_none(), "the load has ended");
    load.kill().and_then(|()| load.wait()).unwrap();
}

#[test]
#[ignore = "takes minutes"]
fn a_database_on_a_plain_volume_is_restored_from_each_target() {
    back_up_under_load("", None);
}

#[test]
#[ignore = "takes minutes"]
fn a_database_on_a_mirror_is_restored_from_each_target_with_a_current_restic() {
    if can_mirror().map_err(rialto_test_support::skip).is_ok() {
        back_up_under_load("copies: 2, size: 2g", tool("restic").as_deref());
    }
}
