//! Machine pools: their definitions, the names of their machines, and the reports of their controller.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::app::{ServiceSpec, is_dns_label};
use super::limits::MACHINE_LABELS_MAX;
use super::namespace::namespace_fault;
use super::placement::TIME_MS_MAX;
use super::resources::{CPU_MILLIS, GPU_PREFIX, GPU_WHOLE, GPUS, GPUS_MAX, MEMORY_BYTES, Resources};
use crate::base::codec::{encode, is_default};
use crate::base::ids::{InvitationId, hex};

/// The subject of the error in a cluster with older peers.
#[doc(hidden)]
pub const FEATURE: &str = "a machine pool";
/// The maximum number of pools.
#[doc(hidden)]
pub const POOLS_MAX: usize = 32;
/// The largest `max` of a pool.
pub const MACHINES_MAX: u32 = 1_000;
/// The maximum length of a pool's name. With the suffix of a machine it is still a DNS label.
const NAME_BYTES_MAX: usize = 48;
/// The maximum size of an encoded definition.
const SPEC_BYTES_MAX: usize = 32 << 10;
/// The maximum number of problems in a report, and the maximum length of each in characters.
const PROBLEMS_MAX: usize = 8;
const PROBLEM_CHARS_MAX: usize = 500;
/// The length of the part of an invitation's ID that identifies the pool. The rest identifies the machine.
const POOL_BYTES: usize = 12;

/// A pool, as a cluster administrator has defined it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, Build)]
#[serde(default)]
#[non_exhaustive]
pub struct PoolSpec {
    pub name: String,
    /// The number of machines that the pool keeps without any demand.
    pub min: u32,
    /// The number of machines that the pool never exceeds, including those that are being created or deleted.
    pub max: u32,
    pub shape: Shape,
    pub provider: Provider,
    /// How long the pool must have had a machine too many before it drains one, in ms.
    pub idle_ms: u64,
    /// A machine that has not joined after this time, or has been down for as long, is deleted. In ms.
    pub join_timeout_ms: u64,
    /// Whether the pool neither creates nor deletes machines.
    #[serde(skip_serializing_if = "is_default")]
    pub paused: bool,
}

impl Default for PoolSpec {
    fn default() -> Self {
        Self {
            name: String::new(),
            min: 0,
            max: 0,
            shape: Shape::default(),
            provider: Provider::default(),
            idle_ms: 600_000,
            join_timeout_ms: 600_000,
            paused: false,
        }
    }
}

/// What each new machine of a pool offers to tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Shape {
    /// `cpu_millis`, `memory_bytes`, and optionally `disk_bytes`, `gpu` and countable resources.
    pub resources: Resources,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The entries of the machines' `allow` setting.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allows: Vec<String>,
}

impl Shape {
    /// The resources in the form of a machine's capacity, which lists each GPU.
    pub fn capacity(&self) -> Resources {
        let mut capacity = self.resources.without_gpus();
        for index in 0..self.resources.get(GPUS).min(GPUS_MAX as u64) {
            capacity.set(format!("{GPU_PREFIX}{index}"), GPU_WHOLE);
        }
        capacity
    }
}

/// The program that creates, lists and deletes a pool's machines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
#[non_exhaustive]
pub struct Provider {
    /// The namespace in which its tasks run and find their image and secrets.
    pub namespace: String,
    pub service: ServiceSpec,
    /// The longest time that one call may take, in ms.
    pub timeout_ms: u64,
}

impl Default for Provider {
    fn default() -> Self {
        Self { namespace: super::app::NAMESPACE.into(), service: ServiceSpec::default(), timeout_ms: 120_000 }
    }
}

impl PoolSpec {
    /// Validates the definition. Returns the invalid field and an error message.
    pub fn fault(&self) -> Option<(&'static str, String)> {
        let wrong = |field, message: &str| Some((field, message.to_string()));
        if !is_dns_label(&self.name) || self.name.len() > NAME_BYTES_MAX {
            let shown: String = self.name.escape_debug().take(70).collect();
            let rule = "lower-case letters, digits and hyphens, and start and end with a letter or digit";
            return Some(("name", format!("invalid pool name '{shown}': use up to {NAME_BYTES_MAX} {rule}")));
        }
        if self.max > MACHINES_MAX {
            return Some(("max", format!("a pool can have at most {MACHINES_MAX} machines")));
        }
        if self.min > self.max {
            return Some(("min", format!("the minimum of {} machines exceeds the maximum of {}", self.min, self.max)));
        }
        if self.shape.resources.get(CPU_MILLIS) == 0 || self.shape.resources.get(MEMORY_BYTES) == 0 {
            return wrong("shape.resources", "a pool needs the CPUs and the memory of its machines");
        }
        if self.shape.resources.get(GPUS) > GPUS_MAX as u64 {
            return Some(("shape.resources", format!("a machine can have at most {GPUS_MAX} GPUs")));
        }
        if self.shape.labels.len() > MACHINE_LABELS_MAX {
            return Some(("shape.labels", format!("a machine can have at most {MACHINE_LABELS_MAX} labels")));
        }
        if self.provider.service.image.is_empty() {
            return wrong("provider.service.image", "a pool needs the image of its provider");
        }
        if let Some(message) = namespace_fault(&self.provider.namespace) {
            return Some(("provider.namespace", message));
        }
        if !(1_000..=3_600_000).contains(&self.provider.timeout_ms) {
            return wrong("provider.timeout_ms", "the provider's timeout must be between one second and one hour");
        }
        for (field, ms) in [("idle_ms", self.idle_ms), ("join_timeout_ms", self.join_timeout_ms)] {
            if !(1_000..=TIME_MS_MAX).contains(&ms) {
                return wrong(field, "the duration must be between one second and 30 days");
            }
        }
        (encode(self).len() > SPEC_BYTES_MAX)
            .then(|| ("provider", format!("a pool's definition cannot exceed {} KiB", SPEC_BYTES_MAX >> 10)))
    }

    /// The name of the pool's machine with this number.
    pub fn machine_name(&self, number: u32) -> String {
        format!("{}-{number:08x}", self.name)
    }

    /// The ID of the invitation for one of the pool's machines. `None` if the pool never gives that name.
    ///
    /// Users cannot choose the ID of an invitation. An admission with this ID therefore proves that the pool created
    /// the machine, whatever name and labels the machine reports.
    pub fn invitation_for(&self, machine: &str) -> Option<InvitationId> {
        let number = u32::from_str_radix(machine.rsplit_once('-')?.1, 16).ok()?;
        let mut id = [0; 16];
        id[..POOL_BYTES].copy_from_slice(&self.mark());
        id[POOL_BYTES..].copy_from_slice(&number.to_be_bytes());
        (self.machine_name(number) == machine).then_some(InvitationId(id))
    }

    /// Returns the inverse of [`PoolSpec::invitation_for`].
    #[doc(hidden)]
    pub fn machine_of(&self) -> impl Fn(&InvitationId) -> Option<String> {
        let mark = self.mark();
        move |id| id.0.strip_prefix(&mark).map(|number| format!("{}-{}", self.name, hex(number)))
    }

    fn mark(&self) -> [u8; POOL_BYTES] {
        let mut mark = [0; POOL_BYTES];
        mark.copy_from_slice(&blake3::derive_key("rialto pool invitation", self.name.as_bytes())[..POOL_BYTES]);
        mark
    }
}

/// The value of a `pool` record, whose key is the pool's name. The highest version wins, then the later stage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Build)]
#[non_exhaustive]
pub struct Pool {
    pub spec: PoolSpec,
    /// Rises with each change by an administrator.
    pub version: u64,
    /// When the shape was set, in ms since the Unix epoch.
    #[doc(hidden)]
    pub shaped_at: u64,
    #[doc(hidden)]
    pub stage: Stage,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[doc(hidden)]
pub enum Stage {
    #[default]
    Defined,
    /// The pool deletes all its machines.
    Removing,
    Removed,
}

impl Pool {
    /// Whether the pool ends once it has deleted its machines.
    pub fn is_being_removed(&self) -> bool {
        self.stage == Stage::Removing
    }

    /// The least and the most machines that the pool should have now.
    pub fn bounds(&self) -> (u32, u32) {
        if self.is_being_removed() { (0, 0) } else { (self.spec.min, self.spec.max) }
    }
}

/// What only a pool's controller knows. It is the value of a `pool report` record, whose key is the pool's name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct PoolReport {
    /// The number of machines that were requested and have not joined.
    pub starting: u32,
    /// The number of other machines that count against the maximum and are no members.
    pub deleting: u32,
    /// Whether the pool can add no capacity at present, so that pending tasks may grow another pool.
    pub is_exhausted: bool,
    pub problems: Vec<String>,
    /// The services that fit the shape, but not the machines that the provider has delivered. The pool does not grow
    /// for them, even after it has deleted those machines.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[doc(hidden)]
    pub misfits: BTreeSet<Misfit>,
}

/// Identifies one revision of a service under one definition of a pool.
#[doc(hidden)]
pub type Misfit = u64;
/// The maximum number of misfits in a report.
#[doc(hidden)]
pub const MISFITS_MAX: usize = 64;

impl PoolReport {
    /// Adds a problem, within the limits of a report.
    pub fn add_problem(&mut self, text: &str) {
        let plain = text.chars().map(|c| if c.is_control() { ' ' } else { c });
        self.problems.push(plain.take(PROBLEM_CHARS_MAX).collect());
        self.problems.truncate(PROBLEMS_MAX);
    }

    #[doc(hidden)]
    pub fn is_valid(&self) -> bool {
        self.misfits.len() <= MISFITS_MAX
            && self.problems.len() <= PROBLEMS_MAX
            && self.problems.iter().all(|text| text.len() <= 4 * PROBLEM_CHARS_MAX)
    }
}

/// A change that the API or a pool's controller makes to these records.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum PoolChange {
    /// Defines the pool or replaces its definition. That also cancels a removal.
    Set { user: String, spec: Box<PoolSpec>, must_be_new: bool },
    /// Has the pool delete its machines and then end. With `force` it ends at once, and its machines stay.
    Remove { user: String, force: bool },
    /// Ends a pool that has no machines left, unless its definition is newer than `version`.
    End { version: u64 },
    /// Replaces this machine's report.
    Report(PoolReport),
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(name: &str) -> PoolSpec {
        let mut spec = PoolSpec { name: name.into(), max: 3, ..PoolSpec::default() };
        (spec.shape.resources, spec.provider.service.image) = (Resources::of(1_000, 1 << 30), "cloud".into());
        spec
    }

    #[test]
    fn an_invitation_identifies_the_pool_and_the_machine() {
        let (pool, other) = (spec("a"), spec("a-b"));
        let name = pool.machine_name(0xbeef);
        let id = pool.invitation_for(&name).unwrap();
        assert_eq!((pool.machine_of()(&id), other.machine_of()(&id)), (Some(name), None));
        for foreign in ["a", "a-beef", "a-0000BEEF", "a-+000beef", "a-b-0000beef", "b-0000beef"] {
            assert_eq!(pool.invitation_for(foreign), None, "{foreign}");
        }
    }

    #[test]
    fn validation_names_the_invalid_field() {
        let field = |spec: PoolSpec| spec.fault().map(|(field, _)| field);
        assert_eq!(field(spec("a")), None);
        assert_eq!(field(spec("A")), Some("name"));
        assert_eq!(field(PoolSpec { min: 4, ..spec("a") }), Some("min"));
        assert_eq!(field(PoolSpec { max: MACHINES_MAX + 1, ..spec("a") }), Some("max"));
        assert_eq!(field(PoolSpec { idle_ms: 0, ..spec("a") }), Some("idle_ms"));
        assert_eq!(field(PoolSpec { shape: Shape::default(), ..spec("a") }), Some("shape.resources"));
    }
}
