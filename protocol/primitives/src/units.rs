//! The grammar of durations and sizes, which `docs/reference/units.md` describes. Each caller has its own limits and
//! error messages.
//!
//! A text must keep its value. The values of an app file are part of a revision, so another value restarts tasks.

/// Parses a duration such as `10m`, `1h30m` or `1.5s`, and rounds it up to milliseconds. Every number needs a unit.
pub fn parse_duration_ms(text: &str) -> Option<u64> {
    let mut rest = text;
    let mut total_ns: u128 = 0;
    loop {
        let (number, after) = split_number(rest);
        let (unit, after) = after.split_at(after.find(is_in_number).unwrap_or(after.len()));
        let unit_ns: u128 = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" | "min" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "d" => 86_400_000_000_000,
            "w" => 604_800_000_000_000,
            _ => return None,
        };
        let ns = match number.parse::<u128>() {
            Ok(whole) => whole.checked_mul(unit_ns)?,
            Err(_) => (number.parse::<f64>().ok()? * unit_ns as f64).round() as u128,
        };
        total_ns = total_ns.checked_add(ns)?;
        if after.is_empty() {
            return total_ns.div_ceil(1_000_000).try_into().ok();
        }
        rest = after;
    }
}

/// Parses a size such as `4096`, `512m`, `2Gi` or `1.5 GiB`, and rounds it down to bytes. All units are powers of 1024.
pub fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = split_number(text.trim());
    let unit: u64 = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "kb" | "ki" | "kib" => 1 << 10,
        "m" | "mb" | "mi" | "mib" => 1 << 20,
        "g" | "gb" | "gi" | "gib" => 1 << 30,
        "t" | "tb" | "ti" | "tib" => 1 << 40,
        _ => return None,
    };
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole: u64 = if whole.is_empty() && !fraction.is_empty() { 0 } else { whole.parse().ok()? };
    // Long multiplication is exact for any number of digits.
    let mut carry = 0;
    for digit in fraction.chars().rev() {
        carry = (u64::from(digit.to_digit(10)?) * unit + carry) / 10;
    }
    whole.checked_mul(unit)?.checked_add(carry)
}

fn split_number(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c| !is_in_number(c)).unwrap_or(text.len()))
}

fn is_in_number(c: char) -> bool {
    c.is_ascii_digit() || c == '.'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_add_their_parts_and_round_up() {
        for (text, ms) in [
            ("0s", 0),
            ("1ns", 1),
            ("500us500µs1μs", 2),
            ("1.1s", 1_100),
            (".5m", 30_000),
            ("2.s", 2_000),
            ("5min", 300_000),
            ("1h30m", 5_400_000),
            ("1d1w", 8 * 86_400_000),
            ("18446744073709551615ms", u64::MAX),
        ] {
            assert_eq!(parse_duration_ms(text), Some(ms), "{text}");
        }
        for text in ["", "0", "30", "s", ".s", "-1s", "+1s", "1..5s", "1 s", "1m 5s", "3s4", "1H", "1e3s", "½h"] {
            assert_eq!(parse_duration_ms(text), None, "{text}");
        }
    }

    #[test]
    fn sizes_are_binary_and_round_down() {
        for (text, bytes) in [
            ("0", 0),
            ("1.5", 1),
            ("10b", 10),
            (".5k", 512),
            ("2.k", 2_048),
            (" 64 MiB ", 64 << 20),
            ("2Gi", 2 << 30),
            ("2GB", 2 << 30),
            ("0.1g", 107_374_182),
            ("1.999999999999t", (2 << 40) - 2),
            ("1.500000000000000000000000000000000000000000g", 3 << 29),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse_size(text), Some(bytes), "{text}");
        }
        for text in ["", ".", "g", "-1", "+1", "1x", "1i", "1.2.3m", "1e3m", "1g1m", "infg", "٣m"] {
            assert_eq!(parse_size(text), None, "{text}");
        }
    }

    #[test]
    fn an_overflow_is_refused() {
        for digits in [20, 38, 400] {
            let number = "9".repeat(digits);
            assert_eq!(parse_duration_ms(&format!("{number}w{number}.5w")), None);
            assert_eq!(parse_size(&number), None);
        }
        assert_eq!(parse_duration_ms("18446744073709551615ms1ns"), None);
        assert_eq!(parse_size("16777216t"), None);
    }
}
