//! Parses CPU and memory quantities.

use rialto_primitives::parse_size;

/// The maximum number of cores of one task.
const CPUS_MAX: u64 = 100_000;

/// Parses a number of cores (`2`, `0.5`, `.25`) into thousandths. Further digits are dropped.
///
/// # Errors
///
/// Returns a message that describes the expected syntax.
pub fn cpus(text: &str) -> Result<u64, String> {
    let wrong = || format!("invalid number of cores '{}'; use a value such as 0.5 or 2", shown(text));
    let (whole, part) = text.trim().split_once('.').unwrap_or((text.trim(), ""));
    let digits = |s: &str| s.bytes().all(|b| b.is_ascii_digit());
    if (whole.is_empty() && part.is_empty()) || !digits(whole) || !digits(part) || whole.len() > 9 {
        return Err(wrong());
    }
    let whole: u64 = if whole.is_empty() { 0 } else { whole.parse().map_err(|_| wrong())? };
    let millis: u64 = format!("{part:0<3.3}").parse().map_err(|_| wrong())?;
    match whole * 1000 + millis {
        0 => Err("the number of cores must be at least 0.001; omit the key for no limit".into()),
        _ if whole >= CPUS_MAX => Err(format!("more than {CPUS_MAX} cores")),
        millis => Ok(millis),
    }
}

/// Parses a positive size, such as `512m`, `2Gi` or `1.5g`, into bytes. A bare number means bytes.
///
/// # Errors
///
/// Returns a message that describes the expected syntax.
pub fn memory(text: &str) -> Result<u64, String> {
    let wrong = || format!("invalid size '{}'; use a value such as 512m, 2g or 16GiB", shown(text));
    match parse_size(text).ok_or_else(wrong)? {
        0 => Err("the size must be above 0; omit the key for no limit".into()),
        // Some stored and transmitted formats use signed integers.
        bytes if bytes <= i64::MAX as u64 => Ok(bytes),
        _ => Err(format!("the size '{}' is too large", shown(text))),
    }
}

/// The minimum memory that a container needs to start.
const MEMORY_LIMIT_MIN: u64 = 6 << 20;
/// The kernel's smallest CPU quota, in thousandths of a core.
pub(super) const CPU_LIMIT_MIN: u64 = 10;

/// Parses a CPU limit like [`cpus`], with a minimum of 0.01 cores.
///
/// # Errors
///
/// Returns a message that describes the expected value.
pub fn cpus_limit(text: &str) -> Result<u64, String> {
    cpus(text).and_then(|millis| at_least(CPU_LIMIT_MIN, "0.01 cores", millis))
}

/// Parses a memory limit like [`memory`], with a minimum of 6 MiB.
///
/// # Errors
///
/// Returns a message that describes the expected value.
pub fn memory_limit(text: &str) -> Result<u64, String> {
    memory(text).and_then(|bytes| at_least(MEMORY_LIMIT_MIN, "6 MiB", bytes))
}

fn at_least(least: u64, name: &str, amount: u64) -> Result<u64, String> {
    if amount < least { Err(format!("the limit must be at least {name}")) } else { Ok(amount) }
}

/// Truncates user text and replaces its control characters, for use in a message.
pub fn shown(text: &str) -> String {
    let mut short: String = text.chars().take(60).map(|c| if c.is_control() { '\u{fffd}' } else { c }).collect();
    if text.chars().nth(60).is_some() {
        short.push('…');
    }
    short
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cores_are_read_in_thousandths() {
        for (text, millis) in
            [("1", 1000), ("0.5", 500), (".25", 250), ("2.", 2000), ("0.001", 1), ("0.50000", 500), ("12.345", 12345)]
        {
            assert_eq!(cpus(text), Ok(millis), "{text}");
        }
        for text in ["", ".", "0", "0.0", "-1", "1e3", "0.0005", "one", "1,5", "100000", "99999999999999999999", "½"] {
            assert!(cpus(text).is_err(), "{text}");
        }
    }

    #[test]
    fn sizes_are_powers_of_1024() {
        for (text, bytes) in [
            ("1", 1),
            ("10b", 10),
            ("512m", 512 << 20),
            ("512M", 512 << 20),
            ("2g", 2 << 30),
            ("2Gi", 2 << 30),
            ("16GiB", 16 << 30),
            ("1.5g", 3 << 29),
            ("64 MiB", 64 << 20),
            ("1tb", 1 << 40),
        ] {
            assert_eq!(memory(text), Ok(bytes), "{text}");
        }
        for text in ["", "m", ".", "0", "0m", "-5m", "5x", "1.2.3m", "1e9", "999999999999999999t", "٣m"] {
            assert!(memory(text).is_err(), "{text}");
        }
    }
}
