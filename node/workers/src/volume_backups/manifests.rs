//! Stores, lists and reads the backups in an app's own repository, which hold everything but its volumes.

use rialto_node_backups::restic::{Backup, Cause, Inventory, Restic, Target};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::event::ClientRequest;
use rialto_protocol::model::backup_record::AppRepository;
use rialto_protocol::model::namespace::{cli_for, qualify};
use rialto_protocol::model::setting::SettingChange;
use rialto_protocol::steward::repository::{Lineage, Listed, REQUESTED};
use rialto_recovery::api::LATEST;
use rialto_recovery::manifest::{BYTES_MAX, FILE, Manifest, REPOSITORY};

use super::task::{Plan, credentials};
use super::upkeep::listed;
use crate::Scoped;
use crate::http::error::Problem;

/// The repository of an app, with restic running in a task.
pub struct Manifests {
    pub repository: Target,
    restic: Restic,
    lineage: Lineage,
    /// The command that lists the backups.
    listing: String,
    scoped: Scoped,
    /// Tells the cluster that the repository has a backup, so that it protects the secret.
    record: SettingChange,
}

impl Manifests {
    /// Starts restic for the repository of `app` at a target. Only a writer creates anything.
    pub async fn open(scoped: &Scoped, app: &str, place: (Target, String), writes: bool) -> Result<Self, Problem> {
        let (target, secret) = place;
        let stored = qualify(scoped.namespace(), &format!("{app}/{REPOSITORY}"));
        let repository = target.of_volume(&stored);
        let credentials = credentials(scoped, &secret, &repository).await?;
        let to = target.to_string();
        let asked = (app.to_string(), repository.clone());
        let found = scoped.read(move |view| {
            // A directory may exist only on the machines that have backed the volumes up.
            let mut volumes = view.volumes_of_app(&asked.0).into_iter();
            let writer = volumes.find_map(|volume| view.backup_source(&volume)?.machine);
            (view.restic_machine((&target, &asked.1), writer.as_deref(), false), view.backup_lineage(&stored))
        });
        let (machine, lineage) = found.await?;
        let machine = machine.map_err(|message| Problem::new(ErrorCode::Denied, message))?;
        let known = AppRepository { to, secret, machine: machine.1.clone() };
        let record = SettingChange::set("rialto", scoped.namespace(), app, &known);
        let pool = if writes { &scoped.backups.writers } else { &scoped.backups.readers };
        let permit = pool.take(scoped.namespace()).await;
        let plan = Plan {
            machine,
            repository: &repository,
            credentials: &credentials,
            read_only: !writes,
            creates_directory: writes,
        };
        let listing = format!("`{} backups ls --app {app}`", cli_for(scoped.namespace()));
        let restic = plan.start(scoped, None, permit).await.map_err(|problem| match repository.directory() {
            Some(_) if !writes => problem.hint(format!("{app} may have no backup as a whole yet")),
            _ => problem,
        })?;
        Ok(Self { repository, restic, lineage, listing, scoped: scoped.clone(), record })
    }

    /// Stores a manifest, reads it back, and returns the ID of the backup.
    pub async fn store(&self, manifest: &Manifest) -> Result<String, Problem> {
        let bytes = manifest.encode();
        if bytes.len() > BYTES_MAX {
            return Err(Problem::invalid(format!("the app's spec and secrets exceed {} MiB", BYTES_MAX >> 20)));
        }
        self.restic.prepare().await?;
        let tags = [manifest.tags(), vec![self.lineage.tag(), REQUESTED.into()]].concat().join(",");
        let mut upload = self.restic.upload(FILE, &tags).await?;
        upload.write(bytes).await?;
        let id = upload.finish().await?.id;
        if self.read(&id).await?.1 != *manifest {
            return Err(Problem::new(ErrorCode::Conflict, format!("backup {id} differs from what was stored")));
        }
        if let Err(error) = self.scoped.handle.submit(ClientRequest::Setting(self.record.clone())).await {
            // The backup is stored, and the app's settings still lead to it.
            tracing::warn!(repository = %self.repository, %error, "cannot record the repository of an app");
        }
        Ok(id)
    }

    pub async fn inventory(&self) -> Result<Inventory, Problem> {
        match self.restic.open_inventory().await {
            Err(error) if error.cause == Cause::NoRepository => Ok(Inventory::default()),
            listed => Ok(listed?),
        }
    }

    pub fn is_own(&self, backup: &Backup) -> bool {
        self.lineage.is_own(&Listed::new(backup.at, &backup.tags))
    }

    /// Reads the backup whose ID starts with `id`, or this cluster's newest one.
    pub async fn read(&self, id: &str) -> Result<(Backup, Manifest), Problem> {
        let backup = self.choose(self.inventory().await?, id)?;
        let unreadable = |why: &str| {
            let message = format!("cannot read backup {}: {why}", backup.short_id());
            Problem::new(ErrorCode::Conflict, message).hint(format!("choose another one from {}", self.listing))
        };
        let mut download = self.restic.download(&backup, &format!("/{FILE}")).await?;
        let mut bytes = Vec::new();
        while let Some(more) = download.next().await? {
            bytes.extend(more);
            if bytes.len() > BYTES_MAX {
                return Err(unreadable("it is too large"));
            }
        }
        let manifest = Manifest::decode(&bytes).map_err(|why| unreadable(&why))?;
        Ok((backup, manifest))
    }

    fn choose(&self, Inventory { mut backups, gap, .. }: Inventory, id: &str) -> Result<Backup, Problem> {
        let hint = format!("choose an ID from {}", self.listing);
        if id == LATEST {
            if let Some(gap) = gap {
                return Err(Problem::new(ErrorCode::Conflict, format!("{gap}, and it may be the latest")).hint(hint));
            }
            let none = Problem::new(ErrorCode::NotFound, format!("{} has no backup of the whole app", self.repository));
            let at = self.lineage.latest(&listed(&backups));
            return at.map(|at| backups.swap_remove(at)).ok_or(none.hint("`--from volumes` uses those of its volumes"));
        }
        backups.retain(|backup| backup.id.starts_with(id));
        if backups.len() > 1 {
            return Err(Problem::new(ErrorCode::Conflict, format!("several backups start with {id}")).hint(hint));
        }
        backups.pop().ok_or_else(|| Problem::not_found(format!("backup {id}")).hint(gap.unwrap_or(hint)))
    }
}
