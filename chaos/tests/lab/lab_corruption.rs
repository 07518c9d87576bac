//! Flips bits in the state files of a stopped peer. Each flip must be repaired, harmless, or refused with the file's
//! name. No damaged value may be served, and the peer must not panic.
//!
//! `RIALTO_FLIPS` sets the number of random flips, and `RIALTO_FLIPS_SEED` their seed.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};

use rialto_chaos::netns::{Lab, Machine, until};
use rialto_protocol::api::{Envelope, Locks};
use rialto_sim::SimRng;
use serde_json::{Value, json};

use crate::{TIMEOUT, app_file, live, require_lab};

const ETCD: &str = "127.0.0.1:2379";
const API: &str = "127.0.0.1:7401";
/// A value in the app's environment.
const MARKER: &str = "database-db1";
/// The size of a database page.
const PAGE: usize = 4_096;

/// An app with a running task, a finished task and a volume, all on one machine.
const APP: &str = "
services:
  db:
    image: host
    command: [sleep, '86400']
    environment: {DB: database-db1}
    volumes: ['data:/srv/data']
    stop_grace_period: 1s
    deploy: {placement: {constraints: ['node.hostname == MACHINE']}}
  job:
    image: host
    command: ['true']
    restart: 'no'
    deploy: {placement: {constraints: ['node.hostname == MACHINE']}}
volumes: {data: {}}
";

/// Whether the byte at an offset of a file is to be damaged.
type IsHit = fn(&[u8], usize) -> bool;

/// Sends a request to a TCP port of a machine, and returns the JSON of a successful response.
fn request(machine: &Machine, address: &str, line: &str, token: &str, body: &str) -> Result<Value, String> {
    let exchange = || {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let authorization = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
        let length = body.len();
        let head = format!("{line} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n{authorization}");
        stream.write_all(format!("{head}Content-Length: {length}\r\n\r\n{body}").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    let response = machine.within(exchange).map_err(|error| error.to_string())?.map_err(|error| error.to_string())?;
    let body = response.split_once("\r\n\r\n").filter(|(head, _)| head.starts_with("HTTP/1.1 200"));
    body.and_then(|(_, body)| serde_json::from_str(body).ok()).ok_or(response)
}

/// Calls etcd's JSON gateway until it succeeds.
fn etcd(machine: &Machine, method: &str, body: &Value) -> Value {
    let call = || request(machine, ETCD, &format!("POST /v3/kv/{method}"), "", &body.to_string());
    until("a response of the lock group", TIMEOUT, call).unwrap().0
}

/// The state files of a data directory, apart from its databases.
fn small_files(data: &Path) -> Vec<PathBuf> {
    let list = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let of_tasks = list(&data.join("executor/tasks")).flat_map(|task| list(&task).collect::<Vec<_>>());
    let has_extension = |path: &PathBuf, wanted: &str| path.extension().is_some_and(|found| found == wanted);
    let is_state = |path: &PathBuf| !["redb", "wal", "damaged", "new"].iter().any(|other| has_extension(path, other));
    let mut files: Vec<PathBuf> = list(data).filter(is_state).collect();
    files.extend(of_tasks.filter(|path| has_extension(path, "json")));
    files.retain(|path| fs::metadata(path).is_ok_and(|found| found.is_file() && found.len() > 0));
    files.sort();
    files
}

/// One machine whose files are damaged, with the facts that must survive.
struct Victim<'a> {
    lab: &'a mut Lab,
    at: usize,
    is_alone: bool,
    token: String,
    facts: Value,
    /// The number of writes to the lock store, which is also the value of its key.
    writes: u32,
}

impl<'a> Victim<'a> {
    fn new(lab: &'a mut Lab, at: usize, is_alone: bool) -> Self {
        let token = fs::read_to_string(lab.machine(at).data().join("api-token")).unwrap();
        let mut victim = Self { lab, at, is_alone, token, facts: Value::Null, writes: 0 };
        victim.facts = until("the app", TIMEOUT, || victim.observe()).unwrap().0;
        assert!(victim.facts["spec"].to_string().contains(MARKER) && victim.facts["environment"] == MARKER);
        victim
    }

    fn machine(&self) -> &Machine {
        self.lab.machine(self.at)
    }

    /// Reads the machine's identity, its app, its task and its volume through its own API.
    fn observe(&self) -> Result<Value, String> {
        let (machine, name) = (self.machine(), self.machine().name());
        let get = |path: &str| request(machine, API, &format!("GET /v1/{path}"), &self.token, "");
        let rows = machine.tasks().map_err(|error| error.to_string())?;
        let [task] = live(&rows, name)[..] else { return Err(format!("{rows:?}")) };
        // This reads the task's plan, processes and OCI configuration.
        let printed = machine.done(&["exec", &task.task, "--", "sh", "-c", "echo $DB"]);
        let machines = get("machines")?;
        let own = machines["machines"].as_array().into_iter().flatten().find(|row| row["this"] == true);
        let volumes = get("volumes")?.to_string();
        Ok(json!({
            "id": own.map(|row| &row["id"]),
            "spec": get(&format!("apps/{name}"))?["spec"],
            "task": [&task.claim, &task.started_at],
            "environment": printed.map_err(|error| error.to_string())?.stdout.trim(),
            "volume": volumes.contains(&format!("{name}/data")),
            // A machine without a complete lock store forwards the request, and another member responds.
            "member": etcd(machine, "range", &json!({"key": "a2V5"}))["header"]["member_id"],
        }))
    }

    /// Writes to the lock store, and then stops or kills the peer.
    fn stop(&mut self, kill: bool) {
        self.writes += 1;
        // Eight digits are valid base64.
        etcd(self.machine(), "put", &json!({"key": "a2V5", "value": format!("{:08}", self.writes)}));
        match kill {
            true => self.lab.machine_mut(self.at).kill_peer(),
            false => assert_eq!(self.lab.machine_mut(self.at).stop(TIMEOUT).unwrap(), 0),
        }
    }

    /// Flips bits of a file, starts the peer and checks its state. Returns the outcome.
    fn flip(&mut self, path: &Path, bits: &[usize]) -> &'static str {
        let (good, logged) = (fs::read(path).unwrap(), self.machine().log().len());
        let mut damaged = good.clone();
        bits.iter().for_each(|bit| damaged[bit / 8] ^= 1 << (bit % 8));
        fs::write(path, &damaged).unwrap();
        let name = path.file_name().unwrap().to_str().unwrap();
        let case = format!("bits {bits:?} of {}", path.display());
        let refusal = self.lab.machine_mut(self.at).start(&[]).err().map(|error| error.to_string());
        if let Some(refusal) = &refusal {
            let last = self.machine().last_words(1);
            assert!(self.is_alone && refusal.contains("exit status: 3"), "{case}: {refusal}");
            assert!(last.contains(&format!("{name} is damaged")) && last.contains("--restore"), "{case}: {last}");
            fs::write(path, &good).unwrap();
            self.lab.machine_mut(self.at).start(&[]).unwrap();
        }
        let is_as_before = || {
            let mut facts = self.observe()?;
            let member = std::mem::replace(&mut facts["member"], self.facts["member"].clone());
            assert_eq!(facts, self.facts, "{case}");
            if member == self.facts["member"] { Ok(()) } else { Err("its lock store is not complete".into()) }
        };
        until(&case, TIMEOUT, is_as_before).unwrap();
        let stored = etcd(self.machine(), "range", &json!({"key": "a2V5"}));
        assert_eq!(stored["kvs"][0]["value"], format!("{:08}", self.writes), "{case}");
        let log = self.machine().log().split_off(logged);
        assert!(!log.contains("panicked"), "{case}: {log}");
        // Some files are corrected only in memory, and a later flip must not add to this one.
        if path.extension().is_none_or(|found| found != "redb") && fs::read(path).is_ok_and(|now| now == damaged) {
            fs::write(path, good).unwrap();
        }
        match refusal {
            Some(_) => "refused",
            None if [" is damaged", " was damaged"].iter().any(|text| log.contains(&format!("{name}{text}"))) => {
                "repaired"
            }
            None => "harmless",
        }
    }

    /// Damages every copy of the app's environment value, and then the head of every page of each database.
    fn flip_live_data(&mut self) {
        let expected = if self.is_alone { "refused" } else { "repaired" };
        let is_marker = |file: &[u8], at: usize| file[at..].starts_with(MARKER.as_bytes());
        let is_page_head = |file: &[u8], at: usize| at > PAGE && at % PAGE == 3 && file[at - 3] != 0;
        let cases: [(&str, IsHit); 3] =
            [("ledger.redb", is_marker), ("ledger.redb", is_page_head), ("locks.redb", is_page_head)];
        // This is what remains of a volume whose record no other machine had.
        let lost = self.machine().data().join("volumes").join("07".repeat(16));
        fs::create_dir_all(lost.join("data")).unwrap();
        fs::write(lost.join("name"), "shop/lost\n").unwrap();
        fs::write(lost.join("data/rows"), "kept").unwrap();
        for (name, is_hit) in cases {
            self.stop(false);
            let path = self.machine().data().join(name);
            let file = fs::read(&path).unwrap();
            let bits: Vec<usize> = (0..file.len()).filter(|at| is_hit(&file, *at)).map(|at| at * 8 + 4).collect();
            assert_eq!(self.flip(&path, &bits), expected, "{name}");
            let warnings = self.machine().status().unwrap().warnings.concat();
            assert_eq!(warnings.contains(&format!("{name} was damaged")), !self.is_alone, "{warnings}");
        }
        self.check_lost_volume(&lost);
    }

    /// Checks that a volume without a record has kept its data, and is reported until its directory is deleted.
    fn check_lost_volume(&self, dir: &Path) {
        let reported = || {
            let mut warnings = self.machine().status().unwrap().warnings;
            warnings.retain(|warning| warning.contains("the ledger has no record"));
            warnings
        };
        let warnings = reported();
        let [warning] = &warnings[..] else { panic!("{warnings:?}") };
        assert!(warning.contains(&format!("volumes/{}/data", "07".repeat(16))), "{warning}");
        assert!(warning.contains("rialto volume restore shop/lost"), "{warning}");
        assert!(self.machine().log().contains(warning.as_str()), "{warning}");
        assert_eq!(fs::read_to_string(dir.join("data/rows")).unwrap(), "kept");
        fs::remove_dir_all(dir).unwrap();
        assert_eq!(reported(), [""; 0]);
    }

    /// Flips one random bit. Most of a database is unused, so three flips in four go to a byte that is not zero.
    fn flip_randomly(&mut self, rng: &mut SimRng) -> (String, &'static str) {
        self.stop(rng.chance(0.5));
        let data = self.machine().data();
        let path = match rng.below(10) {
            0..4 => data.join("ledger.redb"),
            4..7 => data.join("locks.redb"),
            _ => rng.pick(&small_files(&data)).unwrap().clone(),
        };
        let (file, is_aimed) = (fs::read(&path).unwrap(), rng.chance(0.75));
        let at = loop {
            let at = rng.below(file.len() as u64) as usize;
            if !is_aimed || file[at] != 0 {
                break at;
            }
        };
        let outcome = self.flip(&path, &[at * 8 + rng.below(8) as usize]);
        (path.file_name().unwrap().to_string_lossy().into_owned(), outcome)
    }
}

fn deploy(lab: &Lab, at: usize) {
    let name = lab.machine(at).name();
    let file = app_file(lab, name, &APP.replace("MACHINE", name));
    lab.machine(at).set_up(&["deploy", "-f", file.to_str().unwrap(), "--app", name]).unwrap();
}

/// The victims are the only machine of a cluster, then the founder of three, and then a machine that joined.
#[test]
fn flipped_bits_are_repaired_harmless_or_refused_by_name() {
    if !require_lab() {
        return;
    }
    let variable = |name: &str, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let flips = variable("RIALTO_FLIPS", rialto_test_support::quick_or_full(3, 12));
    let mut rng = SimRng::new(variable("RIALTO_FLIPS_SEED", 1), "flips");
    let mut lab = Lab::new(3).unwrap();
    lab.set_flags(&["--etcd", ETCD, "--api", API]);
    let mut tally: BTreeMap<(String, &str), u64> = BTreeMap::new();
    let mut damage = |mut victim: Victim<'_>, flips: u64| {
        (0..flips).for_each(|_| *tally.entry(victim.flip_randomly(&mut rng)).or_default() += 1);
        eprintln!("flips so far: {tally:?}");
    };

    lab.found_with(1).unwrap();
    deploy(&lab, 0);
    let mut alone = Victim::new(&mut lab, 0, true);
    alone.flip_live_data();
    damage(alone, flips / 3);

    let token = lab.machine(0).invite(&["--uses", "2"]).unwrap();
    for at in 1..3 {
        lab.machine_mut(at).start(&["--join", &token]).unwrap();
    }
    let has_three_voters = || match lab.machine(1).api::<Envelope<Locks>>("/v1/locks") {
        Ok(locks) if locks.data.quorum && locks.data.voters.len() == 3 => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("three voters", TIMEOUT, has_three_voters).unwrap();
    deploy(&lab, 1);
    let mut founder = Victim::new(&mut lab, 0, false);
    founder.flip_live_data();
    damage(founder, flips / 3);
    damage(Victim::new(&mut lab, 1, false), flips - flips / 3 * 2);
}
