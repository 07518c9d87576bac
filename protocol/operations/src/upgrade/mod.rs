//! The upgrade of one machine at a time.
//!
//! An upgrade has no coordinator. Its [`Plan`] is a setting that lists the machines in order, and each machine reports
//! its own [`Progress`]. A machine restarts only after all earlier ones have reported that they are done. An outdated
//! view can therefore delay a machine, but cannot let two restart at once.
//!
//! | Module | Contents |
//! |---|---|
//! | `api` | The requests and responses |
//! | `package` | The description of a package, and a machine's choice among several |
//! | `survey` | The state of an upgrade, and each machine's next step |
//! | `health` | The check that a new version must pass |
//! | `watch` | The old version's judgement of a trial |

mod api;
mod health;
mod package;
mod survey;
#[cfg(test)]
mod tests;
mod watch;

use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::setting::{CLUSTER, Topic};
use rialto_protocol::view::View;
use serde::{Deserialize, Serialize};

pub use api::{SignedPackage, StoredPackage, UpgradeBody, UpgradeMachineRow, UpgradeStatus};
pub use health::Health;
pub use package::{HEAD_BYTES, Package, architecture, choose, is_downgrade};
pub use survey::{Local, Step, Survey};
pub use watch::{Reading, Watch};

/// The name of the only plan, and of each machine's report.
pub const CURRENT: &str = "current";
/// The limits of one upgrade. With them, a plan fits into a setting.
pub const MACHINES_MAX: usize = 1_500;
pub const PACKAGES_MAX: usize = 4;
pub const SIGNATURE_BYTES_MAX: usize = 2_048;
pub const PACKAGE_BYTES_MAX: u64 = 1 << 30;
/// How long a new version must stay healthy by default, and at most, in ms.
pub const CHECK_MS: u64 = 10_000;
pub const CHECK_MS_MAX: u64 = 3_600_000;

/// The packages and the machines of an upgrade. Both versions read it, so it can only gain optional fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Plan {
    pub id: String,
    pub packages: Vec<Package>,
    /// In the order of their restarts.
    pub machines: Vec<PeerId>,
    /// The peer that received the packages.
    pub origin: PeerId,
    pub check_ms: u64,
}

impl Topic for Plan {
    const NAME: &'static str = "upgrade";
    const MAX: usize = 1;
}

impl Plan {
    pub fn new(id: String, packages: Vec<Package>, machines: Vec<PeerId>, origin: PeerId, check_ms: u64) -> Self {
        Self { id, packages, machines, origin, check_ms }
    }
}

/// How far one machine has come.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Stage {
    /// It has not yet fetched and verified its package.
    #[default]
    Preparing,
    /// It has its package, and waits for its turn.
    Ready,
    Restarting,
    Done,
    Failed,
    /// It keeps its version, because another machine has failed. The upgrade thus stays stopped if that one is removed.
    Skipped,
    /// The new version runs on trial. An unknown stage of a later version counts as this one.
    #[serde(other)]
    Checking,
}

impl Stage {
    pub fn name(self) -> &'static str {
        match self {
            Self::Preparing => "preparing",
            Self::Ready => "ready",
            Self::Restarting => "restarting",
            Self::Checking => "checking",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Skipped => "skipped",
        }
    }

    fn has_stopped(self) -> bool {
        matches!(self, Self::Failed | Self::Skipped)
    }

    fn has_turn(self) -> bool {
        matches!(self, Self::Restarting | Self::Checking)
    }
}

/// A machine's report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Progress {
    /// The ID of the plan.
    pub upgrade: String,
    pub stage: Stage,
    /// The version that wrote the report.
    pub version: String,
    /// Why the machine has failed, or is not ready yet.
    pub reason: Option<String>,
}

impl Topic for Progress {
    const NAME: &'static str = "upgrade-progress";
    const MAX: usize = 1;
}

impl Progress {
    pub fn new(upgrade: &str, stage: Stage, version: &str, reason: Option<String>) -> Self {
        Self { upgrade: upgrade.into(), stage, version: version.into(), reason }
    }
}

/// Says where and why the upgrade has stopped. It is `None` again after a cancellation or the next upgrade's start.
pub fn failure(view: &View<'_>) -> Option<String> {
    // This is cheaper than a survey.
    view.reports_of::<Progress>(CLUSTER, CURRENT).iter().find(|report| report.value.stage.has_stopped())?;
    Survey::read(view)?.failure()
}
