//! Creates and checks the data of the features that need protocol 5. The lab is that of [`crate::features`].
//!
//! | Module | Content |
//! |---|---|
//! | [`app_backup`] | An app with a backup and a drill |
//! | [`directory`] | A `./directory` that has become a mirror |
//! | [`built_image`] | An image that the cluster has built |
//! | [`followed_image`] | A service that follows a tag, and a digest that it must not deploy again |
//! | [`source`] | A source with variables that follows tags |
//! | [`route_keys`] | Routes with the keys that protocol 5 added |

pub mod app_backup;
pub mod built_image;
pub mod directory;
pub mod followed_image;
pub mod route_keys;
pub mod source;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::thread;

use anyhow::{Context, Result};
use rialto_chaos::netns::{GitServer, Lab, Machine, Output, run_within};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::cluster::TIMEOUT;
use crate::features::select;
use crate::features::shared::RESTIC;
use crate::user;

/// A recording has all volumes and secrets of the namespace `default`, and those of these apps have changing fields.
pub(crate) const NAMESPACE: &str = "studio";

/// What the release reported about the data.
#[derive(Debug, Serialize, Deserialize)]
pub struct Protocol5 {
    pub app_backup: app_backup::Saved,
    /// The name of the built image.
    pub built_image: String,
    /// The commit that the source has deployed.
    pub commit: String,
}

impl Protocol5 {
    /// Uses each feature through the first machine. It needs `buildah`.
    pub fn create(lab: &Lab, git: &GitServer) -> Result<Self> {
        let machine = lab.machine(0);
        create_namespace(machine)?;
        machine.done(&["machine", "tolerance", "12s", "--floating-address", "3s"])?;

        followed_image::create(lab)?;
        directory::create(lab)?;
        route_keys::create(lab)?;

        let app_backup = app_backup::Saved::create(lab)?;
        let built_image = built_image::create(lab)?;
        let commit = source::create(machine, git)?;

        Ok(Self { app_backup, built_image, commit })
    }

    /// Reads the data through one peer. The check can be repeated.
    pub fn check(&self, machine: &Machine) -> Result<()> {
        self.app_backup.check(machine)?;
        directory::check(machine)?;
        followed_image::check(machine)?;
        source::check(machine, &self.commit)?;
        route_keys::check(machine)
    }

    /// Drills, restores, deploys and follows. This replaces the content that [`Self::check`] expects.
    ///
    /// The peers' clocks must not be far ahead of the host's, as for [`crate::features::Features::check_transfers`].
    pub fn check_changes(&self, lab: &Lab, git: &GitServer) -> Result<()> {
        let machine = lab.machine(0);
        let project = lab.folder();

        // Each check has its own app and mainly waits.
        thread::scope(|scope| {
            let checks = [
                scope.spawn(|| self.app_backup.check_drill_and_restore(machine)),
                scope.spawn(|| directory::check_next_deploy(machine, &project)),
                scope.spawn(|| built_image::check_next_deploy(machine, &project, &self.built_image)),
                scope.spawn(|| built_image::check_run(machine, &self.built_image)),
                scope.spawn(|| followed_image::check_next_image(machine)),
                scope.spawn(|| source::check_next_tag(machine, git)),
            ];

            checks.into_iter().try_for_each(|check| check.join().ok().context("a check has panicked")?)
        })
    }
}

/// Returns the parts of the responses that users have defined, by path. A backup of the cluster preserves them.
pub fn definitions(machine: &Machine) -> Result<BTreeMap<String, Value>> {
    let selections: [(&str, &[&str]); 7] = [
        ("/v1/apps/built?namespace=studio", &["spec"]),
        ("/v1/apps/notes?namespace=studio", &["spec"]),
        ("/v1/apps/portal", &["spec"]),
        ("/v1/apps/tuned?namespace=studio", &["spec"]),
        ("/v1/apps/wiki?namespace=studio", &["spec"]),
        ("/v1/sources/tuned?namespace=studio", &["spec"]),
        ("/v1/tolerance", &["floating_address_ms", "machine_ms"]),
    ];

    select(machine, &selections)
}

/// Creates the namespace, with the password of its backups.
pub(crate) fn create_namespace(machine: &Machine) -> Result<()> {
    let bind = format!("bind={RESTIC}/{NAMESPACE}/*");
    machine.done(&["namespace", "create", NAMESPACE, "--allow", "image=host", "--allow", "build", "--allow", &bind])?;

    user::set_secret(machine, NAMESPACE, "restic", "RESTIC_PASSWORD=the password of the studio\n")
}

fn run(machine: &Machine, arguments: &[&str]) -> Result<Output> {
    Ok(machine.done(&[&["--namespace", NAMESPACE], arguments].concat())?)
}

/// The directory of an app, on the user's computer.
struct Project(PathBuf);

impl Project {
    /// Writes a file whose mode does not depend on the umask, because the mode is an input of a build.
    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> Result<()> {
        let path = self.0.join(name);
        fs::create_dir_all(path.parent().context("no directory")?)?;
        fs::write(&path, content)?;

        Ok(fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?)
    }

    /// Deploys the app that is named after the directory, and waits for its rollout.
    fn deploy(&self, machine: &Machine, yaml: &str) -> Result<Output> {
        self.write("compose.yaml", yaml)?;

        let mut deploy = machine.cli_command(&["--namespace", NAMESPACE, "deploy"]);
        deploy.current_dir(&self.0).env("RIALTO_BUILDER", "cluster");

        Ok(run_within(&mut deploy, TIMEOUT)?.ok()?)
    }
}
