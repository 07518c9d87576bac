use std::fs;
use std::path::PathBuf;

use tempfile::{TempDir, tempdir};

use super::*;
use crate::budget::MINUTE_BYTES_MAX;
use crate::files::{FILE_BYTES_MAX, FILES_MAX};

const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The start of hour 490,896.
const START: u64 = 1_767_225_600_000;
const FIXTURE: &str = include_str!("../fixtures/format-1");

fn store() -> (TempDir, Samples) {
    let data = tempdir().unwrap();
    let samples = Samples::in_data_directory(data.path());
    (data, samples)
}

fn id(namespace: &str, service: &str) -> ServiceId {
    ServiceId { namespace: namespace.into(), app: "shop".into(), generation: 1, service: service.into() }
}

fn web() -> ServiceId {
    id("default", "web")
}

fn task(slot: &str, cpu_millis: u64, memory_bytes: u64) -> Reading {
    Reading { slot: slot.into(), cpu_millis, cpu_limit_millis: None, memory_bytes, memory_limit_bytes: Some(1_000) }
}

fn usage(cpu_millis: u64, memory_bytes: u64, task_memory_bytes: u64) -> Option<Usage> {
    let task_memory_limit_bytes = Some(1_000);
    Some(Usage { cpu_millis, cpu_limit_millis: None, memory_bytes, task_memory_bytes, task_memory_limit_bytes })
}

fn kill(at: u64, slot: &str) -> Kill {
    Kill { at, slot: slot.into(), cause: KillCause::OutOfMemory, exit_code: Some(137) }
}

/// The day before `until`.
fn query(id: ServiceId, until: u64) -> Query {
    let ServiceId { namespace, app, generation, service } = id;
    Query { namespace, app, generation, services: vec![service], slot: None, since: until - 24 * HOUR_MS, until }
}

fn series(samples: &Samples, query: &Query) -> Series {
    samples.read(query).unwrap().services.into_values().next().unwrap_or_default()
}

/// The minutes since `START` for which `web` has a point.
fn minutes(samples: &Samples, until: u64) -> Vec<u64> {
    series(samples, &query(web(), until)).points.keys().map(|at| (at - START) / MINUTE_MS).collect()
}

/// Records `web` in a minute since `START`, and flushes at the end of it.
fn live_minute(samples: &Samples, minute: u64) -> io::Result<()> {
    samples.record_usage(START + minute * MINUTE_MS, web(), &[task("1", 10, 100)]);
    samples.flush(START + (minute + 1) * MINUTE_MS)
}

fn files(data: &TempDir) -> Vec<PathBuf> {
    fs::read_dir(data.path().join(DIRECTORY)).unwrap().map(|entry| entry.unwrap().path()).collect()
}

/// Records the minute of the fixture.
fn record_example(samples: &Samples) {
    samples.record_usage(START, web(), &[task("1", 100, 300), task("2", 100, 200)]);
    samples.record_usage(START + 10_000, web(), &[task("1", 300, 100), task("2", 100, 900)]);
    samples.record_requests(START + 15_000, web(), 40, 1);
    samples.record_requests(START + 30_000, web(), 2, 2);
    samples.record_kill(START + 40_000, web(), kill(START + 12_000, "2"));
}

fn assert_example(samples: &Samples) {
    let of_service = query(web(), START + HOUR_MS);
    let found = series(samples, &of_service);
    let point = Point { at: START, used: usage(300, 1_000, 900), requests: 42, errors: 3 };
    assert_eq!(Vec::from_iter(found.points.into_values()), [point]);
    assert_eq!(found.kills, [kill(START + 12_000, "2")].into());

    let found = series(samples, &Query { slot: Some("1".into()), ..of_service });
    assert_eq!(found.points[&START], Point { at: START, used: usage(200, 300, 300), requests: 0, errors: 0 });
    assert!(found.kills.is_empty());
}

#[test]
fn a_minute_has_the_mean_cpu_and_the_peak_memory_before_and_after_a_restart() {
    let (data, samples) = store();
    record_example(&samples);
    assert_example(&samples);

    samples.flush(START + 50_000).unwrap();
    assert!(!data.path().join(DIRECTORY).exists(), "the minute has not ended, and nothing else was recorded");

    samples.flush_all(START + 50_000).unwrap();
    assert_example(&samples);
    assert_example(&Samples::in_data_directory(data.path()));
}

#[test]
fn format_1_is_written_and_read() {
    let (data, samples) = store();
    record_example(&samples);
    samples.flush(START + MINUTE_MS).unwrap();
    let path = data.path().join("samples/490896.v1");
    assert_eq!(fs::read_to_string(&path).unwrap() + &line::encode_dropped("default", START / MINUTE_MS), FIXTURE);

    fs::write(&path, FIXTURE).unwrap();
    fs::write(path.with_extension("v2"), FIXTURE).unwrap();
    assert_example(&samples);
    assert!(samples.read(&query(web(), START)).unwrap().has_dropped);
}

#[test]
fn another_generation_namespace_or_service_gets_nothing() {
    let (_data, samples) = store();
    live_minute(&samples, 0).unwrap();
    samples.record_usage(START + MINUTE_MS, web(), &[task("1", 10, 100)]);

    let others = [
        ServiceId { generation: 2, ..web() },
        ServiceId { app: "sho".into(), ..web() },
        id("other", "web"),
        id("default", "we"),
    ];
    for other in others {
        assert_eq!(samples.read(&query(other, START + HOUR_MS)).unwrap(), Found::default());
    }
    assert_eq!(minutes(&samples, START + HOUR_MS), [0, 1]);
}

#[test]
fn a_minute_that_a_restart_splits_counts_its_tasks_and_kills_once() {
    let (data, _) = store();
    for memory_bytes in [500, 400] {
        let samples = Samples::in_data_directory(data.path());
        samples.record_usage(START, web(), &[task("1", 10, memory_bytes)]);
        samples.record_requests(START, web(), 5, 0);
        samples.record_kill(START, web(), kill(START - HOUR_MS, "1"));
        samples.flush_all(START).unwrap();
    }

    let found = series(&Samples::in_data_directory(data.path()), &query(web(), START));
    assert_eq!(found.points[&START], Point { at: START, used: usage(10, 500, 500), requests: 10, errors: 0 });
    assert_eq!(found.kills.len(), 1);
}

#[test]
fn damage_loses_only_the_lines_that_it_touches() {
    let (data, samples) = store();
    (0..3).for_each(|minute| live_minute(&samples, minute).unwrap());
    let path = files(&data).remove(0);
    let good = fs::read(&path).unwrap();
    let intact = series(&samples, &query(web(), START + HOUR_MS)).points;

    for index in 0..good.len() {
        let mut flipped = good.clone();
        flipped[index] ^= 1 << (index % 8);
        fs::write(&path, flipped).unwrap();
        let points = series(&samples, &query(web(), START + HOUR_MS)).points;
        assert!(points.len() >= 2 && points.iter().all(|(at, point)| intact[at] == *point), "byte {index}");
    }

    fs::write(&path, &good[..good.len() - 20]).unwrap();
    live_minute(&samples, 3).unwrap();
    assert_eq!(minutes(&samples, START + HOUR_MS), [0, 1, 3]);
}

#[test]
fn a_failing_disk_loses_only_its_minutes() {
    let (data, samples) = store();
    let obstacle = data.path().join("samples/490896.v1");
    fs::create_dir_all(&obstacle).unwrap();
    assert!(live_minute(&samples, 0).is_err());

    fs::remove_dir(&obstacle).unwrap();
    live_minute(&samples, 1).unwrap();
    assert_eq!(minutes(&samples, START + HOUR_MS), [1]);
}

#[test]
fn memory_stays_bounded_without_a_flush() {
    let (_data, samples) = store();
    for minute in 0..50 {
        samples.record_usage(START + minute * MINUTE_MS, web(), &[task("1", 10, 100)]);
    }
    assert_eq!(minutes(&samples, START + HOUR_MS), [45, 46, 47, 48, 49]);
}

#[test]
fn a_whole_day_stays_and_older_files_go_even_without_new_samples() {
    let (data, samples) = store();
    (0..30 * 60).for_each(|minute| live_minute(&samples, minute).unwrap());
    assert_eq!(minutes(&samples, START + 30 * HOUR_MS), Vec::from_iter(6 * 60..30 * 60));
    assert_eq!(files(&data).len(), FILES_MAX);

    samples.flush(START + 55 * HOUR_MS).unwrap();
    assert!(files(&data).is_empty());
}

#[test]
fn a_wrong_clock_keeps_the_files_bounded_and_a_brief_one_loses_nothing() {
    let (data, samples) = store();
    live_minute(&samples, 0).unwrap();
    samples.record_usage(5, web(), &[task("1", 10, 100)]);
    samples.flush(MINUTE_MS).unwrap();
    live_minute(&samples, 2).unwrap();
    assert_eq!(minutes(&samples, START + HOUR_MS), [0, 2]);

    for hour in (1..100).rev() {
        live_minute(&samples, hour * 60).unwrap();
        assert!(files(&data).len() <= FILES_MAX);
    }
}

#[test]
fn a_crowded_namespace_displaces_no_other_and_learns_of_its_loss() {
    let (data, samples) = store();
    let crowd = || {
        for number in 0..1_000 {
            samples.record_usage(START, id("crowd", &format!("s{number:03}")), &[task("1", 10, 100)]);
        }
        samples.record_usage(START, web(), &[task("1", 10, 100)]);
        samples.flush(START + MINUTE_MS)
    };
    crowd().unwrap();
    let size = || fs::metadata(&files(&data)[0]).unwrap().len();
    assert!(size().abs_diff(MINUTE_BYTES_MAX as u64) < 200, "{}", size());

    for (id, expected) in [(web(), (1, false)), (id("crowd", "s000"), (1, true)), (id("crowd", "s999"), (0, true))] {
        let found = samples.read(&query(id, START)).unwrap();
        assert_eq!((found.services.len(), found.has_dropped), expected);
    }

    // A clock that stands still writes to one file for ever.
    let written = (0..100).take_while(|_| crowd().is_ok()).count();
    assert!((60..100).contains(&written) && size() <= FILE_BYTES_MAX);
}

#[test]
fn machines_add_up_and_the_largest_task_keeps_its_limit() {
    let query = query(web(), START);
    let small = Usage { task_memory_limit_bytes: Some(7), ..usage(1, 10, 5).unwrap() };
    let mut sum = Series::default();
    for used in [usage(2, 30, 20), None, Some(small)] {
        let points = [START, START + HOUR_MS].map(|at| Point { at, used, requests: 3, errors: 1 });
        sum.add_machine(&query, points.into(), []);
    }

    let expected = Point { at: START, used: usage(3, 40, 20), requests: 9, errors: 3 };
    assert_eq!(Vec::from_iter(sum.points.into_values()), [expected]);
}
