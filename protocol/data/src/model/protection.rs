//! When a volume gets snapshots and backups, and how long they stay.

use std::cmp::Reverse;
use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::schedule::Schedule;
use super::snapshots::SNAPSHOTS_MAX;
use super::volume::Named;
use crate::base::codec::is_default;
use crate::base::order::OrderBy;

/// The schedule of snapshots that have none.
const DEFAULT_SCHEDULE: &str = "@daily";
/// The largest number in a [`Retention`].
#[doc(hidden)]
pub const KEPT_MAX: u32 = 10_000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

/// `x-rialto.snapshots` of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct SnapshotPolicy {
    /// A cron expression in UTC. The default is `@daily`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub schedule: String,
    /// Which scheduled snapshots stay. The default is the last 7.
    #[serde(skip_serializing_if = "is_default")]
    pub keep: Retention,
}

/// `x-rialto.backup` of a volume, or the default of a namespace, which fills the fields that a volume leaves empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct BackupPolicy {
    /// The target in restic's syntax: `s3:URL`, `sftp:USER@HOST:PATH` or an absolute path.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub to: String,
    /// The secret with the repository's password and the target's credentials.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret: Option<Named>,
    /// A cron expression in UTC.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub schedule: String,
    #[serde(skip_serializing_if = "is_default")]
    pub keep: Retention,
    /// A command that runs in a task of the volume. Its output is saved instead of the volume's files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dump: Vec<String>,
    /// Exempts the volume from its namespace's default.
    #[serde(skip_serializing_if = "is_default")]
    pub disabled: bool,
}

/// Which snapshots or backups stay. One stays if any field selects it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Retention {
    /// The number of most recent ones.
    #[serde(skip_serializing_if = "is_default")]
    pub last: u32,
    /// The number of hours that keep their last one. Periods without one do not count.
    #[serde(skip_serializing_if = "is_default")]
    pub hourly: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub daily: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub weekly: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub monthly: u32,
}

/// Returns an error message if `cron` is not a valid schedule.
pub fn schedule_fault(cron: &str) -> Option<String> {
    Schedule { cron: cron.into(), ..Schedule::default() }.fault()
}

impl SnapshotPolicy {
    /// Fills in the fields that are not set.
    pub fn with_defaults(mut self) -> Self {
        if self.schedule.is_empty() {
            self.schedule = DEFAULT_SCHEDULE.into();
        }
        if self.keep.is_empty() {
            self.keep = Retention::of_last(7);
        }
        self
    }

    /// Returns an error message if a field that is set is invalid.
    pub fn fault(&self) -> Option<String> {
        let total: u64 = self.keep.counts().iter().map(|(_, count)| u64::from(*count)).sum();
        if total > SNAPSHOTS_MAX as u64 {
            return Some(format!("keep selects up to {total} snapshots; the limit is {SNAPSHOTS_MAX}"));
        }
        Some(&self.schedule).filter(|cron| !cron.is_empty()).and_then(|cron| schedule_fault(cron))
    }
}

impl Retention {
    /// Keeps the `count` most recent ones.
    pub fn of_last(count: u32) -> Self {
        Self { last: count, ..Self::default() }
    }

    /// Whether no field is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Each field with its name.
    pub fn counts(&self) -> [(&'static str, u32); 5] {
        let Self { last, hourly, daily, weekly, monthly } = *self;
        [("last", last), ("hourly", hourly), ("daily", daily), ("weekly", weekly), ("monthly", monthly)]
    }

    /// The field with this name.
    #[doc(hidden)]
    pub fn field(&mut self, name: &str) -> Option<&mut u32> {
        match name {
            "last" => Some(&mut self.last),
            "hourly" => Some(&mut self.hourly),
            "daily" => Some(&mut self.daily),
            "weekly" => Some(&mut self.weekly),
            "monthly" => Some(&mut self.monthly),
            _ => None,
        }
    }

    /// Returns an error message if a number is too large.
    pub fn fault(&self) -> Option<String> {
        let is_large = self.counts().iter().any(|(_, count)| *count > KEPT_MAX);
        is_large.then(|| format!("a number in keep cannot exceed {KEPT_MAX}"))
    }

    /// For each time, in ms since the Unix epoch, whether its snapshot or backup stays. Periods are in UTC, and a week
    /// begins on Monday. An empty retention keeps everything.
    pub fn keeps(&self, times: &[u64]) -> Vec<bool> {
        let mut newest_first: Vec<usize> = (0..times.len()).collect();
        newest_first.order_by_key(|at| Reverse((times[*at], *at)));
        let mut kept = vec![self.is_empty(); times.len()];
        newest_first.iter().take(self.last as usize).for_each(|at| kept[*at] = true);
        // The Unix epoch was a Thursday.
        let periods: [fn(u64) -> u64; 4] = [|ms| ms / HOUR_MS, |ms| ms / DAY_MS, |ms| (ms / DAY_MS + 3) / 7, month_of];
        for (count, period_of) in [self.hourly, self.daily, self.weekly, self.monthly].into_iter().zip(periods) {
            let mut last_of_each = newest_first.clone();
            last_of_each.dedup_by_key(|at| period_of(times[*at]));
            last_of_each.iter().take(count as usize).for_each(|at| kept[*at] = true);
        }
        kept
    }
}

/// Numbers the calendar months.
fn month_of(ms: u64) -> u64 {
    let at = i64::try_from(ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok()).unwrap_or(Timestamp::MAX);
    let date = TimeZone::UTC.to_datetime(at);
    date.year() as u64 * 12 + date.month() as u64
}

/// Writes `7`, or `daily=7,weekly=4`.
impl fmt::Display for Retention {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::of_last(self.last) {
            return write!(out, "{}", self.last);
        }
        let set = self.counts().into_iter().filter(|(_, count)| *count > 0);
        out.write_str(&set.map(|(name, count)| format!("{name}={count}")).collect::<Vec<_>>().join(","))
    }
}

/// Parses `7`, or `daily=7,weekly=4`.
impl FromStr for Retention {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "expected a number from 1 to {KEPT_MAX}, or numbers for last, hourly, daily, weekly and monthly, as in \
                 daily=7,weekly=4"
            )
        };
        let mut keep = Self::default();
        for part in text.split(',') {
            let (name, count) = part.split_once('=').unwrap_or(("last", part));
            *keep.field(name.trim()).ok_or_else(invalid)? = count.trim().parse().map_err(|_| invalid())?;
        }
        if keep.is_empty() || keep.fault().is_some() { Err(invalid()) } else { Ok(keep) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Thursday, 1 January 2026.
    const NEW_YEAR: u64 = 1_767_225_600_000;

    /// The hours after [`NEW_YEAR`] that stay.
    fn kept(keep: &str, hours: &[u64]) -> Vec<u64> {
        let times: Vec<u64> = hours.iter().map(|hour| NEW_YEAR + hour * HOUR_MS).collect();
        let stays = keep.parse::<Retention>().unwrap().keeps(&times);
        hours.iter().zip(stays).filter(|(_, stays)| *stays).map(|(hour, _)| *hour).collect()
    }

    #[test]
    fn each_period_keeps_its_last_one() {
        let days = |count: u64| count * 24;
        let twice_a_day: Vec<u64> = (0..80).map(|half| half * 12).collect();
        let last = days(39) + 12;
        assert_eq!(kept("2", &twice_a_day), [days(39), last]);
        assert_eq!(kept("daily=2", &twice_a_day), [days(38) + 12, last]);
        // 9 February is a Monday.
        assert_eq!(kept("weekly=3", &twice_a_day), [days(31) + 12, days(38) + 12, last]);
        assert_eq!(kept("last=2,monthly=9", &twice_a_day), [days(30) + 12, days(39), last]);
        assert_eq!(kept("hourly=2", &[900, 1, 500]), [900, 500], "empty periods do not count");
        assert_eq!(Retention::default().keeps(&[1, u64::MAX]), [true, true]);
    }

    #[test]
    fn a_retention_is_read_as_it_is_written() {
        for text in ["7", "daily=7,weekly=4", "last=1,monthly=2"] {
            assert_eq!(text.parse::<Retention>().unwrap().to_string(), text);
        }
        for text in ["", "0", "-1", "10001", "yearly=1", "daily=", "daily=0"] {
            assert!(text.parse::<Retention>().is_err(), "{text}");
        }
    }
}
