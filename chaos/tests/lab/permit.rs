//! Lets lab tests run in parallel, except those that measure time.

use std::io::Write;
use std::sync::{PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Instant;

use rialto_chaos::netns::can_build;

/// Marks a test that needs the host's cores for itself. `scripts/test` selects tests by the same text.
const TIMED: &str = "::timed_";

static HOST: RwLock<()> = RwLock::new(());

/// The permission to run a lab. Dropping it prints how long the test took.
pub struct Permit {
    test: String,
    started: Instant,
    _shared: Option<RwLockReadGuard<'static, ()>>,
    _exclusive: Option<RwLockWriteGuard<'static, ()>>,
}

/// Waits until the current test may run. Reports a skip and returns `None` if this host cannot run a lab.
pub fn permit() -> Option<Permit> {
    if let Err(reason) = can_build() {
        rialto_test_support::skip(reason);
        return None;
    }
    // The harness names each thread after its test.
    let test = std::thread::current().name().unwrap_or_default().to_owned();
    let is_timed = test.contains(TIMED);
    // A failed test has removed its lab, so a poisoned lock is harmless.
    let _exclusive = is_timed.then(|| HOST.write().unwrap_or_else(PoisonError::into_inner));
    let _shared = (!is_timed).then(|| HOST.read().unwrap_or_else(PoisonError::into_inner));
    Some(Permit { test, started: Instant::now(), _shared, _exclusive })
}

impl Drop for Permit {
    fn drop(&mut self) {
        let line = format!("    {:5.1} s  {}\n", self.started.elapsed().as_secs_f64(), self.test);
        // The harness captures `eprintln!` and hides it when the test passes.
        std::io::stderr().write_all(line.as_bytes()).ok();
    }
}
