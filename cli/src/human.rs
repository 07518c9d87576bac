//! Formats and parses sizes, durations and times.

use std::time::Duration;

use jiff::Timestamp;
use rialto_primitives::{decimal, parse_duration_ms};
pub use rialto_protocol::model::format::count;
use rialto_protocol::model::format::dimension;
use rialto_protocol::model::resources::{
    CPU_MILLIS, DISK_BYTES, GPU_SHARE, MEMORY_BYTES, SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES,
};

/// Formats bytes in the largest unit that gives at least 1: `64 MiB`, `1.5 GiB`.
pub fn bytes(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    let mut unit = 0;
    let mut rest = bytes as f64;
    while rest >= 1024.0 && unit + 1 < units.len() {
        rest /= 1024.0;
        unit += 1;
    }
    let shown = format!("{rest:.1}");
    format!("{} {}", shown.strip_suffix(".0").unwrap_or(&shown), units[unit])
}

/// Formats millicores as cores: `0.5`, `2`.
pub fn cores(millis: u64) -> String {
    decimal(millis, 3)
}

/// Formats an exit code, with its signal if it has one: `1`, `143, SIGTERM`.
pub fn exit(code: i32) -> String {
    match nix::sys::signal::Signal::try_from(code.wrapping_sub(128)) {
        Ok(signal) if code > 128 => format!("{code}, {}", signal.as_str()),
        _ => code.to_string(),
    }
}

/// Formats seconds in one unit: `42s`, `7m`, `3h`, `5d`.
pub fn seconds(seconds: u64) -> String {
    match seconds {
        0..=119 => format!("{seconds}s"),
        120..=7_199 => format!("{}m", seconds / 60),
        7_200..=172_799 => format!("{}h", seconds / 3_600),
        _ => format!("{}d", seconds / 86_400),
    }
}

/// Formats a timeout exactly: `0.5 s`, `300 s`.
pub fn timeout(timeout: Duration) -> String {
    format!("{} s", decimal(timeout.as_millis() as u64, 3))
}

/// Formats a code of the API, such as `over_budget`, as words.
pub fn words(code: &str) -> String {
    code.replace('_', " ")
}

/// Puts the resources in the reasons of pending tasks into words: `2 × full: memory_bytes` becomes `2 × full: memory`.
/// Peers store those reasons and serve them as JSON, so only the text for people changes.
pub fn reasons(text: &str) -> String {
    let mut text = text.to_owned();
    for lead in ["too small", "full", "hard limit"] {
        for name in [CPU_MILLIS, MEMORY_BYTES, SPARE_CPU_MILLIS, SPARE_MEMORY_BYTES, DISK_BYTES, GPU_SHARE] {
            text = text.replace(&format!("{lead}: {name}"), &format!("{lead}: {}", dimension(name)));
        }
    }
    text
}

/// Formats a time of the API as all tables and text views show it: RFC 3339 in UTC, to the second. [`moment`] parses
/// that. Text that is not a time is returned as it is.
pub fn time(at: &str) -> String {
    at.parse::<Timestamp>().map_or_else(|_| at.into(), |at| format!("{at:.0}"))
}

/// Formats the age of `at` at `now`, which is the peer's clock in Unix milliseconds. Returns `None` if `at` is not RFC
/// 3339.
pub fn age(at: &str, now: u64) -> Option<String> {
    let at = at.parse::<Timestamp>().ok()?.as_millisecond();
    let now = i64::try_from(now).ok()?;
    // Machine clocks may differ, so clamp the age to zero.
    Some(seconds(u64::try_from(now.saturating_sub(at)).unwrap_or(0) / 1000))
}

/// A relative or absolute point in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// This long before now.
    Ago(Duration),
    /// Unix milliseconds.
    At(u64),
}

impl Moment {
    /// Converts to Unix milliseconds, given the current time.
    pub fn ms(self, now: u64) -> u64 {
        match self {
            Moment::Ago(ago) => now.saturating_sub(ago.as_millis() as u64),
            Moment::At(ms) => ms,
        }
    }
}

/// Parses an age such as `10m`, an RFC 3339 time, or Unix seconds.
///
/// # Errors
///
/// A message that describes the expected format.
pub fn moment(text: &str) -> Result<Moment, String> {
    if let Ok(seconds) = text.parse::<u64>() {
        return Ok(Moment::At(seconds.saturating_mul(1000)));
    }
    if let Ok(at) = text.parse::<Timestamp>() {
        return Ok(Moment::At(u64::try_from(at.as_millisecond()).unwrap_or(0)));
    }
    let wrong = |_| format!("'{text}' is not a time; expected a value such as 10m or 2026-11-22T10:00:00Z");
    duration(text).map(Moment::Ago).map_err(wrong)
}

/// Formats the time of a line of a log, given in Unix milliseconds, as RFC 3339 with milliseconds.
pub fn stamp(ms: u64) -> String {
    let at = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
    at.map_or_else(|| ms.to_string(), |at| format!("{at:.3}"))
}

/// Parses a duration such as `30s`, `5m`, `24h`, `7d`, `500ms` or `1h30m`.
///
/// # Errors
///
/// A message that describes the expected format.
pub fn duration(text: &str) -> Result<Duration, String> {
    let wrong = || format!("'{text}' is not a positive duration; expected a value such as 30s, 5m or 24h");
    match parse_duration_ms(text).ok_or_else(wrong)? {
        0 => Err(wrong()),
        // More than a year is probably a typo. The limit also keeps deadlines from overflowing.
        ms if ms > 366 * 86_400_000 => Err(format!("'{text}' is longer than a year")),
        ms => Ok(Duration::from_millis(ms)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_resources_of_reasons_are_put_into_words() {
        let shown = reasons("2 × full: memory_bytes; 1 × too small: cpu_millis; set `memory_bytes`");
        assert_eq!(shown, "2 × full: memory; 1 × too small: cpu; set `memory_bytes`");
    }

    #[test]
    fn sizes_are_short() {
        for (size, shown) in
            [(0, "0 B"), (1023, "1023 B"), (64 << 20, "64 MiB"), (3 << 29, "1.5 GiB"), (u64::MAX, "16 EiB")]
        {
            assert_eq!(bytes(size), shown);
        }
        for (millis, shown) in [(0, "0"), (500, "0.5"), (2000, "2"), (1250, "1.25"), (10_000, "10")] {
            assert_eq!(cores(millis), shown);
        }
    }

    #[test]
    fn moments_are_ages_or_times() {
        assert_eq!(moment("10m"), Ok(Moment::Ago(Duration::from_secs(600))));
        assert_eq!(moment("2026-01-01T00:00:00Z"), Ok(Moment::At(1_767_225_600_000)));
        assert_eq!(moment("1767225600"), Ok(Moment::At(1_767_225_600_000)));
        assert_eq!(Moment::Ago(Duration::from_secs(2)).ms(5_000), 3_000);
        assert_eq!(stamp(1_767_225_600_250), "2026-01-01T00:00:00.250Z");
        assert!(moment("yesterday").is_err());
        assert_eq!((exit(1).as_str(), exit(143).as_str()), ("1", "143, SIGTERM"));
    }

    #[test]
    fn a_time_is_shown_in_utc_to_the_second_and_can_be_typed_again() {
        for at in ["2026-01-01T00:00:00Z", "2026-01-01T00:00:00.940Z", "2026-01-01T09:00:00+09:00"] {
            assert_eq!(time(at), "2026-01-01T00:00:00Z");
            assert_eq!(moment(&time(at)), Ok(Moment::At(1_767_225_600_000)));
        }
        assert_eq!(time("unknown"), "unknown");
    }

    #[test]
    fn ages_are_short() {
        let now = "2026-01-01T00:10:00Z".parse::<Timestamp>().unwrap().as_millisecond() as u64;
        assert_eq!(age("2026-01-01T00:09:30Z", now).as_deref(), Some("30s"));
        assert_eq!(age("2026-01-01T00:00:00.5Z", now).as_deref(), Some("9m"));
        assert_eq!(age("2025-12-25T00:00:00Z", now).as_deref(), Some("7d"));
        assert_eq!(age("2026-02-01T00:00:00Z", now).as_deref(), Some("0s"));
        assert_eq!(age("yesterday", now), None);
    }

    #[test]
    fn durations_are_parsed() {
        for (text, ms) in [
            ("30s", 30_000),
            ("5m", 300_000),
            ("24h", 86_400_000),
            ("7d", 604_800_000),
            ("500ms", 500),
            ("1h30m", 5_400_000),
            ("1.5h", 5_400_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "0s", "30", "s", "-1s", "1..5h", "1 s", "9999999999999999999s", "3s4", "2y", "999d", "½h"] {
            assert!(duration(text).is_err(), "{text}");
        }
    }
}
