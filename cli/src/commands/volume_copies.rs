//! `rialto volume promote` and `scrub`, and the copies in `rialto volume inspect`.

use std::time::{Duration, Instant};

use rialto_client::Client;
use rialto_protocol::api::{
    COPY_CANNOT_MOUNT, COPY_IN_SYNC, CopyRow, MIRROR_BLOCKED, MirrorStatus, PromoteBody, VolumeDetails,
};

use crate::args::PromoteVolume;
use crate::exit::{Exit, Failure};
use crate::output::{Output, one_line, report};
use crate::{human, prompt};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A machine drops a request for a promotion after two minutes.
const PROMOTION_TIMEOUT: Duration = Duration::from_secs(130);
/// How long a scrub may show no progress on any copy.
const SCRUB_STALL: Duration = Duration::from_secs(3600);

pub async fn promote(client: &Client, out: Output, arguments: PromoteVolume) -> Result<(), Failure> {
    let PromoteVolume { name, machine, accept_data_loss, yes } = arguments;
    if let Some(volume) = already_promoted(client, &name, machine.as_deref(), accept_data_loss).await? {
        report(format!("the copy on {} is already the primary of volume {}", volume.row.machine, volume.row.name));
        if machine.is_none() {
            report("to switch to another copy, name its machine with --machine");
        }
        return out.data(&volume, String::new);
    }
    if accept_data_loss && prompt::is_interactive() && !yes {
        prompt::confirm(&format!("discard the writes to volume {name} that the promoted copy lacks?"), yes)?;
    }
    let mut body = PromoteBody::default();
    (body.machine, body.accept_data_loss) = (machine, accept_data_loss);
    let asked = client.promote_volume(&name, &body).await?.data;
    let (epoch, began) = (asked.mirror.map_or(0, |mirror| mirror.epoch), Instant::now());
    loop {
        let (volume, mirror) = current(client, &asked.row.id).await?;
        if mirror.epoch > epoch && mirror.state != MIRROR_BLOCKED {
            report(format!("the copy on {} is the primary of volume {}", volume.row.machine, volume.row.name));
            mirror.superseded.iter().for_each(|advice| report(one_line(advice)));
            return out.data(&volume, String::new);
        }
        if began.elapsed() > PROMOTION_TIMEOUT {
            let message = one_line(&format!("no copy of volume {name} was promoted. {}", mirror.problems.join(". ")));
            return Err(Failure::new(Exit::TimedOut, message).hint("`rialto status` shows what the copies wait for"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the volume if the promotion has nothing to do. A repeated promotion must not switch to another copy.
async fn already_promoted(
    client: &Client,
    name: &str,
    machine: Option<&str>,
    is_forced: bool,
) -> Result<Option<VolumeDetails>, Failure> {
    let mut volumes = client.volume_list().await?.data.volumes;
    volumes.retain(|volume| volume.row.name == name || volume.row.id == name);
    volumes.retain(|volume| volume.mirror.as_ref().is_some_and(|mirror| mirror.state != MIRROR_BLOCKED));
    let Some(volume) = volumes.pop() else { return Ok(None) };
    let is_repeated = is_forced || volume.mirror.as_ref().is_some_and(|mirror| mirror.is_newly_promoted);
    let Some(machine) = machine else { return Ok(is_repeated.then_some(volume)) };
    let machines = client.machines().await?.data.machines;
    let primary = machines.iter().find(|row| row.name == volume.row.machine);
    let is_named = machines.iter().any(|row| row.name == machine);
    let is_primary =
        machine == volume.row.machine || !is_named && primary.is_some_and(|row| row.id.starts_with(machine));
    Ok(is_primary.then_some(volume))
}

pub async fn scrub(client: &Client, out: Output, name: &str, detach: bool) -> Result<(), Failure> {
    let (before, asked) = (client.volume_list().await?.data, client.scrub_volume(name).await?);
    if detach {
        report(format!("scrubbing volume {name}; `rialto volume inspect {name}` shows the progress"));
        return out.data(&asked.data, String::new);
    }
    // The copies' clocks differ, so a new scrub is one whose start differs from that of the last.
    let before = before.volumes.into_iter().find(|volume| volume.row.id == asked.data.row.id);
    let before = before.and_then(|volume| volume.mirror).unwrap_or_default().copies;
    let percent = |copy: &CopyRow| {
        let last = before.iter().find(|old| old.machine == copy.machine).and_then(|old| old.scrub.as_ref());
        let is_new = |began_at: &String| last.is_none_or(|last| last.began_at != *began_at);
        copy.scrub.as_ref().filter(|scrub| is_new(&scrub.began_at)).map_or(0, |scrub| scrub.percent)
    };
    let (mut shown, mut changed) = (0, Instant::now());
    loop {
        let (volume, mirror) = current(client, &asked.data.row.id).await?;
        let has_data = |copy: &&CopyRow| [COPY_IN_SYNC, COPY_CANNOT_MOUNT].contains(&copy.state.as_str());
        let scrubbed: Vec<&CopyRow> = mirror.copies.iter().filter(has_data).collect();
        let least = scrubbed.iter().map(|copy| percent(copy)).min().unwrap_or(0);
        if least >= 100 {
            out.data(&volume, || scrubbed.iter().map(|copy| one_line(&copy_line(copy)) + "\n").collect())?;
            return match scrubbed.iter().filter_map(|copy| copy.scrub.as_ref()).any(|scrub| scrub.damaged > 0) {
                true => Err(Failure::new(Exit::Failed, format!("volume {name} has blocks that no copy could repair"))),
                false => Ok(()),
            };
        }
        if least != shown {
            report(format!("scrubbed {least}%"));
            (shown, changed) = (least, Instant::now());
        } else if changed.elapsed() > SCRUB_STALL {
            return Err(Failure::new(Exit::TimedOut, format!("the scrub of volume {name} makes no progress")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn current(client: &Client, id: &str) -> Result<(VolumeDetails, MirrorStatus), Failure> {
    let volume = client.volume_list().await?.data.volumes.into_iter().find(|volume| volume.row.id == id);
    let found = volume.and_then(|volume| Some((volume.clone(), volume.mirror?)));
    found.ok_or_else(|| Failure::new(Exit::NotFound, "the volume was removed or converted"))
}

/// The lines that `volume inspect` adds for a block volume.
pub(super) fn inspected(mirror: &MirrorStatus) -> Vec<String> {
    let limit = format!("limit     {}, of which {} is used", human::bytes(mirror.size), human::bytes(mirror.used));
    let copies = mirror.copies.iter().map(|copy| format!("copy      {}", one_line(&copy_line(copy))));
    let problems = mirror.problems.iter().map(|problem| format!("problem   {}", one_line(problem)));
    let notes = mirror.notes.iter().chain(&mirror.superseded).map(|note| format!("note      {}", one_line(note)));
    std::iter::once(limit).chain(copies).chain(problems).chain(notes).collect()
}

fn copy_line(copy: &CopyRow) -> String {
    let mut parts = Vec::from_iter(copy.is_primary.then(|| "primary".to_string()));
    parts.push(copy.percent.map_or(copy.state.clone(), |percent| format!("{} ({percent}%)", copy.state)));
    parts.extend(copy.scrub.as_ref().map(|scrub| match scrub.percent {
        100.. => format!(
            "scrubbed at {}, {} repaired, {} damaged",
            human::time(&scrub.began_at),
            human::count(scrub.repaired, "block"),
            scrub.damaged
        ),
        percent => format!("{percent}% scrubbed"),
    }));
    format!("{}: {}", copy.machine, parts.join(", "))
}
