//! Lists the backups of a volume and reads one. The volume need not exist, and its machine may be down.

use rialto_node_backups::restic::{Backup, Cause, Restic, VolumeArchive};
use rialto_node_base::background;
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Failed, Frame};
use rialto_protocol::api::{ErrorCode, VolumeBackupRow, VolumeBackups};
use rialto_protocol::base::ids::VolumeId;
use rialto_protocol::base::time::rfc3339;
use rialto_protocol::model::Volume;
use rialto_protocol::model::access::Role;
use rialto_protocol::model::namespace::{qualify, unqualify};
use rialto_protocol::model::volume::whole_name_fault;
use rialto_protocol::view::BackupSource;
use tokio::io::duplex;

use super::dump;
use super::task::{Plan, credentials};
use crate::Scoped;
use crate::http::error::{Problem, sentence};
use crate::http::forward::Duplex;
use crate::session_client::SessionClient;

/// The ID that stands for the newest backup.
pub(crate) const LATEST: &str = "latest";
/// The size of the marker that ends a tar archive.
const END_BYTES: usize = 1_024;

/// The repository of a volume, with restic running in a task.
pub struct Opened {
    restic: Restic,
    source: BackupSource,
    /// The machine of that task.
    machine: String,
}

impl Opened {
    /// `admit` gets the highest API role of the services that mount the volume, and may refuse the reader.
    pub async fn new(
        scoped: &Scoped,
        name: &str,
        admit: impl FnOnce(Option<Role>) -> Result<(), Problem>,
    ) -> Result<Self, Problem> {
        if let Some(message) = whole_name_fault(name) {
            return Err(Problem::invalid(message).at("volume"));
        }
        let asked = name.to_string();
        let namespace = scoped.namespace().to_string();
        let found = scoped.read(move |view| {
            let held = view.volume(&asked, None).ok().map(|at| at.volume);
            let volume = held.clone().unwrap_or_else(|| Volume {
                id: VolumeId::default(),
                name: qualify(&namespace, &asked),
                made_at: 0,
                given_up: false,
            });
            let source = view.backup_source(unqualify(&volume.name).1)?;
            let machine = view.restic_machine((&source.target, &source.repository), source.machine.as_deref(), false);
            Some((source, machine, view.volume_role(&volume), held.is_some()))
        });
        let (source, machine, role, exists) = found.await?.ok_or_else(|| {
            let problem = Problem::new(ErrorCode::NotFound, format!("volume {name} has no backup target")).at("volume");
            problem
                .hint("deploy its app with x-rialto.backup, or set a default with `rialto namespace set --backup-to`")
        })?;
        admit(role)?;
        let machine = machine.map_err(|message| Problem::new(ErrorCode::Denied, message))?;
        let credentials = credentials(scoped, &source.secret, &source.repository).await?;
        let plan = Plan {
            machine,
            repository: &source.repository,
            credentials: &credentials,
            read_only: true,
            // A misspelt name leaves no directory behind.
            creates_directory: exists,
        };
        let started = plan.start(scoped, None, scoped.backups.readers.take(scoped.namespace()).await).await;
        let restic = started.map_err(|problem| match exists || source.last.is_some() {
            true => problem,
            false => problem.hint(format!("the cluster knows no volume {name} and no backup of it; check the name")),
        })?;
        let machine = plan.machine.1;
        Ok(Self { restic, source, machine })
    }

    /// Lists the backups. A repository that should exist and does not is an error, so that its loss is noticed.
    async fn backups(&self) -> Result<Vec<Backup>, Problem> {
        match (self.restic.list().await, &self.source.machine) {
            (Err(error), None) if error.cause == Cause::NoRepository => Ok(Vec::new()),
            (Err(error), Some(writer)) if error.cause == Cause::NoRepository && *writer != self.machine => {
                let problem = Problem::new(ErrorCode::NotFound, format!("{error} for {}", self.machine));
                Err(problem.hint(format!("{writer} stored the last backup; make that location available here")))
            }
            (listed, _) => Ok(listed?),
        }
    }
}

pub async fn list(opened: Opened) -> Result<VolumeBackups, Problem> {
    let mut list = VolumeBackups::default();
    list.repository = opened.source.repository.to_string();
    for backup in opened.backups().await? {
        let mut row = VolumeBackupRow::default();
        (row.id, row.taken_at, row.dump) = (backup.short_id(), rfc3339(backup.at), is_dump(&backup));
        let recorded = opened.source.last.as_ref().filter(|(id, _)| *id == row.id).map(|(_, bytes)| *bytes);
        row.bytes = backup.bytes.or(recorded);
        row.volume_id = backup.tags.into_iter().find(|tag| VolumeId::from_hex(tag).is_some());
        list.backups.push(row);
    }
    Ok(list)
}

/// Opens a session that yields a backup of files as the tar archive of a volume, like a copy session that reads `/`.
/// `id` is `latest`, or the start of an ID.
pub async fn open_backup(opened: Opened, id: &str) -> Result<Box<dyn Duplex>, Problem> {
    let backup = select(opened.backups().await?, id, false)?;
    Ok(session(opened.restic, backup))
}

/// Like [`open_backup`], for any repository.
pub(crate) async fn read_backup(restic: Restic, id: &str) -> Result<Box<dyn Duplex>, Problem> {
    let backup = select(restic.list().await?, id, false)?;
    Ok(session(restic, backup))
}

/// Like [`open_backup`], for the output of a `dump` command.
pub async fn open_dump(opened: Opened, id: &str) -> Result<Box<dyn Duplex>, Problem> {
    let backup = select(opened.backups().await?, id, true)?;
    Ok(session(opened.restic, backup))
}

fn is_dump(backup: &Backup) -> bool {
    backup.path != VolumeArchive::DIRECTORY
}

fn select(mut backups: Vec<Backup>, id: &str, wants_dump: bool) -> Result<Backup, Problem> {
    let listing = "list the backups with `rialto volume backups VOLUME`";
    backups.retain(|backup| id == LATEST || !id.is_empty() && backup.id.starts_with(id));
    if id != LATEST && backups.len() > 1 {
        return Err(Problem::new(ErrorCode::Conflict, format!("several backups start with {id}")).hint(listing));
    }
    let backup = backups.pop().ok_or_else(|| match id {
        LATEST => Problem::new(ErrorCode::NotFound, "the volume has no backup yet"),
        _ => Problem::not_found(format!("backup {id}")).hint(listing),
    })?;
    let (content, next_step) = match (is_dump(&backup), wants_dump) {
        (true, false) => {
            ("the output of a dump command", "pass `rialto volume dump VOLUME` to the program that loads it")
        }
        (false, true) => ("files and no dump", "restore it with `rialto volume restore VOLUME --from ID`"),
        _ => return Ok(backup),
    };
    Err(Problem::new(ErrorCode::NotSupported, format!("backup {} holds {content}", backup.short_id())).hint(next_step))
}

/// Serves a backup to a client that has yet to send its first frame. restic ends once the client has gone.
fn session(restic: Restic, backup: Backup) -> Box<dyn Duplex> {
    let (outer, inner) = duplex(2 * FRAME_BYTES_MAX);
    background::spawn(async move {
        let mut client = SessionClient::new(Box::new(inner));
        let last = match send(&restic, &backup, &mut client).await {
            Ok(()) => Frame::Ended(0),
            Err(problem) => Frame::Failed(Failed { code: problem.body().code, message: sentence(&problem) }),
        };
        drop(restic);
        // A failure only means that the client has disconnected.
        let _ = client.send(&last).await;
    });
    Box::new(outer)
}

async fn send(restic: &Restic, backup: &Backup, client: &mut SessionClient) -> Result<(), Problem> {
    client.receive().await?;
    let note = format!("reading backup {} of {}\n", backup.short_id(), rfc3339(backup.at));
    client.send(&Frame::ErrorOutput(note.into_bytes())).await?;
    let mut archive = (!is_dump(backup)).then(VolumeArchive::default);
    let path = if archive.is_some() { "/".into() } else { format!("/{}", dump::FILE) };
    let mut download = restic.download(backup, &path).await?;
    // restic ends an archive properly even after an error, so the last bytes wait for its exit code.
    let mut held = Vec::new();
    loop {
        let next = download.next().await?;
        let kept = if next.is_some() { END_BYTES } else { 0 };
        match (&next, &mut archive) {
            (Some(bytes), Some(archive)) => held.extend(archive.push(bytes)?),
            (bytes, _) => held.extend(bytes.iter().flatten()),
        }
        let rest = held.split_off(held.len().saturating_sub(kept));
        for part in std::mem::replace(&mut held, rest).chunks(FRAME_BYTES_MAX) {
            client.send(&Frame::Output(part.to_vec())).await?;
        }
        if next.is_none() {
            return Ok(());
        }
    }
}
