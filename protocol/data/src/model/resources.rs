//! Resources, as an open map of named dimensions.
//!
//! The market only compares and subtracts amounts; each machine interprets them. Any name not defined here is a
//! countable resource that a machine declares, such as `licence: 2`.
//!
//! GPUs are requested in one form and allocated in another. A machine lists each GPU as a dimension in thousandths,
//! such as `gpu_milli:0: 1000`. A task requests whole GPUs on one machine (`gpu: 2`) or a share of a single GPU
//! (`gpu_milli: 250`). The machine *binds* the request to specific GPUs when it makes a reservation. Reservations,
//! claims and usage totals contain only bound dimensions.

use std::collections::BTreeMap;
use std::ops::Bound;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Thousandths of a CPU core.
pub const CPU_MILLIS: &str = "cpu_millis";
/// Bytes of memory.
pub const MEMORY_BYTES: &str = "memory_bytes";
/// Among the limits that the executor gets for a task: its memory reservation, in bytes and in thousandths of the
/// machine's memory.
#[doc(hidden)]
pub const RESERVED_MEMORY_BYTES: &str = "reserved_memory_bytes";
#[doc(hidden)]
pub const RESERVED_MEMORY_PERMILLE: &str = "reserved_memory_permille";
/// What a spare task has instead of [`CPU_MILLIS`].
pub const SPARE_CPU_MILLIS: &str = "spare_cpu_millis";
/// What a spare task has instead of [`MEMORY_BYTES`].
pub const SPARE_MEMORY_BYTES: &str = "spare_memory_bytes";
/// Bytes of disk space for tasks. A task's reservation is accounted but not enforced.
pub const DISK_BYTES: &str = "disk_bytes";
/// The prefix of host port dimensions. Every machine implicitly has one unit of each port.
pub const PORT_PREFIX: &str = "port:";
/// The first name that sorts after all port dimensions.
const AFTER_PORTS: &str = "port;";
/// In a request: a number of whole GPUs.
pub const GPUS: &str = "gpu";
/// In a request: thousandths of any single GPU.
pub const GPU_SHARE: &str = "gpu_milli";
/// The prefix of the dimensions that each represent one GPU of a machine, in thousandths.
pub const GPU_PREFIX: &str = "gpu_milli:";
/// A whole GPU, in thousandths.
pub const GPU_WHOLE: u64 = 1000;
/// The maximum number of GPUs per machine. Further GPUs are ignored.
pub const GPUS_MAX: usize = 64;

/// Amounts by dimension. An unlisted dimension is zero, except that every machine has one unit of each port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Resources(pub BTreeMap<String, u64>);

impl Resources {
    /// Creates resources with the two dimensions that every task needs.
    pub fn of(cpu_millis: u64, memory_bytes: u64) -> Self {
        Self(BTreeMap::from([(CPU_MILLIS.into(), cpu_millis), (MEMORY_BYTES.into(), memory_bytes)]))
    }

    /// The name of a port's dimension.
    pub fn port(number: u16) -> String {
        format!("{PORT_PREFIX}{number}")
    }

    /// The amount of one dimension.
    pub fn get(&self, name: &str) -> u64 {
        self.0.get(name).copied().unwrap_or(0)
    }

    /// Sets one dimension.
    pub fn set(&mut self, name: impl Into<String>, amount: u64) {
        self.0.insert(name.into(), amount);
    }

    /// Adds `other`, saturating on overflow.
    pub fn add(&mut self, other: &Resources) {
        for (name, amount) in &other.0 {
            let sum = self.0.entry(name.clone()).or_default();
            *sum = sum.saturating_add(*amount);
        }
    }

    /// Subtracts `other` and removes the dimensions that reach zero.
    pub fn sub(&mut self, other: &Resources) {
        for (name, amount) in &other.0 {
            if let Some(left) = self.0.get_mut(name) {
                *left = left.saturating_sub(*amount);
                if *left == 0 {
                    self.0.remove(name);
                }
            }
        }
    }

    /// Replaces `before` bytes of the disk space with `after` bytes.
    #[doc(hidden)]
    pub fn resize_disk(&mut self, before: u64, after: u64) {
        match self.get(DISK_BYTES).saturating_sub(before).saturating_add(after) {
            0 => self.0.remove(DISK_BYTES),
            bytes => self.0.insert(DISK_BYTES.into(), bytes),
        };
    }

    /// This total without the ports that `need` does not name. A machine's total can have a port for each of its
    /// tasks, and those ports do not decide whether `need` fits. The cost does not depend on their number.
    #[doc(hidden)]
    pub fn relevant_to(&self, need: &Resources) -> Resources {
        let before = self.0.range::<str, _>((Bound::Unbounded, Bound::Excluded(PORT_PREFIX)));
        let ports = need.0.keys().filter(|name| name.starts_with(PORT_PREFIX));
        let ports = ports.filter_map(|name| self.0.get_key_value(name));
        let after = self.0.range::<str, _>((Bound::Included(AFTER_PORTS), Bound::Unbounded));
        Self(before.chain(ports).chain(after).map(|(name, amount)| (name.clone(), *amount)).collect())
    }

    /// The minimum of each dimension.
    pub fn least(&self, other: &Resources) -> Resources {
        let both = self.0.iter().filter_map(|(name, amount)| Some((name.clone(), *amount.min(other.0.get(name)?))));
        Self(both.filter(|(_, amount)| *amount > 0).collect())
    }

    /// The maximum of each dimension.
    pub fn most(&self, other: &Resources) -> Resources {
        let mut most = self.clone();
        for (name, amount) in &other.0 {
            let held = most.0.entry(name.clone()).or_default();
            *held = (*held).max(*amount);
        }
        most
    }

    /// The first dimension in which `need` exceeds this capacity minus `used`. `None` if it fits.
    pub fn lacks(&self, used: &Resources, need: &Resources) -> Option<String> {
        need.0.iter().find(|(name, amount)| self.free(used, name) < **amount).map(|(name, _)| name.clone())
    }

    /// The number of copies of `need` that fit into this capacity minus `used`, up to `most`. For a request with both
    /// whole GPUs and a share, the result is an upper bound.
    pub fn copies(&self, used: &Resources, need: &Resources, most: u32) -> u32 {
        let mut copies = most;
        for (name, amount) in need.0.iter().filter(|(_, amount)| **amount > 0) {
            let of_this = match name.as_str() {
                GPU_SHARE => self.gpus(used).map(|(_, free)| free / amount).sum(),
                _ => self.free(used, name) / amount,
            };
            copies = copies.min(of_this.min(u64::from(most)) as u32);
            if copies == 0 {
                break;
            }
        }
        copies
    }

    /// The free amount of one dimension. For `gpu` this is the number of completely free GPUs, and for `gpu_milli` the
    /// largest free share of one GPU. For a spare dimension it is an upper bound, because only the machine knows what
    /// its ordinary tasks use.
    pub fn free(&self, used: &Resources, name: &str) -> u64 {
        let capacity = match name {
            GPUS => return self.gpus(used).filter(|(_, free)| *free >= GPU_WHOLE).count() as u64,
            GPU_SHARE => return self.gpus(used).map(|(_, free)| free).max().unwrap_or(0),
            SPARE_CPU_MILLIS => self.get(CPU_MILLIS),
            SPARE_MEMORY_BYTES => self.get(MEMORY_BYTES) - super::spare::memory_margin(self.get(MEMORY_BYTES)),
            port if port.starts_with(PORT_PREFIX) => 1,
            other => self.get(other),
        };
        capacity.saturating_sub(used.get(name))
    }

    /// The GPUs in this capacity, by name, with the thousandths that `used` leaves free.
    pub fn gpus<'a>(&'a self, used: &'a Resources) -> impl Iterator<Item = (&'a str, u64)> {
        let listed = self.0.range::<str, _>((Bound::Included(GPU_PREFIX), Bound::Unbounded));
        let own = listed.take_while(|(name, _)| name.starts_with(GPU_PREFIX)).take(GPUS_MAX);
        own.map(|(name, all)| (name.as_str(), (*all).min(GPU_WHOLE).saturating_sub(used.get(name))))
    }

    /// Whether a capacity includes GPUs, or a bound request uses one.
    pub fn has_gpus(&self) -> bool {
        self.gpus(&Resources::default()).next().is_some()
    }

    /// This request without its unbound GPU dimensions.
    pub fn without_gpus(&self) -> Resources {
        let mut plain = self.clone();
        plain.0.retain(|name, _| name != GPUS && name != GPU_SHARE);
        plain
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scarcest_dimension_decides_how_many_copies_fit() {
        let capacity = Resources::of(2000, 1000);
        let need = Resources::of(100, 300);
        assert_eq!(capacity.copies(&Resources::default(), &need, 10), 3);
        assert_eq!(capacity.lacks(&Resources::of(1950, 0), &need), Some(CPU_MILLIS.into()));
        assert_eq!(capacity.lacks(&Resources::of(0, 0), &need), None);
    }

    #[test]
    fn gpus_are_whole_or_shares_of_a_single_one() {
        let mut capacity = Resources::of(9000, 9000);
        (0..3).for_each(|n| capacity.set(format!("{GPU_PREFIX}{n}"), GPU_WHOLE));
        let used = Resources(BTreeMap::from([(format!("{GPU_PREFIX}1"), 400), (format!("{GPU_PREFIX}2"), 700)]));
        let ask = |name: &str, amount| Resources(BTreeMap::from([(name.to_string(), amount)]));
        let copies = |name, amount| capacity.copies(&used, &ask(name, amount), 99);
        assert_eq!(copies(GPUS, 1), 1);
        assert_eq!(copies(GPUS, 2), 0);
        assert_eq!(copies(GPU_SHARE, 300), 3 + 2 + 1);
        assert_eq!(copies(GPU_SHARE, 1100), 0);
        assert_eq!(capacity.lacks(&used, &ask(GPUS, 2)), Some(GPUS.into()));
        assert_eq!(capacity.lacks(&used, &ask(GPU_SHARE, 1000)), None);
        assert_eq!(Resources::of(1, 1).lacks(&used, &ask(GPU_SHARE, 1)), Some(GPU_SHARE.into()));
        assert!(capacity.has_gpus() && used.has_gpus() && !ask(GPUS, 1).has_gpus());
    }

    #[test]
    fn only_the_ports_that_a_need_names_are_relevant_to_it() {
        let ones = |names: &[&str]| Resources(names.iter().map(|name| (name.to_string(), 1)).collect());
        let total = ones(&[CPU_MILLIS, "port", "port:80", "port:81", "port:9999", "ports", SPARE_CPU_MILLIS]);
        let relevant = total.relevant_to(&ones(&["port:81", "port:82"]));
        assert_eq!(relevant, ones(&[CPU_MILLIS, "port", "port:81", "ports", SPARE_CPU_MILLIS]));
    }

    #[test]
    fn every_machine_has_one_unit_of_each_port() {
        let capacity = Resources::of(2000, 1000);
        let mut need = Resources::of(1, 1);
        need.set(Resources::port(8080), 1);
        assert_eq!(capacity.copies(&Resources::default(), &need, 10), 1);
        assert_eq!(capacity.lacks(&need, &need), Some("port:8080".into()));
    }
}
