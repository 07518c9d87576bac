//! The information that a machine publishes about itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::constraint::{ARCHITECTURE, oci_architecture};
use super::network::TaskNetwork;
use super::resources::Resources;

/// The value of a `machine` record. Only the machine itself writes it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub name: String,
    /// Addresses as `IP:PORT`: the configured ones, else those of its interfaces. Addresses observed by other peers are
    /// never used.
    pub addresses: Vec<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The keys in `labels` that users set at run time, each with the configured value that it hides.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub label_overrides: BTreeMap<String, Option<String>>,
    pub capacity: Resources,
    /// Extra permissions that tasks may have here, such as `privileged`, `cap=NET_ADMIN`, `device=/dev/fuse` or
    /// `seccomp=unconfined`. An entry that ends in `*` matches by prefix.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allows: Vec<String>,
    /// The highest protocol version that the machine supports.
    pub protocol: u32,
    /// The version of the daemon.
    pub version: String,
    /// The incarnation number. The machine raises it to refute a suspicion.
    pub life: u64,
    /// The start of this incarnation, in ms since the Unix epoch. It is used only to compute ages.
    pub life_since: u64,
    #[serde(default)]
    pub draining: bool,
    /// Whether the machine is draining only because it shut down gracefully. The next start clears the drain.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub switched_off: bool,
    /// The end of an announced restart, in ms since the Unix epoch. No peer suspects the machine before then.
    #[serde(default)]
    pub restarting_until: Option<u64>,
    pub executor: Executor,
    /// The task network. If `None`, tasks use the host network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<TaskNetwork>,
}

impl Machine {
    /// The label that names a machine's site.
    pub const SITE_LABEL: &'static str = "site";
    /// The site of the machines without that label.
    pub const DEFAULT_SITE: &'static str = "default";

    /// The machine's site: the group of machines that are near each other, such as those of one office.
    pub fn site(&self) -> &str {
        self.labels.get(Self::SITE_LABEL).map_or(Self::DEFAULT_SITE, String::as_str)
    }

    /// Whether the machine's peer is too old for sites and the tunnel, which came with protocol 4.
    pub(crate) fn predates_sites(&self) -> bool {
        self.protocol < 4
    }

    /// Whether the machine's peer sends plain traffic to any address of a named site, as all did before protocol 5.
    pub(crate) fn predates_guarded_paths(&self) -> bool {
        self.protocol < 5
    }

    /// The OCI name of the CPU architecture, such as `amd64`. Machines of protocol 2 report none.
    pub fn architecture(&self) -> Option<&str> {
        self.labels.get(ARCHITECTURE).map(|name| oci_architecture(name))
    }
}

/// The executor that runs a machine's tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Executor {
    Container,
    Null,
    /// The machine cannot run tasks, for the given reason, and offers no capacity.
    None(String),
}

/// A periodic report that a machine is up and of its clock, called `vitals` on the wire.
///
/// It changes too often to be a record, so it is gossiped and never stored. The highest (`started`, `counter`) wins.
///
/// `load_millis` and `images` are sent empty, because earlier versions require the fields. Records already carry usage
/// and image locations, and a machine accounts for its own load when it bids. `used` only marks a full disk, which
/// cannot be reported in a record. A new field would break the signature at earlier versions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReport {
    /// The start time of the process, in ms since the Unix epoch. It is higher than that if the clock was set back.
    pub started: u64,
    /// Increases with each report of this process.
    pub counter: u64,
    /// The time of the report, in ms since the Unix epoch.
    pub at: u64,
    /// How far the clock is ahead of the majority of its neighbours, in ms. `None` if the offset is too small to
    /// measure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead_ms: Option<i64>,
    #[serde(default)]
    pub used: Resources,
    #[serde(default)]
    pub load_millis: u64,
    #[serde(default)]
    pub images: Vec<String>,
}

/// The entry of [`ClockReport::used`] that marks a full disk.
const DISK_FULL: &str = "disk_full";
/// The entry with the disk's free space, in MiB.
const DISK_FREE: &str = "disk_free";
/// The same for the volumes, if they have a disk of their own.
const VOLUME_DISK_FREE: &str = "volume_disk_free";

impl ClockReport {
    #[doc(hidden)]
    pub fn mark_disk_full(&mut self) {
        self.used.set(DISK_FULL, 1);
    }

    #[doc(hidden)]
    pub fn is_disk_full(&self) -> bool {
        self.used.get(DISK_FULL) > 0
    }

    #[doc(hidden)]
    pub fn set_disk_free(&mut self, bytes: u64) {
        self.used.set(DISK_FREE, bytes >> 20);
    }

    /// The free bytes of the machine's disk. Peers of protocol 3 do not report them.
    #[doc(hidden)]
    pub fn disk_free(&self) -> Option<u64> {
        self.used.0.get(DISK_FREE).map(|mebibytes| mebibytes.saturating_mul(1 << 20))
    }

    #[doc(hidden)]
    pub fn set_volume_disk_free(&mut self, bytes: u64) {
        // Without an entry, the space of the other disk would count.
        self.used.set(VOLUME_DISK_FREE, (bytes >> 20).max(1));
    }

    /// The free bytes of the disk that has the machine's volumes.
    #[doc(hidden)]
    pub fn volume_disk_free(&self) -> Option<u64> {
        let own = self.used.0.get(VOLUME_DISK_FREE).map(|mebibytes| mebibytes.saturating_mul(1 << 20));
        own.or_else(|| self.disk_free())
    }
}

/// What a member can do for a machine that holds an invitation.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum InvitationRoute {
    /// Every member honours the invitation.
    Here { secret_hash: [u8; 32] },
    /// Only the inviter does. These are its current addresses.
    Inviter { addresses: Vec<String> },
}

// Names of release 0a461c7.
#[doc(hidden)]
pub use self::ClockReport as Vitals;
