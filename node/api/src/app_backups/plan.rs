//! Finds what a restore or a drill reads, and checks it before anything changes.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use futures::future::try_join_all;
use rialto_node_base::background::spawn_blocking;
use rialto_node_workers::volume_backups::manifests::Manifests;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::AppSpec;
use rialto_protocol::model::namespace::{cli_for, qualify};
use rialto_protocol::model::restore::RestoreSource;
use rialto_protocol::model::snapshots::is_snapshot_id;
use rialto_protocol::view::View;
use rialto_recovery::api::{BackupPlace, LATEST, Source, VOLUMES, VOLUMES_MAX};
use rialto_recovery::manifest::own_secrets;

use super::steps::conflict;
use super::{Audience, backup, prefixed, scoped};
use crate::apps::admission::{Secrets, sizes};
use crate::apps::no_such_app;
use crate::apps::resolve::Lookups;
use crate::http::error::Problem;
use crate::volume_backups::Place;
use crate::volume_snapshots::find_snapshot;
use crate::{Shared, volume_backups};

/// The fewest digits that name a revision.
const DIGITS_MIN: usize = 4;

/// What an app gets.
#[derive(Default)]
pub struct Plan {
    /// The value of `from` that selects the same data later.
    pub from: String,
    /// The data and the revision in words.
    pub summary: String,
    pub spec: AppSpec,
    /// Whether `spec` is that of a backup or of the history, rather than the present one.
    pub changes_revision: bool,
    /// The values of the app's own secrets in the backup, by their names without the app.
    secrets: BTreeMap<String, Vec<u8>>,
    /// By volume, the ID of a backup or a snapshot, or `latest`.
    pub volumes: BTreeMap<String, String>,
    /// The volumes whose newest backup is a dump. They are not in `volumes`.
    pub dumps: BTreeSet<String>,
    /// The place that the user has named, and the volumes whose backups are there.
    named: Option<Place>,
    at_named: BTreeSet<String>,
}

/// The spec of an app that can have backups.
pub fn present_app(view: View<'_>, app: &str) -> Result<AppSpec, Problem> {
    let spec = view.app_spec(app).ok_or_else(|| no_such_app(app))?;
    if spec.single_run || spec.drill_mark().is_some() {
        return Err(Problem::invalid(format!("{app} is temporary, so it has no backups")).at("app"));
    }
    Ok(AppSpec::clone(&spec))
}

/// The ID of an app's newest revision.
pub fn present_revision(view: View<'_>, app: &str) -> Option<String> {
    view.history(app, false)?.revisions.pop().map(|row| row.revision)
}

impl Plan {
    pub async fn new(
        api: &Shared,
        app: &str,
        source: Source,
        revision: Option<String>,
        place: BackupPlace,
    ) -> Result<Self, Problem> {
        let mut plan = match source {
            Source::Backup(_) if revision.is_some() => {
                return Err(Problem::invalid("the backup of a whole app has its own revision").at("revision"));
            }
            Source::Backup(id) => Self::of_backup(api, app, &id, place).await?,
            _ if place != BackupPlace::default() => {
                return Err(Problem::invalid("a target applies only to the backup of a whole app").at("target"));
            }
            Source::Snapshots(ids) => Self::of_snapshots(api, app, ids).await?,
            _ => {
                let app = app.to_string();
                api.read(move |view| Self::of_volumes(view, &app)).await??
            }
        };
        if let Some(revision) = revision {
            plan.spec = spec_at(api, app, &revision).await?;
            plan.changes_revision = true;
            plan.summary += &format!(", with revision {revision}");
        }
        Ok(plan.without_addresses())
    }

    /// Only the revision and the secrets of a recorded restore that changes them.
    pub async fn of_revision(api: &Shared, app: &str, source: &RestoreSource) -> Result<Self, Problem> {
        let plan = match &source.revision {
            Some(revision) => Self { spec: spec_at(api, app, revision).await?, ..Self::default() },
            None => {
                let mut place = BackupPlace::default();
                (place.target, place.secret) = source.place.clone().unzip();
                Self::of_backup(api, app, &source.from, place).await?
            }
        };
        Ok(plan.without_addresses())
    }

    /// The brain keeps the addresses of existing services, and others may have those of removed ones now.
    fn without_addresses(mut self) -> Self {
        self.spec.services.values_mut().for_each(|service| service.address = None);
        self
    }

    async fn of_backup(api: &Shared, app: &str, id: &str, place: BackupPlace) -> Result<Self, Problem> {
        let named = place.target.clone().zip(place.secret.clone());
        let (target, secret) = backup::locate(api, app, place).await?;
        let place = (target.clone(), secret.clone());
        let (backup, manifest) = Manifests::open(&scoped(api), app, place, false).await?.read(id).await?;
        let from = backup.short_id();
        let damaged = || conflict(format!("backup {from} is damaged"));
        if manifest.spec.single_run || manifest.spec.drill_mark().is_some() {
            return Err(damaged());
        }

        let mut secrets = BTreeMap::new();
        for (name, value) in &manifest.secrets {
            secrets.insert(name.clone(), STANDARD.decode(value).map_err(|_| damaged())?);
        }
        // The password may have been rotated since the backup. The value that has just opened it is known to work.
        if let Some(name) = manifest.repository_secret(app, &target)
            && let Some(value) = api.secrets.read(qualify(api.namespace(), &secret)).await?
        {
            secrets.insert(name.into(), value);
        }

        let summary = format!("backup {from} of {}, with its revision", rfc3339(backup.at));
        let volumes = manifest.volumes;
        Ok(Self {
            from,
            summary,
            spec: manifest.spec,
            changes_revision: true,
            secrets,
            volumes,
            named,
            ..Self::default()
        })
    }

    fn of_volumes(view: View<'_>, app: &str) -> Result<Self, Problem> {
        let summary = "the newest backup of each volume".into();
        let mut plan = Self { from: VOLUMES.into(), summary, spec: present_app(view, app)?, ..Self::default() };
        for name in view.volumes_of_app(app).into_iter().filter(|name| view.gets_backups(name)) {
            if view.backup_source(&name).is_some_and(|source| source.is_dump) {
                plan.dumps.insert(name);
            } else {
                plan.volumes.insert(name, LATEST.into());
            }
        }
        match plan.volumes.len() + plan.dumps.len() {
            0 => Err(Problem::new(ErrorCode::NotFound, format!("no volume of {app} has a backup target"))),
            1..=VOLUMES_MAX => Ok(plan),
            _ => Err(Problem::invalid(format!("{app} has more than {VOLUMES_MAX} volumes; restore them one by one"))),
        }
    }

    async fn of_snapshots(api: &Shared, app: &str, ids: Vec<String>) -> Result<Self, Problem> {
        let asked = app.to_string();
        let spec = api.read(move |view| present_app(view, &asked)).await??;
        let mut plan = Self { from: ids.join(","), summary: "snapshots".into(), spec, ..Self::default() };
        for id in ids {
            let volume = find_snapshot(api, &id, None).await?.row().volume;
            if volume.split_once('/').is_some_and(|(owner, _)| owner != app) {
                return Err(Problem::invalid(format!("snapshot {id} is of volume {volume}, not of {app}")).at("from"));
            }
            if plan.volumes.insert(volume.clone(), id).is_some() {
                return Err(Problem::invalid(format!("two of the snapshots are of volume {volume}")).at("from"));
            }
        }
        Ok(plan)
    }

    /// The app's own secrets, by their names without the app. Each has its present value and that of the backup.
    pub async fn secrets(&self, api: &Shared, app: &str) -> Result<Vec<SecretValues>, Problem> {
        let mut all = Vec::new();
        for name in own_secrets(&self.spec) {
            let present = api.secrets.read(qualify(api.namespace(), &format!("{app}/{name}"))).await?;
            all.push(SecretValues { saved: self.secrets.get(&name).cloned(), name, present });
        }
        Ok(all)
    }

    /// Fails unless each volume's backup is at the named place, or else at the volume's own target. It replaces `latest`
    /// with an ID, so that no later backup takes its place. Only an app that `exists` has targets of its own.
    pub async fn check_backups(&mut self, api: &Shared, exists: bool, audience: &Audience) -> Result<(), Problem> {
        let named = self.named.as_ref();
        let find = async |(volume, id): (&String, &String)| {
            let at_named = match named {
                Some(named) => Some(find_backup(api, volume, id, Some(named), audience).await),
                None => None,
            };
            let (id, is_at_named) = match at_named {
                Some(Ok(id)) => (id, true),
                _ if !exists => (id.clone(), false),
                Some(Err(problem)) => (find_backup(api, volume, id, None, audience).await.map_err(|_| problem)?, false),
                None => (find_backup(api, volume, id, None, audience).await?, false),
            };
            Ok::<_, Problem>((volume.clone(), id, is_at_named))
        };

        let mut checks = Vec::new();
        for backup in self.volumes.iter().filter(|(_, id)| !is_snapshot_id(id)) {
            checks.push(find(backup));
        }
        for (volume, id, is_at_named) in try_join_all(checks).await? {
            self.at_named.extend(is_at_named.then(|| volume.clone()));
            self.volumes.insert(volume, id);
        }
        Ok(())
    }

    /// The place of a volume's backup, unless it is the volume's own target.
    pub fn place_of(&self, volume: &str) -> Option<&Place> {
        self.named.as_ref().filter(|_| self.at_named.contains(volume))
    }
}

/// One secret of an app.
pub struct SecretValues {
    pub name: String,
    pub present: Option<Vec<u8>>,
    pub saved: Option<Vec<u8>>,
}

/// Returns the ID of the backup that `id` stands for.
async fn find_backup(
    api: &Shared,
    volume: &str,
    id: &str,
    place: Option<&Place>,
    audience: &Audience,
) -> Result<String, Problem> {
    if id == LATEST {
        let latest = volume_backups::latest(api, volume, place).await;
        let (id, warning) = latest.map_err(|problem| prefixed(&format!("volume {volume}"), problem))?;
        if let Some(warning) = warning {
            audience.note(format!("{volume}: {warning}")).await;
        }
        return Ok(id);
    }

    let listed = volume_backups::listing(api, volume, place).await;
    let listed = listed.map_err(|problem| prefixed(&format!("cannot list the backups of volume {volume}"), problem))?;
    if listed.backups.iter().any(|backup| backup.id == id) {
        return Ok(id.into());
    }
    let message = match listed.warning {
        Some(gap) => format!("volume {volume} lacks its backup: {gap}"),
        None => {
            format!("the backup {id} of volume {volume} is not in {}; its retention may have ended", listed.repository)
        }
    };
    Err(Problem::new(ErrorCode::NotFound, message))
}

/// Fails if a deploy of this spec would be refused, or lacks an image or shipped content.
pub async fn check_deploy(api: &Shared, app: &str, spec: &AppSpec, secrets: &Secrets) -> Result<(), Problem> {
    // A restore that takes the place of a stalled one is not refused for the hold of that one.
    let asked = app.to_string();
    let last_restore = api.read(move |view| view.restore_of(&asked).map(|restore| restore.id)).await?;
    api.check_deploy_as(last_restore, app, spec, sizes(secrets), Vec::new()).await?;

    api.check_images(app, spec, Lookups::new()).await?;
    let mounts = spec.services.values().flat_map(|service| &service.container.mounts.shipped);
    let shipped: Vec<(String, String)> = mounts.map(|mount| (mount.image(app), mount.source.clone())).collect();
    match api.read(move |view| shipped.into_iter().find(|(image, _)| !view.has_image(image))).await? {
        Some((_, path)) => Err(conflict(format!("no machine has the content of {path} of that revision any more"))
            .hint("deploy the app from its files, and then restore each volume")),
        None => Ok(()),
    }
}

/// The spec of the revision whose ID ends with `digits`.
async fn spec_at(api: &Shared, app: &str, digits: &str) -> Result<AppSpec, Problem> {
    let hint = format!("choose one from `{} history {app}`", cli_for(api.namespace()));
    let missing = Problem::not_found(format!("revision {}", digits.escape_default())).at("revision").hint(hint);
    let asked = (app.to_string(), digits.to_ascii_lowercase());
    let stored = api.read(move |view| {
        let (app, digits) = asked;
        let mut rows = view.history(&app, true)?.revisions;
        rows.retain(|row| digits.len() >= DIGITS_MIN && row.revision.ends_with(&digits));
        let [only] = &rows[..] else { return None };
        view.stored_revision(&app, &only.revision)
    });
    let stored = stored.await?.ok_or(missing)?;
    let permit = api.pools.histories.take(api.namespace()).await;
    let specs = spawn_blocking(move || {
        let _permit = permit;
        stored.specs()
    });
    let spec = specs.await.ok().flatten().map(|(_, after)| after).filter(|spec| !spec.services.is_empty());
    spec.ok_or_else(|| conflict("this peer cannot read the revision".into()))
}
