//! `rialto volume`: manages, backs up and restores named volumes.

use std::io::{self, IsTerminal, Write};
use std::path::Path;

use rialto_client::Client;
use rialto_protocol::api::session::Open;
use rialto_protocol::api::{
    MirrorStatus, ObjectKind, RestoreBody, VOLUME_AWAITED, VolumeDeletion, VolumeDetails, VolumeRow,
};
use rialto_protocol::model::copy_records::LEFTOVER_HOURS;

use super::backup::Target;
use super::cp::receive;
use super::in_use::Removal;
use super::volume_snapshots;
use crate::args::{OneVolume, Volume};
use crate::exit::Failure;
use crate::listing::{self, Listing};
use crate::output::{Output, report};
use crate::{human, name, prompt};

pub async fn volume(client: &Client, out: Output, volume: Volume) -> Result<(), Failure> {
    match volume {
        Volume::Ls { moves: true, .. } | Volume::Moves => super::volume_move::list(client, out).await,
        Volume::Ls { all_namespaces, .. } => list(client, out, all_namespaces).await,
        Volume::Inspect(OneVolume { name, machine }) => inspect(client, out, &name, machine.as_deref()).await,
        Volume::Create { name, machine } => {
            let row = client.make_volume(&name, machine.as_deref()).await?.data;
            report(format!("volume {name} is on {}", row.machine));
            out.data(&row, String::new)
        }
        Volume::Rm { names, machine, force, yes } => remove(client, out, names, machine.as_deref(), force, yes).await,
        Volume::Move(arguments) => super::volume_move::move_volume(client, out, arguments).await,
        Volume::Promote(arguments) => super::volume_copies::promote(client, out, arguments).await,
        Volume::Cancel { name } => super::volume_move::cancel(client, out, &name).await,
        Volume::Scrub { name, detach, timeout } => {
            let scrub = super::volume_copies::scrub(client, out, &name, detach);
            super::deadline::follow_within(timeout, &format!("rialto volume inspect {name}"), scrub).await
        }
        Volume::Release { name, yes } => release(client, out, &name, yes).await,
        Volume::Backup { volume, now: true, .. } => super::volume_backups::back_up(client, out, &volume.name).await,
        Volume::Export { volume, file } | Volume::Backup { volume, file, .. } => backup(client, &volume, &file).await,
        Volume::Backups { name } => super::volume_backups::list(client, out, &name).await,
        Volume::Dump { name, from } => super::volume_backups::dump(client, &name, &from).await,
        Volume::Snapshot { name, delete } if delete.is_empty() => volume_snapshots::take(client, out, &name).await,
        Volume::Snapshot { name, delete } => volume_snapshots::delete(client, out, &name, &delete).await,
        Volume::Snapshots { name } => volume_snapshots::list(client, out, &name).await,
        Volume::Restore { volume, file, source } => match source.from {
            Some(from) => {
                let mut body = RestoreBody::new(from);
                body.from_volume = source.from_volume;
                body.from_namespace = source.from_namespace;
                body.machine = volume.machine;
                volume_snapshots::restore(client, &volume.name, &body).await
            }
            None => super::volume_restore::restore(client, &volume, &file).await,
        },
    }
}

async fn inspect(client: &Client, out: Output, name: &str, machine: Option<&str>) -> Result<(), Failure> {
    let row = client.volume(name, machine).await?.data;

    // The state of a mirror and the time of a deletion come from the list.
    let listed = client.volume_list().await?.data.volumes.into_iter().find(|volume| volume.row.id == row.id);
    match listed.filter(|volume| volume.mirror.is_some() || volume.deletion.is_some()) {
        Some(mut volume) => {
            volume.row = row;
            out.data(&volume, || inspected(&volume.row, volume.mirror.as_ref(), volume.deletion.as_ref()))
        }
        None => out.data(&row, || inspected(&row, None, None)),
    }
}

async fn remove(
    client: &Client,
    out: Output,
    names: Vec<String>,
    machine: Option<&str>,
    force: bool,
    yes: bool,
) -> Result<(), Failure> {
    let mut removed = Vec::new();
    for name in names {
        Removal { machine, ..Removal::of(ObjectKind::Volume, &name) }.warn(client).await?;
        if prompt::is_interactive() && !yes {
            prompt::confirm(&format!("delete volume {name} and all its data?"), yes)?;
        }

        let row = client.remove_volume(&name, machine, force).await?.data;
        report(deleted(&row));
        removed.push(row);
    }
    out.data(&removed, String::new)
}

async fn release(client: &Client, out: Output, name: &str, yes: bool) -> Result<(), Failure> {
    Removal::of(ObjectKind::Volume, name).warn(client).await?;
    if prompt::is_interactive() && !yes {
        let question = match awaited(client, name).await? {
            Some(_) => format!("start the tasks of volume {name} without restoring its data?"),
            None => {
                let machine = client.volume(name, None).await?.data.machine;
                format!("abandon the data of volume {name} on {machine} and start with an empty volume?")
            }
        };
        prompt::confirm(&question, yes)?;
    }

    let row = client.release_volume(name).await?.data;
    report(match row.state.as_str() {
        VOLUME_AWAITED => format!("volume {name} no longer awaits its data; its tasks start without a restore"),
        _ => format!("released volume {name} on {}; its tasks start with an empty volume", row.machine),
    });
    out.data(&row, String::new)
}

/// Describes the result of a removal. The row of an awaited volume names a machine of the old cluster.
pub(super) fn deleted(row: &VolumeRow) -> String {
    match row.state.as_str() {
        VOLUME_AWAITED => format!("removed volume {}, which awaited its data", row.name),
        "given up" => format!("deleted the earlier data of volume {} from {}; no task used it", row.name, row.machine),
        _ => format!("deleted volume {} from {}", row.name, row.machine),
    }
}

async fn backup(client: &Client, volume: &OneVolume, file: &Path) -> Result<(), Failure> {
    let OneVolume { name, machine } = volume;
    let to_stdout = file == Path::new("-");
    if to_stdout && io::stdout().is_terminal() {
        return Err(Failure::usage("refusing to write an archive to a terminal; specify a file or redirect stdout"));
    }
    let (mut reader, _writer) =
        client.volume_session(name, machine.as_deref(), Open::Read { path: "/".into() }).await?;
    let shown = if to_stdout { "stdout".into() } else { file.display().to_string() };
    // A closed pipe is a failure too, because the backup is then incomplete.
    let unwritable = |error: io::Error| io::Error::other(format!("cannot write the backup to {shown}: {error}"));
    let mut target = if to_stdout { Target::stdout() } else { Target::open(file) }.map_err(unwritable)?;
    receive(&mut reader, |bytes| std::future::ready(target.file.write_all(&bytes).map_err(unwritable))).await?;
    Ok(target.commit().map_err(unwritable)?)
}

/// Finds a volume that awaits its data after the cluster was restored, by its name or ID.
pub(super) async fn awaited(client: &Client, name: &str) -> Result<Option<VolumeRow>, Failure> {
    let mut rows = client.volumes().await?.data.volumes.into_iter();
    Ok(rows.find(|row| row.state == VOLUME_AWAITED && (row.name == name || row.id == name)))
}

/// The API's state `here` refers to the volume's machine, which readers would take for their own.
fn state(row: &VolumeRow) -> &str {
    if row.state == "here" { "available" } else { &row.state }
}

/// Says when the cluster deletes a volume that a mirror has replaced.
fn deletion(deletion: &VolumeDeletion) -> String {
    let when = match &deletion.at {
        Some(at) => format!("at {}", human::time(at)),
        None => format!("{LEFTOVER_HOURS}h after the mirror is verified"),
    };
    match &deletion.blocker {
        Some(blocker) => format!("{when}, but not while {blocker}"),
        None => when,
    }
}

/// A column of `volume ls`: its title, and a volume's cell. It is shown only if some volume has a cell.
type Column = (&'static str, fn(&VolumeDetails) -> Option<String>);

const COLUMNS: &[Column] = &[
    ("NAME", |volume| Some(volume.row.name.clone())),
    ("MACHINE", |volume| Some(volume.row.machine.clone())),
    ("STATE", |volume| Some(volume.mirror.as_ref().map_or(state(&volume.row), |mirror| &mirror.state).into())),
    ("COPIES", |volume| volume.mirror.as_ref().map(MirrorStatus::copies_text)),
    ("BACKUP", |volume| volume.backup.as_ref().map(super::volume_backups::summary)),
    ("SNAPSHOTS", |volume| volume.snapshots.as_ref().map(volume_snapshots::summary)),
    ("DELETION", |volume| volume.deletion.as_ref().map(deletion)),
    ("SERVICES", |volume| Some(name::services(&volume.row.services))),
];

async fn list(client: &Client, out: Output, all_namespaces: bool) -> Result<(), Failure> {
    let answers = listing::query(client, all_namespaces, Client::volume_list).await?;
    let volumes = || answers.iter().flat_map(|(_, answer)| &answer.data.volumes);
    let is_used = |(_, cell): &&Column| volumes().any(|volume| cell(volume).is_some());
    let columns: Vec<&Column> = COLUMNS.iter().filter(is_used).collect();
    let titles: Vec<&str> = columns.iter().map(|(title, _)| *title).collect();
    let cells =
        |volume: &VolumeDetails| columns.iter().map(|(_, cell)| cell(volume).unwrap_or_else(|| "-".into())).collect();
    let mut listing = Listing::default();
    for (namespace, answer) in answers {
        listing.add(namespace.as_deref(), answer.data.volumes, cells);
    }
    listing.print(out, &titles, &[], "no volumes yet; declare them under `volumes:` in a Compose file")
}

fn inspected(row: &VolumeRow, mirror: Option<&MirrorStatus>, planned: Option<&VolumeDeletion>) -> String {
    let mut lines = vec![
        format!("name      {}", row.name),
        format!("id        {}", row.id),
        format!("machine   {}", row.machine),
        format!("state     {}", mirror.map_or(state(row), |mirror| &mirror.state)),
        format!("created   {}", human::time(&row.made_at)),
        format!("services  {}", if row.services.is_empty() { "none".into() } else { name::services(&row.services) }),
    ];
    if let (Some(bytes), Some(files)) = (row.bytes, row.files) {
        lines.push(format!("size      {} in {}", human::bytes(bytes), human::count(files, "file")));
    }
    lines.extend(row.path.as_ref().map(|path| format!("path      {path}")));
    lines.extend(planned.map(|planned| format!("deletion  {}", deletion(planned))));
    lines.extend(mirror.into_iter().flat_map(super::volume_copies::inspected));
    lines.join("\n") + "\n"
}
