//! PostgreSQL and SQLite on mirrored volumes, and clients that remember which commits were acknowledged.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use rialto_chaos::netns::{Lab, run_within, until};

use super::{OUTSIDE, PATIENCE};
use crate::app_file;

/// `sqlite` also mounts `data`, so that all volumes share their machines and each kill hits every database.
const APP: &str = "name: bank
services:
  postgres:
    image: host
    environment: {PATH: 'PROGRAMS:/usr/bin:/bin', PGDATA: /data}
    command:
      - sh
      - -ec
      - |
        chown nobody /data
        run='setpriv --reuid nobody --regid nogroup --clear-groups'
        [ -e /data/PG_VERSION ] || $$run initdb -k -U postgres
        echo host all all all trust >/tmp/hba
        exec $$run postgres -h '*' -k /tmp -c hba_file=/tmp/hba -c shared_buffers=32MB -c checkpoint_timeout=30s
    stop_signal: SIGINT
    volumes: ['data:/data']
    ports: ['5432:5432']
  sqlite:
    image: host
    command: [/usr/bin/python3, /server.py]
    configs: [{source: server, target: /server.py}]
    stop_grace_period: 0s
    volumes: ['lite:/lite', 'always:/always', 'data:/postgres:ro']
    ports: ['5000:5000']
configs:
  server: {file: SERVER}
volumes:
  data: {x-rialto: {copies: 2, size: 2g}}
  lite: {x-rialto: {copies: 2, size: 256m}}
  always: {x-rialto: {copies: 2, size: 256m, sync: always}}
";

pub const VOLUMES: [&str; 3] = ["bank/data", "bank/lite", "bank/always"];

/// The deployed databases. Each client runs on the machine outside the cluster, and connects through machine `at`.
pub struct Databases {
    /// The directory of PostgreSQL's programs.
    programs: PathBuf,
}

/// Clients that commit as fast as they can.
pub struct Load {
    clients: Vec<Child>,
    /// The numbers that PostgreSQL and SQLite have acknowledged, one on each line.
    acknowledged: [PathBuf; 2],
}

impl Databases {
    /// Deploys the databases and creates their tables. Reports a skip if PostgreSQL is not installed.
    pub fn deploy(lab: &Lab) -> Option<Self> {
        let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
        let Some(programs) = versions.map(|version| version.path().join("bin")).max() else {
            rialto_test_support::skip("PostgreSQL is missing; scripts/setup installs it");
            return None;
        };
        let server = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/lab/clients/sqlite_server.py");
        let file = app_file(lab, "bank", &APP.replace("PROGRAMS", programs.to_str()?).replace("SERVER", server));
        let mut deploy = lab.machine(0).cli_command(&["deploy", "--timeout", "120s", "-f", file.to_str()?]);
        run_within(&mut deploy, PATIENCE).unwrap().ok().unwrap();
        let databases = Self { programs };
        let create = "create table if not exists acks (round int, n int, primary key (round, n))";
        until("PostgreSQL", PATIENCE, || databases.query(lab, 0, create)).unwrap();
        finish(databases.client(lab, 0, "pgbench").args(["--initialize", "--quiet"])).unwrap();
        Some(databases)
    }

    fn client(&self, lab: &Lab, at: usize, program: &str) -> Command {
        let mut command = lab.machine(OUTSIDE).inside(self.programs.join(program));
        command.env("PGHOST", lab.machine(at).address().to_string());
        command.envs([("PGUSER", "postgres"), ("PGDATABASE", "postgres"), ("PGCONNECT_TIMEOUT", "2")]);
        command
    }

    pub fn query(&self, lab: &Lab, at: usize, query: &str) -> Result<String, String> {
        finish(self.client(lab, at, "psql").args(["-XqAtc", query]))
    }

    /// Starts pgbench and the two numbering clients, and waits until both have some commits.
    pub fn load(&self, lab: &Lab, at: usize, round: u32) -> Load {
        until("SQLite", PATIENCE, || finish(&mut sqlite(lab, at, "check 0 0"))).unwrap();
        let acknowledged = ["postgres", "sqlite"].map(|name| lab.folder().join(format!("{name}-{round}.acks")));
        let statements = lab.folder().join("inserts.sql");
        let insert = format!("select format('insert into acks values ({round}, %s) returning n', n)");
        fs::write(&statements, format!("{insert} from generate_series(1, 200000) n \\gexec\n")).unwrap();
        let start =
            |command: &mut Command, output: Stdio| command.stdout(output).stderr(Stdio::null()).spawn().unwrap();
        let [of_postgres, of_sqlite] = acknowledged.each_ref().map(|path| File::create(path).unwrap());
        let clients = vec![
            start(self.client(lab, at, "pgbench").args(["--no-vacuum", "--client=4", "--time=600"]), Stdio::null()),
            start(
                self.client(lab, at, "psql").args(["-XqAt", "-vON_ERROR_STOP=1", "-f"]).arg(statements),
                of_postgres.into(),
            ),
            start(&mut sqlite(lab, at, &format!("write {round}")), of_sqlite.into()),
        ];
        let load = Load { clients, acknowledged };
        let has_begun = || Some(load.commits()).filter(|last| last.iter().all(|n| *n >= 20)).ok_or("too few".into());
        until("commits", PATIENCE, has_begun).unwrap();
        load
    }

    /// Asserts that the databases have the commits of a round, and are consistent.
    pub fn verify(&self, lab: &Lab, at: usize, round: u32, [of_postgres, of_sqlite]: [u64; 2]) {
        let answer = |query: &str| until(query, PATIENCE, || self.query(lab, at, query)).unwrap().0;
        let kept =
            answer(&format!("select count(*) from acks where round = {round} and n between 1 and {of_postgres}"));
        assert_eq!(kept, of_postgres.to_string(), "PostgreSQL's commits in round {round}");
        let balance =
            "select (select sum(abalance) from pgbench_accounts) - coalesce(sum(delta), 0) from pgbench_history";
        assert_eq!(answer(balance), "0", "pgbench's accounts in round {round}");
        let check = format!("check {round} {of_sqlite}");
        let kept = until("SQLite", PATIENCE, || finish(&mut sqlite(lab, at, &check))).unwrap().0;
        assert_eq!(kept, vec![format!("{of_sqlite} ok"); 3].join("\n"), "SQLite's commits in round {round}");
    }

    /// Asserts that PostgreSQL's tables and indexes agree.
    pub fn amcheck(&self, lab: &Lab, at: usize) {
        finish(self.client(lab, at, "pg_amcheck").args(["--install-missing", "--heapallindexed"])).unwrap();
    }
}

impl Load {
    fn commits(&self) -> [u64; 2] {
        self.acknowledged.each_ref().map(|path| fs::read_to_string(path).unwrap().matches('\n').count() as u64)
    }

    /// Asserts that all clients commit again on the connections that they have.
    pub fn continues(&mut self) {
        let before = self.commits();
        let has_more = || {
            let is_connected = self.clients.iter_mut().all(|client| client.try_wait().unwrap().is_none());
            assert!(is_connected, "a client has lost its connection");
            let now = self.commits();
            (now[0] > before[0] + 5 && now[1] > before[1] + 5).then_some(()).ok_or(format!("{now:?} after {before:?}"))
        };
        until("further commits", PATIENCE, has_more).unwrap();
    }

    /// Ends the clients. Returns the number of commits that PostgreSQL and SQLite have acknowledged.
    pub fn stop(mut self) -> [u64; 2] {
        for client in &mut self.clients {
            client.kill().unwrap();
            client.wait().unwrap();
        }
        self.commits()
    }
}

/// A command that sends one request to the SQLite server and prints the response.
fn sqlite(lab: &Lab, at: usize, request: &str) -> Command {
    let mut command = lab.machine(OUTSIDE).inside("bash");
    let script = r#"exec 3<>"/dev/tcp/$0/5000" && echo "$1" >&3 && exec grep --line-buffered . <&3"#;
    command.args(["-c", script, &lab.machine(at).address().to_string(), request]);
    command
}

fn finish(command: &mut Command) -> Result<String, String> {
    let output = run_within(command, PATIENCE).and_then(|output| output.ok());
    output.map(|output| output.stdout.trim().into()).map_err(|error| error.to_string())
}
