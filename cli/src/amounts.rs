//! Reads and writes lists of resource amounts, such as `cpus=12,memory=32g`.

use rialto_protocol::api::AmountChanges;
use rialto_protocol::compose::{cpus, memory};
use rialto_protocol::model::Resources;
use rialto_protocol::model::resources::{CPU_MILLIS, DISK_BYTES, GPU_SHARE, MEMORY_BYTES};

use crate::human;

/// The keyword that removes one amount, or all.
pub const NONE: &str = "none";

type Parser = fn(&str) -> Result<u64, String>;

/// Parses `NAME=AMOUNT,…`. The result is empty only for [`NONE`].
pub fn parse(text: &str) -> Result<AmountChanges, String> {
    let mut changes = AmountChanges::new();
    for pair in text.split(',').filter(|_| text != NONE) {
        let (name, amount) = pair.split_once('=').ok_or("expected NAME=AMOUNT, as in cpus=12,memory=32g")?;
        let (name, amount) = (name.trim(), amount.trim());
        let (dimension, read): (&str, Parser) = match name {
            "cpus" | "cpu" => (CPU_MILLIS, cpus),
            "memory" | "mem" => (MEMORY_BYTES, memory),
            "disk" => (DISK_BYTES, memory),
            // GPUs are counted in thousandths, as cores are.
            "gpus" | "gpu" => (GPU_SHARE, cpus),
            custom => (custom, count),
        };
        let amount = match amount {
            NONE => None,
            "0" => Some(0),
            amount => Some(read(amount).map_err(|message| format!("{name}: {message}"))?),
        };
        if changes.insert(dimension.into(), amount).is_some() {
            return Err(format!("{name} is given twice"));
        }
    }
    Ok(changes)
}

fn count(text: &str) -> Result<u64, String> {
    text.parse().map_err(|_| "expected a whole number".into())
}

/// Formats amounts for a table.
pub fn show(amounts: &Resources) -> String {
    let pairs = amounts.0.iter().map(|(name, amount)| show_one(name, *amount));
    pairs.map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(", ")
}

/// Formats one dimension's name and amount as users write them.
pub fn show_one(dimension: &str, amount: u64) -> (&str, String) {
    match dimension {
        CPU_MILLIS => ("cpus", human::cores(amount)),
        MEMORY_BYTES => ("memory", human::bytes(amount)),
        DISK_BYTES => ("disk", human::bytes(amount)),
        GPU_SHARE => ("gpus", human::cores(amount)),
        custom => (custom, amount.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_have_the_units_of_an_app_file() {
        let parsed = parse("cpus=1.5,memory=32g,disk=none,gpus=0,licence=3").unwrap();
        let expected = [
            ("cpu_millis", Some(1_500)),
            ("disk_bytes", None),
            ("gpu_milli", Some(0)),
            ("licence", Some(3)),
            ("memory_bytes", Some(32 << 30)),
        ];
        assert_eq!(parsed, expected.map(|(name, amount)| (name.to_string(), amount)).into());
        assert_eq!(parse("none"), Ok(AmountChanges::new()));
        for invalid in ["", "cpus", "cpus=", "cpus=-1", "memory=lots", "licence=1.5", "cpus=1,cpu=2", "cpus=1,"] {
            assert!(parse(invalid).is_err(), "{invalid:?}");
        }
    }
}
