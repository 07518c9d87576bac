//! Creates and checks the data of the features that need protocol 4.
//!
//! The lab needs three peers, a machine for [`Servers`], and a fifth machine that joins the pool.
//!
//! | Module | Content |
//! |---|---|
//! | [`volumes`] | A mirror and a plain volume, a snapshot of each, and a restic backup |
//! | [`https`], [`acme`] | Routes with a certificate from each source, and a floating address |
//! | [`sources`] | An app that follows a private Git repository |
//! | [`targets`] | A notification target and a log receiver, both with credentials |
//! | [`sign_on`] | A provider for people and one for CI jobs, with their rules |
//! | [`pools`] | A pool whose machine is created and has not joined yet |
//! | [`audit`], [`logs`] | The audit log, and output that only the log archive holds |
//! | [`shared`] | The directory that all machines share |
//! | [`endpoint`] | The HTTP server that the targets and the providers point to |

pub mod acme;
pub mod audit;
pub mod endpoint;
pub mod https;
pub mod logs;
pub mod pools;
pub mod shared;
pub mod sign_on;
pub mod sources;
pub mod targets;
pub mod volumes;

use std::collections::BTreeMap;

use anyhow::Result;
use rialto_chaos::netns::{GitServer, Lab, Machine};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::endpoint::Endpoint;
use crate::http::{Request, get};

/// The programs that these features and their checks run.
pub const PROGRAMS: [&str; 4] = ["busybox", "git", "openssl", "restic"];
/// The index of the machine that runs the Git server and the ACME server.
pub const OUTSIDE: usize = 3;
/// A schedule with no run in the 400 days after any of the recordings.
pub(crate) const LEAP_DAY: &str = "0 0 29 2 *";

/// The servers outside the cluster.
#[non_exhaustive]
pub struct Servers {
    pub git: GitServer,
    pub endpoint: Endpoint,
}

impl Servers {
    pub fn start(lab: &Lab) -> Result<Self> {
        let git = GitServer::start(lab, lab.machine(OUTSIDE))?;
        let endpoint = Endpoint::start(lab.machines())?;
        Ok(Self { git, endpoint })
    }
}

/// What the users keep outside the cluster, and what the release reported.
#[derive(Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Features {
    pub volumes: volumes::Saved,
    pub roots: https::Roots,
    /// The commit that the source has deployed.
    pub commit: String,
    /// The request for a machine that the provider has received.
    pub pool_request: Value,
    pub audit: Vec<Value>,
}

impl Features {
    /// Uses each feature through the first machine. Call [`prepare`] and [`logs::create_forgotten_run`] first.
    pub fn create(lab: &Lab, servers: &Servers) -> Result<Self> {
        let machine = lab.machine(0);
        Request::new("PUT /v1/forecast").json(json!({"mode": "off"})).fetch(machine)?;
        // The log receiver does not exist yet, so it buffers none of this output.
        logs::create(lab)?;
        let volumes = volumes::Saved::create(lab)?;
        let roots = https::Roots::create(lab)?;
        let commit = sources::create(machine, &servers.git)?;
        targets::create(machine)?;
        sign_on::create(machine)?;
        let pool_request = pools::create(lab)?;
        let audit = audit::create(machine)?;
        Ok(Self { volumes, roots, commit, pool_request, audit })
    }

    /// Reads the data through one peer, whose clock shows about `time`. The check can be repeated.
    pub fn check(&self, machine: &Machine, servers: &Servers, time: i64) -> Result<()> {
        volumes::check(machine)?;
        self.roots.check(machine, time)?;
        self.roots.check_floating_address(machine, time)?;
        sources::check(machine, &self.commit)?;
        targets::check_notification(machine, &servers.endpoint)?;
        sign_on::check(machine, time)?;
        audit::check(machine, &self.audit)?;
        logs::check(machine)
    }

    /// Reads the mirror's other copy, and restores the snapshots. This replaces the content that [`Self::check`] expects.
    pub fn check_copies(&self, machine: &Machine) -> Result<()> {
        volumes::check_other_copy(machine)?;
        self.volumes.check_snapshots(machine)
    }

    /// Restores the restic backup, deploys a commit and forwards logs.
    ///
    /// The peers' clocks must not be far ahead of the host's. A shim reports the start of its task with the host's clock,
    /// so a peer would find its own tasks past their deadlines.
    pub fn check_transfers(&self, machine: &Machine, servers: &Servers) -> Result<()> {
        self.volumes.check_backup(machine)?;
        sources::check_next_commit(machine, &servers.git)?;
        targets::check_forwarding(machine, &servers.endpoint)
    }
}

/// Gives the machines the shared directory and their settings. Call it before the peers start.
pub fn prepare(lab: &mut Lab) -> Result<()> {
    // The age of an archived log is that of its file, which libfaketime may shift by the age of the recording.
    lab.set_flags(&["--keep-logs", "forever"]);
    shared::mount(lab)
}

/// Returns the parts of the responses that users have defined, by path. A backup preserves them.
pub fn definitions(machine: &Machine) -> Result<BTreeMap<String, Value>> {
    let selections: [(&str, &[&str]); 13] = [
        ("/v1/apps/bank?namespace=vault", &["spec"]),
        ("/v1/apps/front", &["spec"]),
        ("/v1/apps/followed", &["spec"]),
        ("/v1/audit/retention", &["days"]),
        ("/v1/backup/schedule", &["policy"]),
        ("/v1/forecast", &["mode"]),
        ("/v1/pools/workers", &["spec"]),
        ("/v1/routes/acme", &["policy"]),
        ("/v1/routes/root", &["certificate"]),
        ("/v1/routes/settings", &["access_log", "domain", "trusted_proxies"]),
        ("/v1/sources/followed", &["spec"]),
        ("/v1/sso", &["providers"]),
        ("/v1/sso/providers", &["providers"]),
    ];
    select(machine, &selections)
}

/// Returns the named fields of the response to each path.
pub(crate) fn select(machine: &Machine, selections: &[(&str, &[&str])]) -> Result<BTreeMap<String, Value>> {
    let mut definitions = BTreeMap::new();
    for &(path, fields) in selections {
        let response = get(machine, path)?;
        definitions.insert(path.into(), fields.iter().map(|field| (*field, response[field].clone())).collect());
    }
    Ok(definitions)
}
