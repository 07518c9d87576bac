//! Arguments of `rialto check`.

use std::path::PathBuf;

use clap::Args as Group;
use rialto_protocol::model::protection::BackupPolicy;
use rialto_protocol::model::route::{AUTO, Route};
use rialto_protocol::model::route_names;

use super::AppFiles;

/// Say whether an app is safe, and how to make it so.
///
/// Each finding has a cure. The exit code is 1 if one is serious.
#[derive(Debug, Group)]
#[command(after_help = "\
Examples:
  rialto check                             # all apps, and the cluster
  rialto check blog
  rialto check --offline -f compose.yaml   # without a cluster
  rialto check --patch --write --host blog.example.com --backup-to /mnt/nas/backups")]
pub struct Check {
    /// Name of a deployed app [default: all apps, and the cluster].
    #[arg(value_name = "APP", conflicts_with_all = ["app", "file", "offline"])]
    pub name: Option<String>,
    /// Check the Compose files without contacting a peer; --file implies this, except with --write.
    #[arg(long)]
    pub offline: bool,
    #[command(flatten)]
    pub files: AppFiles,
    /// Print an override file with the cures that are safe for any program, and exit with 0.
    ///
    /// Without APP, the patch is for the Compose files in the current directory.
    #[arg(long)]
    pub patch: bool,
    /// Save the patch as `compose.rialto.yaml`, which every deploy then reads.
    ///
    /// For backups, also create `backup.env` with a new password, and add it to `.gitignore` and `.dockerignore`. On a
    /// terminal, ask for the keys of an S3 target.
    #[arg(long, requires = "patch", conflicts_with_all = ["name", "offline"])]
    pub write: bool,
    /// Private SSH key for an `sftp:` target, to put into `backup.env` with the server's key from `~/.ssh/known_hosts`.
    #[arg(long, value_name = "FILE", requires = "write")]
    pub backup_key: Option<PathBuf>,
    /// In the patch, back the volumes up to this target: `s3:URL`, `sftp:USER@HOST:PATH` or a shared directory.
    #[arg(long, value_name = "TARGET", requires = "patch", value_parser = target)]
    pub backup_to: Option<String>,
    /// In the patch, serve this host name with HTTPS; repeat it for several.
    #[arg(long, value_name = "[SERVICE[:PORT]=]NAME", requires = "patch", value_parser = route)]
    pub host: Vec<(Option<String>, Route)>,
}

impl Check {
    pub fn is_offline(&self) -> bool {
        // Only the cluster knows whether the app has a password for its backups.
        self.offline || (!self.files.file.is_empty() && !self.write)
    }
}

fn target(text: &str) -> Result<String, String> {
    let mut policy = BackupPolicy::default();
    policy.to = text.into();
    match policy.fault().filter(|(key, _)| *key == "to") {
        _ if text.is_empty() => Err("the target is empty".into()),
        Some((_, fault)) => Err(fault),
        None => Ok(policy.to),
    }
}

fn route(text: &str) -> Result<(Option<String>, Route), String> {
    let Some((service, host)) = text.split_once('=') else { return Ok((None, named(text)?)) };
    let mut route = named(host)?;
    let Some((service, port)) = service.split_once(':') else { return Ok((Some(service.into()), route)) };
    route.port = Some(port.parse().ok().filter(|port| *port > 0).ok_or("expected a port from 1 to 65535")?);
    Ok((Some(service.into()), route))
}

fn named(host: &str) -> Result<Route, String> {
    Ok(Route::new(if host == AUTO { host.into() } else { route_names::host(host)? }))
}
