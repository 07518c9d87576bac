//! Assigns this machine's devices to the tasks that claimed them.
//!
//! A device class has units, and a unit is one or more device files. A claim names specific GPUs by number. For any
//! other class it gives a count, and the task gets any free units.

use std::collections::{BTreeMap, BTreeSet};

use rialto_data::model::container::DeviceFile;
use rialto_data::model::resources::{GPU_PREFIX, GPUS};
use serde::{Deserialize, Serialize};

/// The device files of one class.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct DeviceClass {
    /// The device files of each unit.
    pub units: Vec<Vec<String>>,
    /// Device files that every task with a unit also gets.
    #[serde(default)]
    pub shared: Vec<String>,
}

/// One unit of a device class, assigned to a task.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Unit {
    pub class: String,
    pub number: usize,
}

/// Chooses the units for a claim that takes the amounts in `takes`. `used` are the units of other tasks.
///
/// # Errors
///
/// Returns a message that names the class with too few free units.
pub fn units(
    classes: &BTreeMap<String, DeviceClass>,
    takes: &BTreeMap<String, u64>,
    used: &BTreeSet<Unit>,
) -> Result<Vec<Unit>, String> {
    let mut given = Vec::new();
    for (dimension, amount) in takes {
        if let Some(number) = dimension.strip_prefix(GPU_PREFIX) {
            let number: usize = number.parse().unwrap_or(usize::MAX);
            if classes.get(GPUS).is_some_and(|class| number < class.units.len()) {
                given.push(Unit { class: GPUS.into(), number });
            }
        } else if let Some(class) = classes.get(dimension) {
            let all = (0..class.units.len()).map(|number| Unit { class: dimension.clone(), number });
            let free: Vec<Unit> = all.filter(|unit| !used.contains(unit)).take(*amount as usize).collect();
            if (free.len() as u64) < *amount {
                return Err(format!(
                    "not enough {dimension} devices: the task needs {amount} and {} are free",
                    free.len()
                ));
            }
            given.extend(free);
        }
    }
    Ok(given)
}

/// Returns the distinct device files of these units and the environment variables that list them, such as
/// `RIALTO_FPGA=0,3`.
pub fn files(classes: &BTreeMap<String, DeviceClass>, units: &[Unit]) -> (Vec<DeviceFile>, BTreeMap<String, String>) {
    let mut paths = BTreeSet::new();
    let mut variables: BTreeMap<String, String> = BTreeMap::new();
    for unit in units {
        let Some(class) = classes.get(&unit.class) else { continue };
        paths.extend(class.units.get(unit.number).into_iter().flatten().chain(&class.shared).cloned());
        if unit.class == GPUS {
            // The claim has already set the task's GPU variables.
            continue;
        }
        let upper = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        let name = format!("RIALTO_{}", unit.class.chars().map(upper).collect::<String>());
        let numbers = variables.entry(name).or_default();
        if !numbers.is_empty() {
            numbers.push(',');
        }
        *numbers += &unit.number.to_string();
    }
    let file = |path: String| DeviceFile { host: path.clone(), container: path, access: "rw".into() };
    (paths.into_iter().map(file).collect(), variables)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(units: &[&[&str]], shared: &[&str]) -> DeviceClass {
        let words = |all: &[&str]| all.iter().map(|one| one.to_string()).collect::<Vec<_>>();
        DeviceClass { units: units.iter().map(|unit| words(unit)).collect(), shared: words(shared) }
    }

    #[test]
    fn a_claim_gets_free_units() {
        let classes = BTreeMap::from([
            ("fpga".to_string(), class(&[&["/dev/f0"], &["/dev/f1"], &["/dev/f2"]], &["/dev/fctl"])),
            ("gpu".to_string(), class(&[&["/dev/g0"], &["/dev/g1"]], &["/dev/gctl"])),
        ]);
        let takes = |all: &[(&str, u64)]| all.iter().map(|(name, amount)| (name.to_string(), *amount)).collect();
        let unit = |class: &str, number| Unit { class: class.into(), number };
        let used = BTreeSet::from([unit("fpga", 1)]);
        let given = units(&classes, &takes(&[("fpga", 2), ("gpu_milli:1", 500), ("licence", 3)]), &used).unwrap();
        assert_eq!(given, [unit("fpga", 0), unit("fpga", 2), unit("gpu", 1)]);
        assert!(units(&classes, &takes(&[("fpga", 3)]), &used).is_err());
        let (files, variables) = files(&classes, &given);
        let paths: Vec<&str> = files.iter().map(|file| file.host.as_str()).collect();
        assert_eq!(paths, ["/dev/f0", "/dev/f2", "/dev/fctl", "/dev/g1", "/dev/gctl"]);
        assert_eq!(variables, BTreeMap::from([("RIALTO_FPGA".to_string(), "0,2".to_string())]));
    }
}
