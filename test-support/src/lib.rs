//! Internal: what this crate adds after version 0.1.3 may change in any release.
//!
//! Reports tests that cannot run on this machine, selects the size of a test, and polls for conditions.
//!
//! The Rust test harness has no "skipped" result, so a test that returns early counts as passed. Such a test calls [`skip`]
//! first. The skip is printed and appended to the file named by `RIALTO_SKIP_LOG`, from which `scripts/test` counts it.
//! CI fails unless `.ci/expected-skips` lists the skip.

mod polling;

use std::fmt::Display;
use std::fs::OpenOptions;
use std::io::Write;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt;

pub use polling::{poll, poll_async};

/// Reports that the current test, or a part of it, is skipped. The caller returns afterwards.
pub fn skip(reason: impl Display) {
    let thread = std::thread::current();
    let reason = reason.to_string().replace(['\n', '\t'], " ");
    let line = format!("{}\t{reason}\n", thread.name().unwrap_or("unnamed test"));
    // The harness captures `eprintln!` and hides it when the test passes.
    std::io::stderr().write_all(format!("skipped: {line}").as_bytes()).ok();
    if let Some(path) = std::env::var_os("RIALTO_SKIP_LOG") {
        let log = OpenOptions::new().create(true).append(true).open(path);
        log.and_then(|mut log| log.write_all(line.as_bytes())).expect("cannot append to RIALTO_SKIP_LOG");
    }
}

/// Returns whether the test runs as root. Reports a [`skip`] if it does not.
pub fn require_root() -> bool {
    // The effective user owns a process's directory in `/proc`.
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
    if !is_root {
        skip("the test needs root");
    }
    is_root
}

/// Returns whether `program` is on `PATH`. Reports a [`skip`] if it is not.
pub fn require_program(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).any(|directory| directory.join(program).exists());
    if !found {
        skip(format!("{program} is not installed; run scripts/setup"));
    }
    found
}

/// Builds the command that runs a script of `node/ui-tests`. Reports a [`skip`] if its tools are not installed.
pub fn browser_script(name: &str) -> Option<std::process::Command> {
    let me = std::env::current_exe().ok()?;
    let Some(target) = me.ancestors().find(|directory| directory.join("ui/ready").exists()) else {
        skip("the tools of the dashboard are not installed; run scripts/setup");
        return None;
    };
    if !require_program("chromium") {
        return None;
    }
    let node = Some(target.join("tools/bin/node")).filter(|node| node.exists());
    let mut command = std::process::Command::new(node.unwrap_or_else(|| "node".into()));
    command.arg(format!("{}/../node/ui-tests/{name}", env!("CARGO_MANIFEST_DIR")));
    command.env("RIALTO_UI_TOOLS", target.join("ui"));
    Some(command)
}

/// Selects a test's number of seeds or repetitions: `full` if `RIALTO_FULL_TESTS` is set, as in `make verify`, or else `quick`.
pub fn quick_or_full<T>(quick: T, full: T) -> T {
    if is_set("RIALTO_FULL_TESTS") { full } else { quick }
}

/// The seeds of a sweep: `SEED=N`, `SEEDS=FIRST..LAST`, or else the first `count`. `SEEDS=N` sets that count.
pub fn seeds(count: u64) -> RangeInclusive<u64> {
    let number = |text: &str| text.parse::<u64>().unwrap_or_else(|_| panic!("{text:?} is not a seed"));
    if let Ok(seed) = std::env::var("SEED") {
        return number(&seed)..=number(&seed);
    }
    let text = std::env::var("SEEDS").unwrap_or(count.to_string());
    let (first, last) = text.split_once("..").unwrap_or(("1", &text));
    assert!(number(first) <= number(last), "SEEDS={text} selects no seed");
    number(first)..=number(last)
}

fn is_set(variable: &str) -> bool {
    std::env::var(variable).is_ok_and(|value| !matches!(value.as_str(), "" | "0" | "false"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    #[test]
    fn skips_are_logged() {
        // The test runs itself again in a child process, which has a log of its own.
        if std::env::var_os("IS_SKIPPING_CHILD").is_some() {
            return super::skip("no\ntool");
        }
        let log = std::env::temp_dir().join(format!("rialto-skips-{}", std::process::id()));
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.arg("skips_are_logged").env("IS_SKIPPING_CHILD", "1").env("RIALTO_SKIP_LOG", &log);
        assert!(child.output().unwrap().status.success());

        let logged = std::fs::read_to_string(&log).unwrap();
        std::fs::remove_file(&log).unwrap();
        assert_eq!(logged, "tests::skips_are_logged\tno tool\n");
    }

    #[test]
    fn tests_run_with_debug_assertions_and_overflow_checks() {
        // `cargo test --release` turns both off on purpose.
        if std::env::current_exe().unwrap().ancestors().nth(2).is_some_and(|profile| profile.ends_with("release")) {
            return super::skip("the release profile has no debug assertions");
        }
        assert!(std::panic::catch_unwind(|| debug_assert!(std::hint::black_box(false))).is_err());
        assert!(std::panic::catch_unwind(|| std::hint::black_box(u8::MAX) + 1).is_err());
    }
}
