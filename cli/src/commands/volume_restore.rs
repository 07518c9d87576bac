//! `rialto volume restore`: gives a volume the contents of an archive or a directory.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use rialto_client::{Client, Error, SessionReader, SessionWriter};
use rialto_protocol::api::session::{Frame, Open};
use rialto_protocol::api::{ErrorCode, VolumeRow};

use super::cp::push;
use super::deploy::paths::seed::Seed;
use super::volume::awaited;
use crate::args::OneVolume;
use crate::exit::{self, Exit, Failure, is_unknown_route};
use crate::output::{one_line, report};

/// The API's states of a volume that its tasks can use, and of one that was released or superseded.
const HERE: &str = "here";
const GIVEN_UP: &str = "given up";
/// How long the connected peer may take to learn of the restored volume, and the interval between lookups.
const SPREAD_TIME: Duration = Duration::from_secs(10);
const LOOKUP_INTERVAL: Duration = Duration::from_millis(50);

enum Source {
    Archive(Box<dyn Read + Send>),
    Directory(Seed),
}

impl Source {
    fn open(file: &Path) -> Result<Self, Failure> {
        if file == Path::new("-") {
            return Ok(Self::Archive(Box::new(io::stdin())));
        }
        if file.is_dir() {
            return Ok(Self::Directory(Seed::read(file)?));
        }
        let wrong = |error: io::Error| Failure::new(Exit::NotFound, format!("{}: {error}", file.display()));
        Ok(Self::Archive(Box::new(File::open(file).map_err(wrong)?)))
    }

    async fn send(self, session: (SessionReader, SessionWriter), name: &str) -> Result<(), Failure> {
        match self {
            Self::Directory(seed) => {
                let bar = seed.progress_bar(name);
                seed.copy(session, name, &bar).await
            }
            Self::Archive(mut archive) => {
                push(session.0, session.1, move |mut sink| io::copy(&mut archive, &mut sink).and_then(|_| sink.flush()))
                    .await
            }
        }
    }
}

pub async fn restore(client: &Client, volume: &OneVolume, file: &Path) -> Result<(), Failure> {
    let (name, machine, source) = (&volume.name, volume.machine.as_deref(), Source::open(file)?);
    let (mut reader, writer) = match client.restore_session(name, machine).await {
        // The connected peer lacks the route.
        Err(error) if is_unknown_route(&error) => {
            return restore_at_older_peer(client, name, machine, source).await;
        }
        // The chosen machine lacks it.
        Err(Error::Refused(body)) if body.code == ErrorCode::NotSupported => {
            return restore_at_older_peer(client, name, machine.or(body.place.as_deref()), source).await;
        }
        opened => opened?,
    };
    let machine = ready(&mut reader).await?;
    let source = match source {
        Source::Directory(seed) => Source::Directory(seed.without_holes()),
        archive => archive,
    };
    source.send((reader, writer), name).await.map_err(|failure| {
        let message = format!("cannot restore volume {name} on {machine}: {}", failure.message);
        let check = if failure.exit == Exit::Failed { format!("check that {machine} is up; ") } else { String::new() };
        let hint = format!("{check}the volume changes only once the whole archive has arrived");
        Failure { message, ..failure }.hint(hint)
    })?;
    wait_until_listed(client, name, &machine).await;
    report(format!("restored volume {name} on {machine}"));
    Ok(())
}

/// Shows the peer's notes until it is ready for the archive, and returns the name of the volume's machine.
async fn ready(reader: &mut SessionReader) -> Result<String, Failure> {
    loop {
        match reader.hear().await? {
            Some(Frame::Output(machine)) => return Ok(String::from_utf8_lossy(&machine).into_owned()),
            Some(Frame::ErrorOutput(note)) => report(one_line(String::from_utf8_lossy(&note).trim_end())),
            Some(Frame::Failed(failed)) => return Err(Failure::new(exit::of_code(failed.code), failed.message)),
            _ => {
                return Err(Failure::new(Exit::Failed, "lost the connection to the volume's machine; nothing changed"));
            }
        }
    }
}

/// Lets the connected peer learn of the volume, so that the next restore can choose its machine accordingly.
pub(super) async fn wait_until_listed(client: &Client, name: &str, machine: &str) {
    let (began, is_id) = (Instant::now(), rialto_protocol::base::ids::VolumeId::from_hex(name).is_some());
    let is_it = |row: &VolumeRow| row.name == name && row.machine == machine && row.state == HERE;
    while !is_id && began.elapsed() < SPREAD_TIME {
        match client.volumes().await {
            Ok(listed) if !listed.data.volumes.iter().any(is_it) => tokio::time::sleep(LOOKUP_INTERVAL).await,
            _ => return,
        }
    }
}

/// Restores through a peer of protocol 3, which needs the volume to exist before it gets the data.
async fn restore_at_older_peer(
    client: &Client,
    name: &str,
    machine: Option<&str>,
    source: Source,
) -> Result<(), Failure> {
    // The ID of an awaited volume can be that of the old cluster, so use its name.
    let awaited = awaited(client, name).await?;
    let name = awaited.as_ref().map_or(name, |row| row.name.as_str());
    match client.volume(name, machine).await {
        Ok(found) if found.data.state == GIVEN_UP => {
            let message =
                format!("volume {name} on {} was released, so no task would use the restored data", found.data.machine);
            return Err(Failure::new(Exit::Refused, message).hint("omit --machine to restore the active volume"));
        }
        Ok(found) if found.data.state == "down" => {
            let message = format!("volume {name} is on {}, which is down", found.data.machine);
            return Err(Failure::new(Exit::Failed, message).hint("an upgraded peer can restore it on another machine"));
        }
        Ok(_) => {}
        Err(error) if error.code() == Some(ErrorCode::NotFound) => {
            let row = client.make_volume(name, machine).await?.data;
            report(format!("created volume {name} on {}", row.machine));
        }
        Err(error) => return Err(error.into()),
    }
    let session = client.volume_session(name, machine, Open::Write { path: "/".into(), kept: true }).await?;
    source.send(session, name).await?;
    if awaited.is_some() {
        client.release_volume(name).await?;
    }
    report(format!("restored volume {name}"));
    Ok(())
}
