//! Reads a copy that a forced promotion has set aside, in the same kind of session as a snapshot.

use std::io;

use rialto_node_backups::snapshots::Snapshots;
use rialto_node_base::background;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Failed, Frame};
use rialto_protocol::base::ids::VolumeId;
use tokio::io::{AsyncReadExt, duplex};
use tokio::process::Child;

use crate::http::error::{Problem, sentence};
use crate::http::forward::Duplex;
use crate::tasks::session_client::SessionClient;

/// How much of the reader's error output a message quotes, in bytes.
const ERROR_BYTES_MAX: u64 = 1_000;

pub fn open(snapshots: &Snapshots, volume: VolumeId, id: &str) -> io::Result<Box<dyn Duplex>> {
    let reader = snapshots.copies().ok_or(io::ErrorKind::Unsupported)?.superseded().read(volume, id)?;
    let (outer, inner) = duplex(2 * FRAME_BYTES_MAX);
    background::spawn(async move {
        let mut client = SessionClient::new(Box::new(inner));
        let last = match send(reader, &mut client).await {
            Ok(()) => Frame::Ended(0),
            Err(problem) => Frame::Failed(Failed { code: problem.body().code, message: sentence(&problem) }),
        };
        // A failure only means that the client has disconnected.
        let _ = client.send(&last).await;
    });
    Ok(Box::new(outer))
}

async fn send(mut reader: Child, client: &mut SessionClient) -> Result<(), Problem> {
    let failed = |why: String| Problem::new(ErrorCode::Conflict, format!("cannot read the superseded copy: {why}"));
    let (Some(mut archive), Some(mut errors)) = (reader.stdout.take(), reader.stderr.take()) else {
        return Err(failed("its reader has no output".into()));
    };
    client.receive().await?;
    let sending = async {
        let mut buffer = vec![0; FRAME_BYTES_MAX];
        loop {
            match archive.read(&mut buffer).await.map_err(|error| failed(error.to_string()))? {
                0 => return Ok::<_, Problem>(()),
                length => client.send(&Frame::Output(buffer[..length].to_vec())).await?,
            }
        }
    };
    let listening = async {
        let mut words = Vec::new();
        let _ = (&mut errors).take(ERROR_BYTES_MAX).read_to_end(&mut words).await;
        let _ = tokio::io::copy(&mut errors, &mut tokio::io::sink()).await;
        Ok(words)
    };
    let ((), words) = tokio::try_join!(sending, listening)?;
    match reader.wait().await {
        Ok(status) if status.success() => Ok(()),
        _ => Err(failed(String::from_utf8_lossy(&words).trim().replace(char::is_control, " "))),
    }
}
