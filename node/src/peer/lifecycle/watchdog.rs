//! Pings the watchdog of systemd while the brain's loop and the runtime make progress.
//!
//! The peer turns the watchdog on and off itself. It is therefore off during a start, a stop and the trial of an upgrade,
//! which can take any time, and under an older program, which sends no pings.

use std::fs;
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use rialto_node_driver::handle::Handle;
use sd_notify::NotifyState;

/// The unit sets this variable, because only a unit that restarts the peer and spares its tasks can use a watchdog.
const VARIABLE: &str = "RIALTO_WATCHDOG_SEC";
/// It is well below the time after which the brain counts as hung, so that no round of a slow brain goes unnoticed.
const INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Keeps the watchdog on until it is dropped. It has its own thread, which goes on while a disk blocks the others.
pub struct Watchdog {
    _running: Sender<()>,
}

impl Watchdog {
    /// Turns off a watchdog from `WatchdogSec=`. A peer that waits for its admission or a repair already counts as started.
    pub fn suspend() {
        if configured_timeout().is_some() {
            set_timeout(Duration::ZERO);
        }
    }

    /// Returns `None` if no service manager asks for pings.
    pub fn start(handle: &Handle) -> Option<Self> {
        let timeout = configured_timeout()?;
        let interval = (timeout / 4).min(INTERVAL_MAX);
        let handle = handle.clone();
        let runtime = tokio::runtime::Handle::current();
        let (running, dropped) = mpsc::channel();

        // The timer ends only if a thread of the runtime is free, and polls for events.
        let probe = move || runtime.spawn(async { tokio::time::sleep(Duration::from_millis(1)).await });
        let watch = move || {
            let mut pending = probe();
            while dropped.recv_timeout(interval) == Err(RecvTimeoutError::Timeout) {
                let runtime_runs = pending.is_finished();
                if runtime_runs {
                    pending = probe();
                }

                // A restart does not make a disk faster, and the kernel might not even end the process.
                if (runtime_runs && !handle.hangs()) || waits_for_disk() {
                    let _ = sd_notify::notify(false, &[NotifyState::Watchdog]);
                }
            }
        };
        if let Err(error) = std::thread::Builder::new().name("watchdog".into()).spawn(watch) {
            tracing::warn!(%error, "cannot start the watchdog, so systemd will not restart this peer if it hangs");
            return None;
        }

        set_timeout(timeout);
        Some(Self { _running: running })
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        set_timeout(Duration::ZERO);
    }
}

/// Zero turns the watchdog off.
fn set_timeout(timeout: Duration) {
    let _ = sd_notify::notify(false, &[NotifyState::Custom(&format!("WATCHDOG_USEC={}", timeout.as_micros()))]);
}

fn configured_timeout() -> Option<Duration> {
    timeout_in(|name| std::env::var(name).ok())
}

/// An operator's `WatchdogSec=` overrides the unit's variable.
fn timeout_in(variable: impl Fn(&str) -> Option<String>) -> Option<Duration> {
    variable("NOTIFY_SOCKET")?;
    let number = |name: &str| variable(name)?.parse::<u64>().ok();
    let timeout = match number("WATCHDOG_USEC") {
        Some(micros) => Duration::from_micros(micros),
        None => Duration::from_secs(number(VARIABLE)?),
    };
    (!timeout.is_zero()).then_some(timeout)
}

/// Whether any thread is in uninterruptible sleep. It may hold a lock that the brain or the runtime waits for.
fn waits_for_disk() -> bool {
    let Ok(threads) = fs::read_dir("/proc/self/task") else { return false };
    threads
        .flatten()
        .any(|thread| fs::read_to_string(thread.path().join("stat")).is_ok_and(|stat| is_uninterruptible(&stat)))
}

/// The state follows the thread's name, which may contain any character.
fn is_uninterruptible(stat: &str) -> bool {
    stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('D'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_service_manager_that_asks_for_it_gets_a_watchdog() {
        for (variables, seconds) in [
            ("RIALTO_WATCHDOG_SEC=120", None),
            ("NOTIFY_SOCKET=/s", None),
            ("NOTIFY_SOCKET=/s RIALTO_WATCHDOG_SEC=120", Some(120)),
            ("NOTIFY_SOCKET=/s RIALTO_WATCHDOG_SEC=0", None),
            ("NOTIFY_SOCKET=/s RIALTO_WATCHDOG_SEC=120 WATCHDOG_USEC=30000000", Some(30)),
        ] {
            let variable = |name: &str| {
                variables.split(' ').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('=')).map(String::from)
            };
            assert_eq!(timeout_in(variable), seconds.map(Duration::from_secs), "{variables}");
        }
    }

    #[test]
    fn a_wait_for_a_disk_differs_from_a_wait_for_a_lock() {
        assert!(is_uninterruptible("7 (brain) D 1 7"));
        assert!(!is_uninterruptible("7 (brain) S 1 7"));
        assert!(!is_uninterruptible("7 (a) D) S 1 7"));
    }
}
