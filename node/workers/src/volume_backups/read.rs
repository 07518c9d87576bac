//! Lists the backups of a volume and reads one. The volume need not exist, and its machine may be down.

use std::pin::pin;
use std::time::Duration;

use std::sync::Arc;

use rialto_node_backups::restic::{Cause, Download, Inventory, Restic, Target, VolumeArchive};
use rialto_node_base::background;
use rialto_node_task::backup_source::Scratch;
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Failed, Frame, Open};
use rialto_protocol::api::{ErrorCode, VolumeBackupRow, VolumeBackups};
use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::Volume;
use rialto_protocol::model::access::Role;
use rialto_protocol::model::namespace::{qualify, unqualify};
use rialto_protocol::model::volume::whole_name_fault;
use rialto_protocol::steward::repository::{Lineage, Listed, REQUESTED};
use rialto_protocol::view::BackupSource;
use tokio::io::duplex;

use super::choice::{Chosen, choose, is_dump};
use super::task::{Data, Plan, credentials};
use super::{dump, staging};
use crate::Scoped;
use crate::http::error::{Problem, sentence};
use crate::http::forward::Duplex;
use crate::session_client::SessionClient;
use crate::system_task::new_change;

/// The interval between two notes during a download, which reports no progress. restic ends one that hangs by itself.
const STILL_READING_INTERVAL: Duration = Duration::from_secs(120);
/// The size of the marker that ends a tar archive.
const END_BYTES: usize = 1_024;

/// The repository of a volume, with restic running in a task.
pub struct Opened {
    restic: Restic,
    source: BackupSource,
    lineage: Lineage,
    /// The machine of that task.
    machine: String,
    staging: Option<Staging>,
    /// Set if a drill reads on another machine than the writer's. It names the likely cause of a failure.
    distant_hint: Option<String>,
}

/// A directory of this machine that restic's task can fill.
struct Staging {
    scoped: Scoped,
    scratch: Arc<Scratch>,
}

/// What a repository is opened for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// A listing or a dump.
    Stream,
    /// The files of a volume on this machine.
    Restore,
}

impl Opened {
    /// `place` replaces the volume's own target and secret. `admit` gets the highest API role of the services that mount
    /// the volume, and may refuse the reader.
    pub async fn new(
        scoped: &Scoped,
        name: &str,
        place: Option<(Target, String)>,
        purpose: Purpose,
        admit: impl FnOnce(Option<Role>) -> Result<(), Problem>,
    ) -> Result<Self, Problem> {
        Self::open(scoped, name, place, purpose, false, admit).await
    }

    /// Like [`Opened::new`], but avoids the machine that took the last backup, because the backups must outlive it.
    pub async fn for_drill(
        scoped: &Scoped,
        name: &str,
        purpose: Purpose,
        admit: impl FnOnce(Option<Role>) -> Result<(), Problem>,
    ) -> Result<Self, Problem> {
        let opened = Self::open(scoped, name, None, purpose, true, admit).await?;
        if let Some(hint) = &opened.distant_hint
            && let Some((id, _)) = &opened.source.last
            && opened.source.repository.directory().is_some()
        {
            // This machine's own disk may have an older repository, from a time when the volume was here.
            let backups = opened.inventory().await?.backups;
            if !backups.iter().any(|backup| backup.id.starts_with(id)) {
                let message = format!("{} lacks the last backup {id} on {}", opened.source.repository, opened.machine);
                return Err(Problem::new(ErrorCode::NotFound, message).hint(hint.clone()));
            }
        }
        Ok(opened)
    }

    async fn open(
        scoped: &Scoped,
        name: &str,
        place: Option<(Target, String)>,
        purpose: Purpose,
        is_drill: bool,
        admit: impl FnOnce(Option<Role>) -> Result<(), Problem>,
    ) -> Result<Self, Problem> {
        if let Some(message) = whole_name_fault(name) {
            return Err(Problem::invalid(message).at("volume"));
        }
        let asked = name.to_string();
        let is_own_target = place.is_none();
        let namespace = scoped.namespace().to_string();
        let found = scoped.read(move |view| {
            let held = view.volume(&asked, None).ok().map(|at| at.volume);
            let volume = held.clone().unwrap_or_else(|| Volume {
                id: VolumeId::default(),
                name: qualify(&namespace, &asked),
                made_at: 0,
                given_up: false,
            });
            let source = match place {
                Some((target, secret)) => view.backup_source_at(unqualify(&volume.name).1, target, secret),
                None => view.backup_source(unqualify(&volume.name).1)?,
            };
            // A directory may exist only on the machine that wrote to it.
            let is_for_here = purpose == Purpose::Restore && source.repository.directory().is_none();
            let preferred = source.machine.as_deref().filter(|_| !is_for_here);
            let other = if is_drill { view.drill_reader(&source).transpose() } else { None };
            let machine =
                other.unwrap_or_else(|| view.restic_machine((&source.target, &source.repository), preferred, false));
            Some((source, view.backup_lineage(&volume.name), machine, view.volume_role(&volume), held.is_some()))
        });
        let (source, lineage, machine, role, exists) = found.await?.ok_or_else(|| {
            let problem = Problem::new(ErrorCode::NotFound, format!("volume {name} has no backup target")).at("volume");
            problem.hint(
                "deploy its app with x-rialto.backup, or set a default with `rialto namespace update --backup-to`",
            )
        })?;
        admit(role)?;
        let machine = machine.map_err(|message| Problem::new(ErrorCode::Denied, message))?;
        let distant_hint = if is_drill { distant_hint(&source, &machine.1) } else { None };
        let credentials = credentials(scoped, &source.secret, &source.repository).await?;
        let plan = Plan {
            machine,
            repository: &source.repository,
            credentials: &credentials,
            read_only: true,
            // A misspelt name leaves no directory behind, and neither does a target that is not mounted.
            creates_directory: is_own_target && exists && source.last.is_none(),
        };
        let permit = scoped.backups.readers.take(scoped.namespace()).await;
        let may_stage = purpose == Purpose::Restore && plan.machine.0 == scoped.me;
        // Without the directory, the files are streamed.
        let scratch = may_stage.then(|| Scratch::new(&scoped.data, &new_change().hex()).ok()).flatten().map(Arc::new);
        let started = plan.start(scoped, scratch.as_deref().map(Data::Writable), (permit, scratch.clone())).await;
        let restic = started.map_err(|problem| match &distant_hint {
            Some(hint) if source.repository.directory().is_some() => problem.hint(hint.clone()),
            _ if exists || source.last.is_some() => problem,
            _ => problem.hint(format!("the cluster knows no volume {name} and no backup of it; check the name")),
        })?;
        let machine = plan.machine.1;
        let staging = scratch.map(|scratch| Staging { scoped: scoped.clone(), scratch });
        Ok(Self { restic, source, lineage, machine, staging, distant_hint })
    }

    /// Lists the backups. A repository that should exist and does not is an error, so that its loss is noticed.
    async fn inventory(&self) -> Result<Inventory, Problem> {
        match (self.restic.open_inventory().await, &self.source.machine) {
            (Err(error), None) if error.cause == Cause::NoRepository => Ok(Inventory::default()),
            (Err(error), Some(writer)) if error.cause == Cause::NoRepository && *writer != self.machine => {
                let problem = Problem::new(ErrorCode::NotFound, format!("{error} for {}", self.machine));
                let hint = format!("{writer} stored the last backup; make that location available here");
                Err(problem.hint(self.distant_hint.clone().unwrap_or(hint)))
            }
            (Err(error), _) => {
                let problem = Problem::from(error);
                // restic's own advice, such as that about a wrong password, is more exact.
                match &self.distant_hint {
                    Some(hint) if problem.body().hint.is_none() => Err(problem.hint(hint.clone())),
                    _ => Err(problem),
                }
            }
            (Ok(inventory), _) => Ok(inventory),
        }
    }
}

/// Says why `reader` may not see the backups that another machine has stored. `None` if it has stored them itself.
fn distant_hint(source: &BackupSource, reader: &str) -> Option<String> {
    let writer = source.machine.as_deref().filter(|writer| *writer != reader)?;
    let target = &source.target;
    Some(match source.repository.directory() {
        Some(_) => format!(
            "{target} is probably on the own disk of {writer}, so the backups would be lost with that machine; mount \
             the same file system there on {reader} and on every other machine"
        ),
        None => format!("{writer} stored the last backup; check that {reader} reaches the same server as {target}"),
    })
}

pub async fn list(opened: Opened) -> Result<VolumeBackups, Problem> {
    let Inventory { backups, gap, .. } = opened.inventory().await?;
    let mut list = VolumeBackups::default();
    list.repository = opened.source.repository.to_string();
    list.warning = gap;
    for backup in backups {
        let mut row = VolumeBackupRow::default();
        (row.id, row.taken_at, row.dump) = (backup.short_id(), rfc3339(backup.at), is_dump(&backup));
        let recorded = opened.source.last.as_ref().filter(|(id, _)| *id == row.id).map(|(_, bytes)| *bytes);
        row.bytes = backup.bytes.or(recorded);
        let listed = Listed::new(backup.at, &backup.tags);
        row.requested = listed.has_tag(REQUESTED);
        row.of_other_cluster = !opened.lineage.is_own(&listed);
        row.volume_id = backup.tags.into_iter().find(|tag| VolumeId::from_hex(tag).is_some());
        list.backups.push(row);
    }
    Ok(list)
}

/// The ID of the backup of files that `latest` stands for, and a warning if that choice could surprise.
pub async fn latest(opened: Opened) -> Result<(String, Option<String>), Problem> {
    let chosen = choose(opened.inventory().await?, &opened.lineage, super::choice::LATEST, false)?;
    Ok((chosen.backup.short_id(), chosen.warning))
}

/// Opens a session that yields a backup of files as the tar archive of a volume, like a copy session that reads `/`.
/// `id` is `latest`, or the start of an ID.
pub async fn open_backup(opened: Opened, id: &str) -> Result<Box<dyn Duplex>, Problem> {
    let mut chosen = choose(opened.inventory().await?, &opened.lineage, id, false)?;
    // Older versions of restic do not record the size. That of the last backup is then the best estimate.
    chosen.backup.bytes = chosen.backup.bytes.or(opened.source.last.map(|(_, bytes)| bytes));
    Ok(session(opened.restic, chosen, opened.staging))
}

/// Like [`open_backup`], for any repository.
pub(crate) async fn read_backup(restic: Restic, lineage: &Lineage, id: &str) -> Result<Box<dyn Duplex>, Problem> {
    let chosen = choose(restic.open_inventory().await?, lineage, id, false)?;
    Ok(session(restic, chosen, None))
}

/// Like [`open_backup`], for the output of a `dump` command.
pub async fn open_dump(opened: Opened, id: &str) -> Result<Box<dyn Duplex>, Problem> {
    let chosen = choose(opened.inventory().await?, &opened.lineage, id, true)?;
    Ok(session(opened.restic, chosen, None))
}

/// Serves a backup to a client that has yet to send its first frame. restic ends once the client has gone.
fn session(restic: Restic, chosen: Chosen, staging: Option<Staging>) -> Box<dyn Duplex> {
    let (outer, inner) = duplex(2 * FRAME_BYTES_MAX);
    background::spawn(async move {
        let mut client = SessionClient::new(Box::new(inner));
        let last = match send(&restic, &chosen, staging.as_ref(), &mut client).await {
            Ok(()) => Frame::Ended(0),
            Err(problem) => Frame::Failed(Failed { code: problem.body().code, message: sentence(&problem) }),
        };
        drop(restic);
        // A failure only means that the client has disconnected.
        let _ = client.send(&last).await;
    });
    Box::new(outer)
}

async fn send(
    restic: &Restic,
    chosen: &Chosen,
    staging: Option<&Staging>,
    client: &mut SessionClient,
) -> Result<(), Problem> {
    let backup = &chosen.backup;
    client.receive().await?;
    let reading = format!("reading backup {} of {}", backup.short_id(), rfc3339(backup.at));
    for note in [&reading].into_iter().chain(&chosen.warning) {
        client.send(&Frame::ErrorOutput(format!("{note}\n").into_bytes())).await?;
    }
    if let Some(Staging { scoped, scratch }) = staging {
        let mut filling = pin!(staging::fill(restic, backup, backup.bytes.unwrap_or(0), scratch));
        let filled = loop {
            tokio::select! {
                filled = &mut filling => break filled,
                // The client sends nothing more until it leaves.
                Err(problem) = client.receive() => return Err(problem),
                () = tokio::time::sleep(STILL_READING_INTERVAL) => {}
            }
            client.send(&Frame::ErrorOutput(b"restic still downloads the backup\n".to_vec())).await?;
        };
        match filled {
            Ok(()) => return send_directory(scoped, scratch, client).await,
            Err(error) if error.cause == Cause::Damaged => return Err(error.into()),
            Err(error) => {
                let note = format!("note: restic reads one file after another, which can be slow: {error}\n");
                client.send(&Frame::ErrorOutput(note.into_bytes())).await?;
            }
        }
    }
    let end = if is_dump(backup) {
        stream(restic.download(backup, &format!("/{}", dump::FILE)).await?, None, client).await?
    } else {
        let mut archive = VolumeArchive::default();
        let streaming = async { stream(restic.download(backup, "/").await?, Some(&mut archive), client).await };
        let (end, listed) = tokio::try_join!(streaming, async { Ok(restic.contents(backup).await?) })?;
        archive.verify(listed)?;
        end
    };
    client.send(&Frame::Output(end)).await
}

async fn send_directory(scoped: &Scoped, scratch: &Scratch, client: &mut SessionClient) -> Result<(), Problem> {
    let unreadable = |why: String| Problem::new(ErrorCode::Internal, format!("cannot read the temporary copy: {why}"));
    let session = scoped.host()?.read_directory(scratch.root()).map_err(|error| unreadable(error.to_string()))?;
    let mut directory = SessionClient::new(session);
    directory.send(&Frame::Open(Open::Read { path: "/".into() })).await?;
    loop {
        match directory.receive().await? {
            Frame::Ended(0) => return Ok(()),
            Frame::Ended(code) => return Err(unreadable(format!("its reader exited with code {code}"))),
            frame => client.send(&frame).await?,
        }
    }
}

/// Sends all but the last bytes, and returns those. restic ends an archive properly even after an error, so its end
/// must wait until it is known to be whole.
async fn stream(
    mut download: Download,
    mut archive: Option<&mut VolumeArchive>,
    client: &mut SessionClient,
) -> Result<Vec<u8>, Problem> {
    let mut held = Vec::new();
    while let Some(bytes) = download.next().await? {
        match &mut archive {
            Some(archive) => held.extend(archive.push(&bytes)?),
            None => held.extend(bytes),
        }
        let end = held.split_off(held.len().saturating_sub(END_BYTES));
        for part in std::mem::replace(&mut held, end).chunks(FRAME_BYTES_MAX) {
            client.send(&Frame::Output(part.to_vec())).await?;
        }
    }
    Ok(held)
}
