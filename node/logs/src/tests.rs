//! Tests the archive and its search on real files.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;

use rialto_data::base::ids::ClaimId;
use rialto_data::logs::{Excerpt, LINE_BYTES_MAX, Pattern};
use rialto_node_base::sys::process::wall_ms;
use rialto_node_task::log_file::{Stream, Writer};
use serde_json::{Value, json};

use crate::{Archive, Query, Retention, Scope, Sink};

/// The smallest size of a task's log. Each of its two files takes 64 KiB.
const SMALL: u64 = 1;

struct Machine {
    data: tempfile::TempDir,
    archive: Archive,
}

#[derive(Default)]
struct Results {
    excerpts: Vec<Excerpt>,
    failures: Vec<String>,
}

impl Sink for Results {
    fn found(&mut self, excerpts: Vec<Excerpt>) {
        self.excerpts.extend(excerpts);
    }

    fn failed(&mut self, message: String) {
        self.failures.push(message);
    }

    fn lost(&mut self, task: &str, _: u64) {
        self.failures.push(format!("a gap in {task}"));
    }

    fn is_closed(&self) -> bool {
        false
    }
}

impl Results {
    fn text(&self) -> String {
        String::from_utf8(self.excerpts.iter().flat_map(|one| &one.data).copied().collect()).unwrap()
    }
}

fn claim(number: u32) -> ClaimId {
    ClaimId(std::array::from_fn(|at| number.to_be_bytes()[at % 4]))
}

fn query(namespace: &str, name: &str, pattern: Option<&str>) -> Query {
    let (scope, pattern) =
        (Scope { namespace: namespace.into(), incarnation: 0 }, pattern.map(|text| Pattern::new(text, false).unwrap()));
    Query { scope, claims: [].into(), name: name.into(), times: 0..u64::MAX, pattern, tail: None }
}

/// Lines of 33 bytes that compress to about half.
fn noise(numbers: Range<u64>) -> String {
    numbers
        .map(|number| {
            format!("{:032x}\n", u128::from(number + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
        })
        .collect()
}

impl Machine {
    fn new(retention: Retention) -> Self {
        let data = tempfile::tempdir().unwrap();
        Self { archive: Archive::new(data.path(), data.path().join("tasks"), retention), data }
    }

    fn restart(&mut self) {
        self.archive = Archive::new(self.data.path(), self.data.path().join("tasks"), Retention::default());
    }

    fn dir(&self, number: u32) -> PathBuf {
        self.archive.tasks().join(claim(number).hex())
    }

    /// Creates a task's directory. `options` are its `TaskOptions`.
    fn start(&self, number: u32, namespace: &str, task: &str, options: Value) -> Writer {
        let plan = json!({
            "version": 1, "claim": "", "cgroup": "", "hostname": "", "image": "host", "command": [], "limits": {"pids": 1},
            "environment": {"RIALTO_NAMESPACE": namespace, "RIALTO_TASK": task}, "container": {"network": {"task": options}},
            "etc": "", "hide": [], "bench": "", "log_bytes_max": SMALL,
        });
        fs::create_dir_all(self.dir(number)).unwrap();
        fs::write(self.dir(number).join("plan.json"), plan.to_string()).unwrap();
        Writer::create(&self.dir(number), SMALL).unwrap().holding_closed_files()
    }

    /// Writes in pieces that end in the middle of lines.
    fn write(&self, number: u32, log: &mut Writer, text: &str) {
        for piece in text.as_bytes().chunks(10_000) {
            log.write(Stream::Stdout, piece, 1).unwrap();
            self.archive.store_closed_files(claim(number));
        }
    }

    fn forget(&self, number: u32) {
        self.archive.store_ended(claim(number));
        fs::remove_dir_all(self.dir(number)).unwrap();
    }

    fn run(&self, number: u32, namespace: &str, task: &str, text: &str) {
        self.write(number, &mut self.start(number, namespace, task, json!({})), text);
        self.forget(number);
    }

    fn search(&self, query: &Query) -> Results {
        let mut results = Results::default();
        self.archive.search(query, &mut results);
        results
    }

    fn text(&self, namespace: &str, name: &str, pattern: Option<&str>) -> String {
        let results = self.search(&query(namespace, name, pattern));
        assert_eq!(results.failures, [""; 0]);
        results.text()
    }

    fn files(&self, namespace: &str) -> Vec<PathBuf> {
        let listed = fs::read_dir(self.data.path().join(format!("logs/{namespace}.0"))).into_iter().flatten();
        let mut files: Vec<PathBuf> = listed.map(|file| file.unwrap().path()).collect();
        files.sort();
        files
    }
}

#[test]
fn a_long_log_is_complete_while_its_task_runs_and_after_it() {
    let mut machine = Machine::new(Retention::default());
    let (first, second) = (noise(0..10_000), noise(10_000..20_000) + "no end");
    let mut log = machine.start(1, "team", "shop.web.1", json!({}));
    machine.write(1, &mut log, &first);
    // The daemon is away for five rotations.
    second.as_bytes().chunks(10_000).for_each(|piece| log.write(Stream::Stdout, piece, 2).unwrap());
    let all = first + &second;
    let matching: String =
        all.lines().filter(|line| line.ends_with(['d', '7'])).map(|line| format!("{line}\n")).collect();
    for step in ["held", "stored", "ended", "restarted"] {
        match step {
            "stored" => machine.archive.store_closed_files(claim(1)),
            "ended" => machine.forget(1),
            "restarted" => machine.restart(),
            _ => {}
        }
        assert!(machine.text("team", "shop", None) == all, "{step}");
        assert!(machine.text("team", "shop.web.1", Some("[d7]$")) == matching, "{step}");
        assert!(step != "stored" || fs::read_dir(machine.dir(1)).unwrap().count() == 3, "a closed file is still held");
    }
    let stored: Vec<u8> = machine.files("team").iter().flat_map(|file| fs::read(file).unwrap()).collect();
    assert!(stored.len() < all.len() * 2 / 3 && zstd::decode_all(&stored[..]).unwrap() == all.as_bytes());
}

#[test]
fn lines_keep_their_stream_their_time_and_their_order() {
    let machine = Machine::new(Retention::default());
    let mut log = machine.start(1, "team", "shop.web.1", json!({}));
    let writes =
        [(Stream::Stderr, "a\n"), (Stream::Stdout, "b\nlo"), (Stream::Stderr, "c\n"), (Stream::Stdout, "ng\nd\n")];
    (10..).zip(writes).for_each(|(at, (stream, text))| log.write(stream, text.as_bytes(), at).unwrap());
    machine.forget(1);
    let excerpt = |stream, at, text: &str| Excerpt::new("shop.web.1", stream, at, text.into());
    let all = [
        excerpt("stderr", 10, "a\n"),
        excerpt("stdout", 11, "b\nlong\n"),
        excerpt("stderr", 12, "c\n"),
        excerpt("stdout", 13, "d\n"),
    ];
    for (times, expected) in [(0..99, &all[..]), (11..13, &all[1..3]), (14..99, &[]), (0..10, &[])] {
        assert_eq!(machine.search(&Query { times, ..query("team", "shop", None) }).excerpts, expected);
    }
    assert_eq!(machine.search(&query("team", "shop", Some("^long$"))).excerpts, [excerpt("stdout", 11, "long\n")]);
}

#[test]
fn a_gap_is_reported_to_the_searches_that_it_concerns() {
    let machine = Machine::new(Retention::default());
    let mut log = machine.start(1, "team", "shop.web.1", json!({}));
    machine.write(1, &mut log, &noise(0..5_000));
    (10..30).for_each(|at| log.write(Stream::Stdout, noise(0..1_900).as_bytes(), at).unwrap());
    for (times, failures) in [(0..99, 1), (12..14, 1), (25..99, 0), (0..1, 0)] {
        assert_eq!(machine.search(&Query { times, ..query("team", "shop", None) }).failures.len(), failures);
    }
}

#[test]
fn a_line_without_an_end_has_bounded_pieces() {
    let machine = Machine::new(Retention::default());
    machine.run(1, "team", "shop.web.1", &"x".repeat(3 * LINE_BYTES_MAX));
    let sizes: Vec<usize> =
        machine.search(&query("team", "shop", None)).excerpts.iter().map(|one| one.data.len()).collect();
    assert!(sizes.iter().sum::<usize>() == 3 * LINE_BYTES_MAX && sizes.iter().all(|size| *size <= LINE_BYTES_MAX));
}

#[test]
fn short_logs_share_a_file_and_are_found_by_name() {
    let machine = Machine::new(Retention::default());
    (1..=300).for_each(|number| machine.run(number, "team", &format!("job.run.{number}"), &format!("{number}\n")));
    machine.run(301, "team", "jobs.run.1", "other\n");
    machine.run(302, "team", "job.run.1", "");
    assert_eq!(machine.files("team").len(), 1);
    assert_eq!(machine.text("team", "job", None).lines().count(), 300);
    assert_eq!(machine.text("team", "job.run.1", None), "1\n");
    assert_eq!(machine.text("team", &claim(7).hex()[..8], None), "7\n");
}

#[test]
fn a_log_belongs_to_one_incarnation_of_its_namespace() {
    let machine = Machine::new(Retention::default());
    machine.run(1, "team", "shop.web.1", "archived\n");
    machine.write(2, &mut machine.start(2, "team", "shop.web.1", json!({})), "recent\n");
    machine.write(3, &mut machine.start(3, "team", "shop.web.1", json!({"namespace_incarnation": 1})), "later\n");
    machine.run(4, "../team", "shop.web.1", "invalid\n");
    let later = Query { scope: Scope { namespace: "team".into(), incarnation: 1 }, ..query("team", "shop", None) };
    assert_eq!(machine.text("team", "shop", None), "recent\narchived\n");
    assert_eq!(machine.text("other", "shop", None) + &machine.text("other", &claim(1).hex(), None), "");
    assert_eq!(machine.search(&later).text(), "later\n");
    let upgraded =
        Query { scope: later.scope.clone(), claims: [claim(2)].into(), ..query("team", "shop", Some("e.t")) };
    assert_eq!(machine.search(&upgraded).text(), "recent\n");
    machine.forget(3);
    machine.archive.sweep(wall_ms(), |scope| scope.incarnation == 0);
    assert!(machine.files("team").is_empty() && machine.search(&later).text() == "later\n");
}

#[test]
fn logs_expire() {
    let (machine, day) = (Machine::new(Retention::default()), 86_400_000);
    machine.run(1, "team", "shop.web.1", "short\n");
    machine.run(2, "team", "shop.web.2", &noise(0..5_000));
    machine.archive.sweep(wall_ms() + 6 * day, |_| false);
    assert_eq!(machine.text("team", "shop", None).lines().count(), 5_001);
    machine.archive.sweep(wall_ms() + 7 * day, |_| false);
    assert!(machine.files("team").is_empty() && machine.archive.usage()[0].dropped_bytes == 0);

    let machine = Machine::new(Retention { keep_ms: Some(0), ..Retention::default() });
    machine.run(1, "team", "shop.web.1", "short\n");
    assert!(!machine.archive.exists());
}

#[test]
fn a_noisy_namespace_evicts_only_its_own_oldest_logs() {
    let machine = Machine::new(Retention { budget_bytes: 2 << 20, ..Retention::default() });
    machine.run(1, "quiet", "shop.web.1", "rare\n");
    let all = noise(0..80_000);
    machine.run(2, "noisy", "shop.web.1", &all);
    let kept = machine.text("noisy", "shop", None);
    assert!(!kept.is_empty() && kept.len() < all.len() && all.ends_with(&kept));
    assert_eq!(machine.text("quiet", "shop", None), "rare\n");
    let usage = machine.archive.usage();
    assert!(usage.iter().map(|one| one.bytes).sum::<u64>() <= 2 << 20);
    assert!(usage[0].dropped_bytes > 0 && usage[1].dropped_bytes == 0, "{usage:?}");
}

#[test]
fn a_service_limits_its_own_logs() {
    let machine = Machine::new(Retention::default());
    let all = noise(0..30_000);
    machine.write(1, &mut machine.start(1, "team", "shop.web.1", json!({"log_bytes_max": 300_000})), &all);
    machine.forget(1);
    let kept = machine.text("team", "shop", None);
    assert!((200_000..=300_000).contains(&kept.len()) && all.ends_with(&kept), "{}", kept.len());
}

#[test]
fn a_crash_neither_repeats_nor_hides_other_logs() {
    let mut machine = Machine::new(Retention::default());
    machine.run(1, "team", "shop.web.1", "one\n");
    let length = fs::metadata(&machine.files("team")[0]).unwrap().len() as usize;
    machine.write(2, &mut machine.start(2, "team", "shop.web.2", json!({})), "two\n");
    machine.archive.store_ended(claim(2));
    let (path, bytes) = (machine.files("team").remove(0), fs::read(&machine.files("team")[0]).unwrap());
    for cut in length..=bytes.len() {
        fs::write(&path, &bytes[..cut]).unwrap();
        machine.restart();
        assert_eq!(machine.text("team", "shop", None), "two\none\n", "{cut}");
    }
    machine.forget(2);
    assert_eq!(machine.text("team", "shop", None), "one\ntwo\n");
}

#[test]
fn damage_is_reported_and_never_gives_wrong_lines() {
    let mut machine = Machine::new(Retention::default());
    machine.run(1, "team", "shop.web.1", "one\n");
    let path = machine.files("team").remove(0);
    machine.restart();
    machine.run(2, "team", "shop.web.2", "two\n");
    let (bytes, mut reported) = (fs::read(&path).unwrap(), 0);
    for at in 0..bytes.len() {
        let mut damaged = bytes.clone();
        damaged[at] ^= 0x10;
        fs::write(&path, damaged).unwrap();
        let results = machine.search(&query("team", "shop", None));
        assert!(["one\ntwo\n", "two\n"].contains(&results.text().as_str()), "{at}");
        reported += results.failures.len();
    }
    assert!(reported > bytes.len() * 9 / 10, "{reported} of {}", bytes.len());
}
