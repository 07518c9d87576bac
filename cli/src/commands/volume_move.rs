//! `rialto volume move` and `rialto machine drain --move-volumes`: start moves and follow them to their end.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use rialto_client::Client;
use rialto_protocol::api::{ErrorCode, MoveState, VolumeDetails, VolumeMoveRow, VolumeRow};

use super::deadline::follow_within;
use super::deploy::paths::progress_bar;
use crate::args::MoveVolume;
use crate::exit::{Exit, Failure};
use crate::output::{Output, report};
use crate::{human, table};

/// The interval between requests for the state of a move.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long those requests may fail. The peer may be restarting, or may not have heard of the move yet.
const RETRY_TIME: Duration = Duration::from_secs(15);
/// The API's states of a volume that its tasks use, on a machine that is up or down.
const ACTIVE: [&str; 3] = ["here", "down", rialto_protocol::api::VOLUME_MISSING];

pub async fn move_volume(client: &Client, out: Output, arguments: MoveVolume) -> Result<(), Failure> {
    let MoveVolume { name, to, detach, timeout, cancel: is_cancel } = arguments;
    if is_cancel {
        return cancel(client, out, &name).await;
    }
    let volumes = client.volume_list().await?.data.volumes;
    let row = client.move_volume(&name, to.as_deref()).await?.data;
    announce(&row, &volumes);
    let row =
        if detach { row } else { follow_within(timeout, "rialto volume ls --moves", follow(client, row)).await? };
    out.data(&row, String::new)
}

pub async fn cancel(client: &Client, out: Output, name: &str) -> Result<(), Failure> {
    let row = client.cancel_move(&current_move(client, name).await?.id).await?.data;
    report(format!("cancelled the move of {}; it stays on {}", row.volumes.join(", "), row.from));
    out.data(&row, String::new)
}

pub async fn list(client: &Client, out: Output) -> Result<(), Failure> {
    let mut moves = client.volume_moves().await?.data.moves;
    // Only a move's source knows its progress.
    for row in moves.iter_mut().filter(|row| is_reversible(row)) {
        *row = client.volume_move(&row.id).await?.data;
    }
    if moves.is_empty() {
        report("no volume has moved in the last hour");
        return out.data(&moves, String::new);
    }
    let cells = |row: &VolumeMoveRow| {
        let progress = row.bytes_done.zip(row.bytes_total);
        let progress = progress.map(|(done, total)| format!("{} of {}", human::bytes(done), human::bytes(total)));
        let (state, reason) = (row.state.word().into(), row.reason.clone().unwrap_or_default());
        vec![row.volumes.join(", "), row.from.clone(), row.to.clone(), state, progress.unwrap_or_default(), reason]
    };
    let header = ["VOLUMES", "FROM", "TO", "STATE", "PROGRESS", "REASON"];
    out.data(&moves, || table::table(&header, &header[4..], &moves.iter().map(cells).collect::<Vec<_>>()))
}

/// Moves all volumes off a machine, one group at a time, and drains it.
///
/// A drain stops the tasks that have volumes, so it begins only once those have moved. If a move fails, the machine is
/// not drained.
pub async fn drain(client: &Client, machine: &str) -> Result<(), Failure> {
    let machines = client.machines().await?.data.machines;
    let members = || machines.iter().filter(|row| row.state != "left");
    let by_id = || members().find(|row| machine.len() >= 6 && row.id.starts_with(machine));
    let found = members().find(|row| row.name == machine).or_else(by_id);
    let name = &found.ok_or_else(|| Failure::new(Exit::NotFound, format!("machine {machine} not found")))?.name;
    if members().filter(|row| row.name == *name).count() > 1 {
        let failure = Failure::new(Exit::Refused, format!("several machines are named {name}"));
        return Err(failure.hint("move its volumes by ID with `rialto volume move`, and then drain it"));
    }
    let mut tried = BTreeSet::new();
    let not_drained =
        |failure: Failure| failure.hint(format!("{name} was not drained; run this command again to go on"));
    move_all(client, name, &mut tried).await.map_err(not_drained)?;
    client.drain(machine, true).await?;
    // A task may have created a volume just before the drain.
    move_all(client, name, &mut tried).await
}

/// Moves a machine's volumes in all namespaces. `tried` holds the IDs of those that were handled.
async fn move_all(client: &Client, machine: &str, tried: &mut BTreeSet<String>) -> Result<(), Failure> {
    for namespace in client.namespaces().await?.data.namespaces {
        let client = client.clone().with_namespace(namespace.name);
        let list = client.volume_list().await?.data;
        let (volumes, details) = (list.rows(), list.volumes);
        let is_there = |row: &&VolumeRow| row.machine == machine && ACTIVE.contains(&row.state.as_str());
        let there: Vec<&VolumeRow> = volumes.iter().filter(is_there).collect();
        for volume in &there {
            if !tried.insert(volume.id.clone()) {
                continue;
            }
            // An earlier run of this command may have been interrupted.
            let started = match current_move(&client, &volume.name).await {
                Ok(row) => Ok(row),
                Err(_) => client.move_volume(&volume.id, None).await.map(|response| response.data),
            };
            match started {
                Err(error) if error.code() == Some(ErrorCode::Invalid) => report(format!("not moved: {error}")),
                started => {
                    let row = started?;
                    announce(&row, &details);
                    let moved = follow(&client, row).await?.volumes;
                    tried.extend(there.iter().filter(|one| moved.contains(&one.name)).map(|one| one.id.clone()));
                }
            }
        }
    }
    Ok(())
}

/// Reports a move that has started, and warns about the snapshots that it deletes at its end. `volumes` were listed
/// before, because a small move can end at once.
fn announce(row: &VolumeMoveRow, volumes: &[VolumeDetails]) {
    report(format!("moving {}", route(row)));
    for volume in volumes.iter().filter(|one| one.row.state == ACTIVE[0] && row.volumes.contains(&one.row.name)) {
        if let Some(snapshots) = volume.snapshots.as_ref().filter(|all| all.count > 0 && volume.mirror.is_none()) {
            let (name, count) = (&volume.row.name, human::count(snapshots.count.into(), "scheduled snapshot"));
            report(format!("warning: the move ends by deleting {count} of volume {name} from {}", row.from));
        }
    }
}

fn is_reversible(row: &VolumeMoveRow) -> bool {
    matches!(row.state, MoveState::Copying | MoveState::Waiting | MoveState::Stopping | MoveState::Verifying)
}

/// The unfinished move of a volume, by the volume's name or ID.
async fn current_move(client: &Client, volume: &str) -> Result<VolumeMoveRow, Failure> {
    let volumes = client.volumes().await?.data.volumes;
    let name = volumes.iter().find(|row| row.id == volume).map_or(volume, |row| &row.name).to_string();
    let mut moves = client.volume_moves().await?.data.moves.into_iter();
    let found =
        moves.rfind(|row| (is_reversible(row) || row.state == MoveState::Stalled) && row.volumes.contains(&name));
    found.ok_or_else(|| Failure::new(Exit::NotFound, format!("volume {name} is not moving")))
}

fn route(row: &VolumeMoveRow) -> String {
    format!("{} from {} to {}", row.volumes.join(", "), row.from, row.to)
}

/// Shows a move's progress until it has ended.
async fn follow(client: &Client, row: VolumeMoveRow) -> Result<VolumeMoveRow, Failure> {
    let bar = progress_bar(row.state.word(), 0);
    let ended = poll(client, row, &bar).await;
    bar.finish_and_clear();
    let row = ended?;
    let (route, reason) = (route(&row), row.reason.as_deref().unwrap_or_default());
    match row.state {
        MoveState::Done if !reason.is_empty() => {
            Err(Failure::new(Exit::Failed, format!("moved {route}, but {reason}")).hint("`rialto explain` shows why"))
        }
        MoveState::Done => {
            report(format!("moved {route}"));
            Ok(row)
        }
        MoveState::Stalled => Err(Failure::new(Exit::Failed, format!("the move of {route} has stalled: {reason}"))
            .hint("it ends when that machine returns; `rialto volume ls --moves` shows the result")),
        _ => Err(Failure::new(Exit::Failed, format!("cannot move {route}: {reason}"))
            .hint(format!("the data is intact on {}", row.from))),
    }
}

async fn poll(client: &Client, mut row: VolumeMoveRow, bar: &ProgressBar) -> Result<VolumeMoveRow, Failure> {
    let mut answered = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let next = match client.volume_move(&row.id).await {
            Err(_) if answered.elapsed() < RETRY_TIME => continue,
            response => response?.data,
        };
        answered = Instant::now();
        if matches!(next.state, MoveState::Done | MoveState::Failed | MoveState::Stalled) {
            return Ok(next);
        }
        if let Some((done, total)) = next.bytes_done.zip(next.bytes_total) {
            bar.set_length(total);
            bar.set_position(done);
        }
        if (next.state, &next.reason) != (row.state, &row.reason) {
            let step = match next.state {
                MoveState::Stopping => "stopping the tasks",
                MoveState::Verifying => "sending and verifying the last changes",
                state => state.word(),
            };
            bar.set_prefix(next.state.word());
            bar.suspend(|| report(next.reason.as_deref().unwrap_or(step)));
        }
        row = next;
    }
}
