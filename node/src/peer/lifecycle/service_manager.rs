//! Requests more time from systemd while tasks use their grace periods, or while a backup is restored.

use std::time::Duration;

/// The time that the peer needs to exit after its last task.
const MARGIN: Duration = Duration::from_secs(60);

/// Extends the unit's start or stop timeout by `remaining`. Does nothing outside systemd.
pub fn extend_timeout(remaining: Duration) {
    // The library's own variant holds at most 71 minutes.
    let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Custom(&extension(remaining))]);
}

fn extension(remaining: Duration) -> String {
    format!("EXTEND_TIMEOUT_USEC={}", remaining.saturating_add(MARGIN).as_micros())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_extension_covers_a_grace_period_of_one_day() {
        assert_eq!(extension(Duration::from_secs(86_400)), "EXTEND_TIMEOUT_USEC=86460000000");
    }
}
