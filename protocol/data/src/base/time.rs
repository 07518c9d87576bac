//! The current time as an input value, and RFC 3339 formatting in UTC. The brain never reads a clock itself.

/// The current time, as read by the driver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Now {
    /// A monotonic clock, in milliseconds from an arbitrary origin.
    pub ms: u64,
    /// The wall clock, in milliseconds since the Unix epoch. It is used only for timestamps and ages.
    pub wall: u64,
}

/// The longest round trip that timeouts follow, in ms. It bounds every result of [`wait_ms`].
pub const ROUND_TRIP_MS_MAX: u64 = 2_000;

/// How long to wait for another machine, in ms: `round_trips` times its round trip, and at least `least_ms`.
pub fn wait_ms(least_ms: u64, round_trips: u64, round_trip_ms: u64) -> u64 {
    least_ms.max(round_trips.saturating_mul(round_trip_ms.min(ROUND_TRIP_MS_MAX)))
}

/// Formats milliseconds since the Unix epoch as `2026-11-22T07:14:01.250Z`.
///
/// The digits are written directly for speed, because every row of a list has several timestamps.
pub fn rfc3339(wall_ms: u64) -> String {
    let (days, ms) = (wall_ms / 86_400_000, wall_ms % 86_400_000);
    let (year, month, day) = civil(days as i64);
    let (hour, minute, second, ms) = (ms / 3_600_000, ms / 60_000 % 60, ms / 1000 % 60, ms % 1000);
    let mut text = String::with_capacity(24);
    let parts = [(year as u64, 4, '-'), (month as u64, 2, '-'), (day as u64, 2, 'T')];
    let times = [(hour, 2, ':'), (minute, 2, ':'), (second, 2, '.'), (ms, 3, 'Z')];
    for (number, width, end) in parts.into_iter().chain(times) {
        (0..width).rev().for_each(|place| text.push(char::from(b'0' + (number / 10u64.pow(place) % 10) as u8)));
        text.push(end);
    }
    text
}

/// The proleptic Gregorian date of a day since 1970-01-01 (Howard Hinnant, `civil_from_days`).
fn civil(days: i64) -> (i64, i64, i64) {
    let shifted = days + 719_468;
    let era = shifted.div_euclid(146_097);
    let of_era = shifted.rem_euclid(146_097);
    let year_of_era = (of_era - of_era / 1_460 + of_era / 36_524 - of_era / 146_096) / 365;
    let of_year = of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let shifted_month = (5 * of_year + 2) / 153;
    let day = of_year - (153 * shifted_month + 2) / 5 + 1;
    let month = if shifted_month < 10 { shifted_month + 3 } else { shifted_month - 9 };
    (year_of_era + era * 400 + i64::from(month <= 2), month, day)
}

#[cfg(test)]
mod tests {
    use super::rfc3339;

    #[test]
    fn timestamps_are_formatted_as_rfc_3339() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_795_331_641_250, "2026-11-22T07:14:01.250Z"),
        ] {
            assert_eq!(rfc3339(ms), text);
        }
    }
}
