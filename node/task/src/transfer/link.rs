//! Carries a pass over a stream.
//!
//! The sender writes batches, each as the lengths of its two parts in four bytes and then the parts. The receiver
//! answers with heartbeats and one result. Both sides write at least every [`HEARTBEAT`], however slow their disks are,
//! so silence means that the link is broken.

use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, split};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::format::{Batch, PART_BYTES_MAX, malformed};

const HEARTBEAT: Duration = Duration::from_secs(2);
/// The longest wait for any byte.
const SILENCE_MAX: Duration = Duration::from_secs(20);
/// The number of batches between a disk and the stream.
const QUEUED_MAX: usize = 4;
/// The receiver's messages. `FAILED` is followed by the length of a text in two bytes, and that text.
const ALIVE: u8 = 0;
const DONE: u8 = 1;
const FAILED: u8 = 2;

pub fn channel() -> (mpsc::Sender<Batch>, mpsc::Receiver<Batch>) {
    mpsc::channel(QUEUED_MAX)
}

/// Fills a buffer, and fails if the stream ends or is silent for too long.
async fn fill(reader: &mut (impl AsyncRead + Unpin), mut buffer: &mut [u8]) -> io::Result<()> {
    while !buffer.is_empty() {
        let lost = |why: &dyn std::fmt::Display| io::Error::other(format!("the connection was lost: {why}"));
        match timeout(SILENCE_MAX, reader.read(buffer)).await {
            Err(_) => return Err(lost(&format_args!("nothing arrived for {} s", SILENCE_MAX.as_secs()))),
            Ok(Err(error)) => return Err(lost(&error)),
            Ok(Ok(0)) => return Err(lost(&"the other machine closed it")),
            Ok(Ok(count)) => buffer = &mut buffer[count..],
        }
    }
    Ok(())
}

async fn read_array<const N: usize>(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    fill(reader, &mut bytes).await.map(|()| bytes)
}

/// Sends the queued batches, and returns the receiver's result.
pub async fn send(stream: impl AsyncRead + AsyncWrite, mut queue: mpsc::Receiver<Batch>) -> io::Result<()> {
    let (mut reader, mut writer) = split(stream);
    let write = async {
        while let Some(batch) = timeout(HEARTBEAT, queue.recv()).await.unwrap_or_else(|_| Some(Batch::default())) {
            let lengths = [&batch.steps, &batch.data].map(|part| (part.len() as u32).to_be_bytes());
            writer.write_all(&[lengths.as_flattened(), &batch.steps].concat()).await?;
            writer.write_all(&batch.data).await?;
            writer.flush().await?;
        }
        io::Result::Ok(())
    };
    let mut result = pin!(async {
        loop {
            match read_array(&mut reader).await? {
                [ALIVE] => {}
                [DONE] => return Ok(()),
                [FAILED] => {
                    let mut text = vec![0; u16::from_be_bytes(read_array(&mut reader).await?).into()];
                    fill(&mut reader, &mut text).await?;
                    return Err(io::Error::other(String::from_utf8_lossy(&text).into_owned()));
                }
                _ => return Err(malformed("an unknown response")),
            }
        }
    });
    tokio::select! {
        result = &mut result => result,
        // The response also explains a failed write.
        _ = write => result.await,
    }
}

/// Queues the batches that arrive until `work` has ended, and sends its result.
pub async fn receive(
    stream: impl AsyncRead + AsyncWrite,
    batches: mpsc::Sender<Batch>,
    work: impl Future<Output = io::Result<()>>,
) {
    let (mut reader, mut writer) = split(stream);
    let read = async {
        // Reading goes on after a failure of the work. Closing the stream early could discard the result.
        while let Ok(batch) = read_batch(&mut reader).await {
            let _ = batches.send(batch).await;
        }
        drop(batches);
    };
    let respond = async {
        let mut work = pin!(work);
        loop {
            let result = timeout(HEARTBEAT, &mut work).await;
            let message = match &result {
                Err(_) => vec![ALIVE],
                Ok(Ok(())) => vec![DONE],
                Ok(Err(error)) => {
                    let text: String = error.to_string().chars().take(1_000).collect();
                    [&[FAILED][..], &(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
                }
            };
            let write = async { writer.write_all(&message).await.and(writer.flush().await) };
            if !matches!(timeout(SILENCE_MAX, write).await, Ok(Ok(()))) || result.is_ok() {
                return;
            }
        }
    };
    tokio::join!(read, respond);
}

async fn read_batch(reader: &mut (impl AsyncRead + Unpin)) -> io::Result<Batch> {
    let lengths =
        [read_array(reader).await?, read_array(reader).await?].map(|bytes| u32::from_be_bytes(bytes) as usize);
    if lengths.iter().any(|length| *length > PART_BYTES_MAX) {
        return Err(malformed("a batch is too large"));
    }
    let [mut steps, mut data] = lengths.map(|length| vec![0; length]);
    fill(reader, &mut steps).await?;
    fill(reader, &mut data).await?;
    Ok(Batch { steps, data })
}
