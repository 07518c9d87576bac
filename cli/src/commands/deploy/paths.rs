//! Turns the mounted paths beside the Compose file into shipped content and volumes.
//!
//! [`LocalPaths`] reads the paths and changes nothing, so an error leaves the app untouched. `ship` packs and uploads
//! content, `seed` fills new volumes, and `walk` reads directories for both. `selected` leaves out other services' paths.

pub mod seed;
mod selected;
pub mod ship;
mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use indicatif::{ProgressBar, ProgressStyle};
use rialto_client::Client;
use rialto_protocol::api::{ErrorCode, VOLUME_AWAITED, VOLUME_MISSING, VolumeRow};
use rialto_protocol::compose::local_paths::{self, Role, VOLUME_EFFECT, is_local};
use rialto_protocol::model::{AppSpec, ServiceSpec};

use super::file::{LoadedApp, direct};
use crate::commands::deadline::Deadline;
use crate::exit::{Exit, Failure};
use crate::output::{one_line, report};
use seed::Seed;
use ship::Shipment;

/// The work that an app's local paths need before its deploy.
#[derive(Default)]
pub struct LocalPaths {
    shipments: Vec<Shipment>,
    /// The directories to copy, by volume.
    seeds: BTreeMap<String, Seed>,
    /// What each path becomes.
    pub notes: Vec<String>,
    /// The notes that also hold for the deployed app.
    old_notes: BTreeSet<String>,
}

/// The volumes that a deploy has created before its spec is stored.
#[derive(Default)]
pub struct NewVolumes(Vec<VolumeRow>);

impl NewVolumes {
    /// Removes the volumes because the deploy has failed. The peer keeps a volume that a service mounts.
    pub async fn remove(self, client: &Client) {
        for row in self.0 {
            match client.remove_volume(&row.id, None, false).await {
                Ok(_) => report(format!("removed the new volume {} again", row.name)),
                Err(error) => report(format!("warning: cannot remove the new volume {}: {error}", row.name)),
            }
        }
    }
}

/// A directory that is a volume.
struct Directory {
    source: String,
    path: PathBuf,
    volume: String,
    /// The files in it that stay out of the volume.
    omitted: Vec<PathBuf>,
}

impl LocalPaths {
    /// Replaces the local paths in the app's spec, as for a first deploy.
    pub fn offline(loaded: &mut LoadedApp) -> Result<Self, Failure> {
        let (mut paths, directories) = Self::resolve(loaded, &[], None)?;
        for Directory { source, path, volume, omitted } in directories {
            if path.exists() {
                check_seed(&source, &path, &volume, Seed::read_without(&path, &omitted))?;
            }
            let content = if path.exists() { "filled once from the local directory" } else { "empty at first" };
            paths.note(format!("{source} becomes the volume {volume}, {content}; {VOLUME_EFFECT}"));
        }
        Ok(paths)
    }

    /// Replaces the local paths in the app's spec, and compares them with the cluster. The time for reading them does not
    /// count towards `deadline`.
    pub async fn compare(
        client: &Client,
        loaded: &mut LoadedApp,
        deadline: Option<&Deadline>,
    ) -> Result<Self, Failure> {
        if sources(&loaded.spec).is_empty() {
            return Ok(Self::default());
        }
        let mut volumes = client.volumes().await?.data.volumes;
        volumes.retain(|row| ["here", "down", VOLUME_AWAITED, VOLUME_MISSING].contains(&row.state.as_str()));
        let deployed = super::deployed_spec(client, &loaded.app).await?;
        let (mut paths, directories) = untimed(deadline, || Self::resolve(loaded, &volumes, deployed.as_ref()))?;
        for directory in directories {
            let row = volumes.iter().find(|row| row.name == directory.volume);
            paths.compare_directory(client, directory, row, deadline).await?;
        }
        Ok(paths)
    }

    fn resolve(
        loaded: &mut LoadedApp,
        volumes: &[VolumeRow],
        deployed: Option<&AppSpec>,
    ) -> Result<(Self, Vec<Directory>), Failure> {
        let LoadedApp { app, spec, dir, passwords, .. } = loaded;
        for (source, may_create) in sources(spec) {
            check(&source, &locate(dir, &source)?, may_create)?;
        }
        let inspect = |source: &str| {
            let path = locate(dir, source).unwrap_or_default();
            (path.to_string_lossy().into_owned(), path.is_file())
        };
        let own = format!("{app}/");
        let existing: BTreeSet<String> =
            volumes.iter().filter_map(|row| row.name.strip_prefix(&own)).map(String::from).collect();
        let (mut paths, mut directories) = (Self::default(), Vec::new());
        let (roles, ignored) = local_paths::resolve_with_notes(spec, &inspect, &existing);
        paths.notes = ignored;
        let deployed_services = || deployed.into_iter().flat_map(|spec| spec.services.values());
        let had_password = deployed_services().any(|service| service.unmounted_secrets().next().is_some());
        for (source, role) in roles {
            let path = locate(dir, &source)?;
            let omitted = passwords.below(&path);
            for file in &omitted {
                let text = format!("{source} is sent without {}, which has the backups' password", file.display());
                paths.lasting_note(text, had_password);
            }

            let (holes, writes) = match role {
                Role::Volume { name } => {
                    directories.push(Directory { source, path, volume: format!("{own}{name}"), omitted });
                    continue;
                }
                Role::Within { volume, subpath } => {
                    let mut before = deployed_services().flat_map(|service| service.container.mounts.subpaths.values());
                    let is_old = before.any(|old| *old == subpath);
                    paths.lasting_note(format!("{source} is {subpath} in the volume {own}{volume}"), is_old);
                    continue;
                }
                Role::Shipped { holes } => (holes, String::new()),
                Role::WritableFile { volume: Some(name) } => {
                    (Vec::new(), format!("; tasks write to a copy in the volume {own}{name} (add :ro if none writes)"))
                }
                _ => (Vec::new(), "; tasks write to a separate copy on each machine".into()),
            };
            let shipment = Shipment::read(&source, &path, &holes, &omitted)
                .map_err(|error| or_project(refused(&source, &error), &path))?;
            local_paths::set_digest(spec, &source, &shipment.digest);
            let before = || deployed_services().flat_map(|service| &service.container.mounts.shipped);
            let has_changed = before().any(|old| old.source == source && old.digest != shipment.digest);
            let is_old = before().any(|old| old.source == source && old.copy.is_some() != writes.is_empty());
            let text = match (path.exists(), has_changed) {
                (false, _) => format!("{source} does not exist, so tasks see an empty directory"),
                (true, true) if !writes.is_empty() => {
                    format!(
                        "{source} has changed, and replaces the copy that tasks may have written to, unless only its \
                         owner or mode differs"
                    )
                }
                (true, true) => format!("{source} has changed and ships with the app ({})", shipment.size()),
                (true, false) => format!("{source} ships with the app ({}){writes}", shipment.size()),
            };
            paths.lasting_note(text, is_old && !has_changed && path.exists());
            paths.shipments.push(shipment);
        }
        Ok((paths, directories))
    }

    async fn compare_directory(
        &mut self,
        client: &Client,
        Directory { source, path, volume, omitted }: Directory,
        row: Option<&VolumeRow>,
        deadline: Option<&Deadline>,
    ) -> Result<(), Failure> {
        let is_new = match row {
            None => true,
            // An interrupted copy leaves an empty volume that no service mounts.
            Some(row) => row.state == "here" && row.services.is_empty() && seed::is_empty(client, &volume).await?,
        };
        let read = || untimed(deadline, || Seed::read_without(&path, &omitted));
        if is_new && path.exists() {
            let seed = check_seed(&source, &path, &volume, read())?;
            self.note(format!(
                "{source} becomes the volume {volume}, filled once with {}; {VOLUME_EFFECT}",
                seed.size()
            ));
            self.seeds.insert(volume, seed);
            return Ok(());
        }
        let Some(row) = row.filter(|_| !is_new) else {
            self.note(format!("{source} does not exist and becomes the empty volume {volume}; {VOLUME_EFFECT}"));
            return Ok(());
        };
        let state = match row.state == "here" && path.exists() {
            true => seed::has_changed(client, &volume, read()).await,
            false => Ok(false),
        };
        let dir = quoted(&path);
        let is_old = matches!(state, Ok(false)) && !row.services.is_empty();
        let text = match state {
            Ok(false) => format!("{source} is the volume {volume}, which a deploy never overwrites; {VOLUME_EFFECT}"),
            Ok(true) => format!(
                "{source} has changed locally, and a deploy never overwrites its volume {volume}; {VOLUME_EFFECT}. \
                 To copy it in, stop the volume's services and run `rialto volume restore {volume} {dir}`. To copy the \
                 volume out, run `rialto volume export {volume} | tar -x -C {dir}`"
            ),
            Err(reason) => format!("{source} is the volume {volume}; {VOLUME_EFFECT}. Cannot compare them: {reason}"),
        };
        self.lasting_note(text, is_old);
        Ok(())
    }

    fn note(&mut self, text: String) {
        self.notes.push(one_line(&text));
    }

    /// Adds a note that stays true after the deploy. `is_old` says that it was true before.
    fn lasting_note(&mut self, text: String, is_old: bool) {
        if is_old {
            self.old_notes.insert(one_line(&text));
        }
        self.note(text);
    }

    /// The notes that no earlier deploy has given.
    pub fn new_notes(&self) -> impl Iterator<Item = String> {
        self.notes.iter().filter(|note| !self.old_notes.contains(*note)).cloned()
    }

    /// The size of each path that ships, by its digest.
    pub fn shipped(&self) -> BTreeMap<String, u64> {
        self.shipments.iter().map(|shipment| (format!("sha256:{}", shipment.digest), shipment.bytes())).collect()
    }

    /// The volumes into which a deploy copies local data.
    pub fn seeded(&self) -> Vec<String> {
        self.seeds.keys().cloned().collect()
    }

    /// Uploads the shipped content, and creates and fills the volumes that must exist in advance. Returns those volumes.
    pub async fn transfer(
        mut self,
        client: &Client,
        app: &str,
        spec: &AppSpec,
        deadline: &Deadline,
    ) -> Result<NewVolumes, Failure> {
        // The cluster collects unused content by itself, so the uploads come first.
        for shipment in std::mem::take(&mut self.shipments) {
            shipment.upload(client, app, deadline).await?;
        }
        let mut created = NewVolumes::default();
        match self.prepare_volumes(client, app, spec, deadline, &mut created).await {
            Ok(()) => Ok(created),
            Err(failure) => {
                created.remove(client).await;
                Err(failure)
            }
        }
    }

    async fn prepare_volumes(
        self,
        client: &Client,
        app: &str,
        spec: &AppSpec,
        deadline: &Deadline,
        created: &mut NewVolumes,
    ) -> Result<(), Failure> {
        self.create_volumes(client, app, spec, created).await?;
        for (volume, seed) in self.seeds {
            // The plan was made earlier, and from one peer's view. Only the volume's machine knows that nothing is lost.
            if !seed::is_empty(client, &volume).await? {
                // Another deploy is at work, and needs the volumes.
                created.0.clear();
                let message = format!("volume {volume} already has data, so {} was not copied", seed.root.display());
                return Err(Failure::new(Exit::Failed, message).hint("deploy again to use the volume as it is"));
            }
            seed.fill_new(client, &volume, deadline).await?;
        }
        Ok(())
    }

    async fn create_volumes(
        &self,
        client: &Client,
        app: &str,
        spec: &AppSpec,
        created: &mut NewVolumes,
    ) -> Result<(), Failure> {
        let mounted = spec.services.values().flat_map(|service| &service.container.mounts.volumes);
        let names: BTreeSet<_> = mounted.filter_map(|volume| volume.name.as_ref()).collect();
        if names.len() < 2 && self.seeds.is_empty() {
            return Ok(());
        }
        let machines: Vec<(String, Option<String>)> = match client.place_volumes(app, spec.clone(), self.seeded()).await
        {
            Ok(answer) => answer.data.machines.into_iter().map(|(volume, machine)| (volume, Some(machine))).collect(),
            // A peer of protocol 2 does not place volumes, so it stores them itself.
            Err(error) if error.code() == Some(ErrorCode::NotFound) => {
                self.seeds.keys().map(|volume| (volume.clone(), None)).collect()
            }
            Err(error) => return Err(error.into()),
        };
        for (volume, machine) in machines {
            // A volume can be filled only once it is mounted, so one with a seed is converted before its first task.
            let block_size = if self.seeds.contains_key(&volume) { None } else { spec.block_size(app, &volume) };
            let row = create_volume(client, &volume, machine.as_deref(), block_size).await?;
            report(format!("created volume {volume} on {}", row.machine));
            created.0.push(row);
        }
        Ok(())
    }
}

async fn create_volume(
    client: &Client,
    name: &str,
    machine: Option<&str>,
    block_size: Option<u64>,
) -> Result<VolumeRow, Failure> {
    if let Some(size) = block_size {
        match client.make_block_volume(name, machine, size).await {
            // An older peer refuses the size. It creates a plain volume, and converts that.
            Err(error) if error.code() == Some(ErrorCode::Invalid) => {}
            answer => return Ok(answer?.data),
        }
    }
    Ok(client.make_volume(name, machine).await?.data)
}

/// Whether a deploy may have to upload content or create volumes for a service.
pub fn needs_transfer(service: &ServiceSpec) -> bool {
    service.container.mounts.has_named() || !service.container.mounts.shipped.is_empty()
}

fn untimed<T>(deadline: Option<&Deadline>, work: impl FnOnce() -> T) -> T {
    match deadline {
        Some(deadline) => deadline.excluding(work),
        None => work(),
    }
}

/// The local paths that a spec mounts, each with whether it may be missing.
fn sources(spec: &AppSpec) -> BTreeSet<(String, bool)> {
    let binds = spec.services.values().flat_map(|service| &service.container.mounts.binds);
    binds.filter(|bind| is_local(&bind.host)).map(|bind| (bind.host.clone(), bind.create)).collect()
}

/// The absolute form of a path that is relative to `dir` or to `~`.
pub fn locate(dir: &Path, source: &str) -> Result<PathBuf, Failure> {
    let Some(rest) = source.strip_prefix('~') else { return Ok(direct(&dir.join(source))) };
    let home = env::home_dir().filter(|home| home.is_absolute());
    let home = home.ok_or_else(|| Failure::new(Exit::Refused, format!("cannot expand {source}: HOME is not set")))?;
    Ok(direct(&home.canonicalize().unwrap_or(home).join(rest.trim_start_matches('/'))))
}

/// Accepts a file, a directory, or a missing path that stands for an empty directory.
fn check(source: &str, path: &Path, may_create: bool) -> Result<(), Failure> {
    match fs::metadata(path) {
        Ok(found) if found.is_file() || found.is_dir() => Ok(()),
        Ok(_) => Err(refused(source, &io::Error::other("it is neither a file nor a directory"))
            .hint("for a socket or a device of the machine that runs the task, use its absolute path")),
        Err(error) if error.kind() == io::ErrorKind::NotFound && may_create && !path.is_symlink() => Ok(()),
        Err(error) => Err(refused(source, &error)),
    }
}

/// Accepts a directory that can be copied into a volume.
fn check_seed(source: &str, path: &Path, volume: &str, read: io::Result<Seed>) -> Result<Seed, Failure> {
    let seed = read.map_err(|error| refused(source, &error))?;
    let Some(link) = &seed.escaping_link else { return Ok(seed) };
    let hint = format!(
        "mount the link's target instead, or keep the link as it is with `rialto volume restore {volume} {}`",
        quoted(path)
    );
    Err(or_project(refused(source, &walk::escapes(link)).hint(hint), path))
}

/// Adds the other way to ship a directory to the refusal of a mount.
fn or_project(failure: Failure, path: &Path) -> Failure {
    if !path.is_dir() {
        return failure;
    }
    let project = "a mount includes every file, but `rialto run --project` excludes virtual environments and what \
                   .rialtoignore or .gitignore lists";
    let hint = failure.hint.as_ref().map_or_else(|| project.to_string(), |first| format!("{first}; {project}"));
    failure.hint(hint)
}

fn refused(source: &str, error: &io::Error) -> Failure {
    let failure = Failure::new(Exit::Refused, one_line(&format!("cannot mount {source}: {error}")));
    match error.kind() {
        io::ErrorKind::FileTooLarge => failure.hint(
            "mount a writable directory, which becomes a volume without a limit, or an absolute path on the machines",
        ),
        _ => failure,
    }
}

/// A path as one word of a shell command.
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy();
    match text.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c)) {
        true => text.into_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// A progress bar for `bytes` bytes. It is drawn only on a terminal.
pub fn progress_bar(title: &str, bytes: u64) -> ProgressBar {
    let template = "{prefix} {bar:30} {binary_bytes:>11} of {binary_total_bytes:<11} {eta}";
    let style = ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(bytes).with_style(style).with_prefix(one_line(title))
}
