//! Converts unquoted amounts, and warns about other unquoted numbers that Compose reads differently.
//!
//! Rialto keeps the spelling of a variable's number and reads file modes as octal. Compose converts a number first, so that `1.10`
//! becomes `1.1`, `022` becomes `18`, and `mode: 440` is decimal.

use std::collections::BTreeSet;

use super::normalize::each;
use super::parse::Reader;
use super::quantity::shown;
use super::tree::{Node, Position, Value};

/// The position and spelling of each unquoted number in a file's mappings.
pub type Unquoted = BTreeSet<(Position, String)>;

/// Returns the text that Compose makes of an unquoted scalar, if it reads the scalar as a number.
pub fn converted(text: &str) -> Option<String> {
    if !text.starts_with(|c: char| c.is_ascii_digit() || "+-.".contains(c)) {
        return None;
    }
    let text = text.replace('_', "").to_ascii_lowercase();
    let digits = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let prefixed = [("0x", 16), ("0o", 8), ("0b", 2), ("0", 8), ("", 10)].into_iter();
    let mut integers = prefixed.filter_map(|(prefix, radix)| {
        let digits = digits.strip_prefix(prefix).filter(|digits| !digits.starts_with(['+', '-']))?;
        u64::from_str_radix(digits, radix).ok()
    });
    if let Some(integer) = integers.next() {
        return Some(format!("{}{integer}", if text.starts_with('-') && integer > 0 { "-" } else { "" }));
    }
    let float = text.parse::<f64>().ok().filter(|float| float.is_finite())?;
    if float == 0.0 || (1e-4..1e21).contains(&float.abs()) {
        return Some(float.to_string());
    }
    let scientific = format!("{float:e}");
    let (mantissa, exponent) = scientific.split_once('e')?;
    Some(format!("{mantissa}e{:+03}", exponent.parse::<i32>().ok()?))
}

/// The keys of a service whose values are counts or sizes.
const AMOUNTS: &str = "scale cpus cpu_quota cpu_period mem_limit mem_reservation shm_size pids_limit ulimits.* ulimits.*.* \
    healthcheck.retries deploy.replicas deploy.resources.*.* deploy.*.parallelism deploy.restart_policy.max_attempts \
    deploy.placement.max_replicas_per_node ports.[].target ports.[].published volumes.[].tmpfs.size";

/// Writes unquoted amounts such as `1e9`, `1_000` and `0x10` in plain digits.
pub fn convert(root: &mut Node, unquoted: &Unquoted) {
    each(root, "services.*", &mut |service| {
        for path in AMOUNTS.split_whitespace() {
            each(service, path, &mut |node| {
                let written = node.scalar().filter(|text| unquoted.contains(&(node.place, text.to_string())));
                if let Some(plain) = written.and_then(converted) {
                    node.value = Value::Scalar(plain);
                }
            });
        }
    });
}

/// Checks the services of one file, before its variables are interpolated.
pub fn check(reader: &mut Reader, root: &Node, unquoted: &Unquoted) {
    let Some(Value::Map(services)) = root.get("services").map(|services| &services.value) else { return };
    let number = |node: &Node| {
        let text = node.scalar().filter(|text| unquoted.contains(&(node.place, text.to_string())))?;
        Some((shown(text), converted(text)?))
    };
    for service in services {
        for key in ["environment", "labels", "sysctls"] {
            let Some(Value::Map(entries)) = service.value.get(key).map(|node| &node.value) else { continue };
            for entry in entries {
                let Some((written, other)) = number(&entry.value).filter(|(one, other)| one != other) else { continue };
                let message = format!(
                    "Rialto passes {written} as written, but Docker Compose passes {other}; quote the value that you \
                     mean"
                );
                reader.warn(entry.value.place, &format!("services.{}.{key}.{}", service.key, entry.key), message);
            }
        }
        for key in ["configs", "secrets", "volumes"] {
            let Some(Value::List(items)) = service.value.get(key).map(|node| &node.value) else { continue };
            for mode in items.iter().filter_map(|item| item.get("tmpfs").unwrap_or(item).get("mode")) {
                let unchanged = number(mode).filter(|(written, other)| written == other);
                let decimal = unchanged.and_then(|(written, _)| written.parse::<u32>().ok());
                let is_octal = |decimal: &u32| !decimal.to_string().contains(['8', '9']);
                let Some(decimal @ 8..) = decimal.filter(is_octal) else { continue };
                let message = format!(
                    "Rialto reads the mode {decimal} as octal, but Docker Compose reads it as decimal, which is \
                     0{decimal:o}; write the mode that you mean with a leading 0"
                );
                reader.warn(mode.place, &format!("services.{}.{key}.mode", service.key), message);
            }
        }
    }
}
