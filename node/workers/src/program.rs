//! Runs a program in a system task, and streams its input and output.

use std::future::pending;
use std::sync::Arc;

use futures::channel::mpsc::{Sender, channel};
use futures::stream::{self, BoxStream};
use futures::{SinkExt, StreamExt, TryStreamExt};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Exec, FRAME_BYTES_MAX, Frame, Open};
use tokio::io::{AsyncWriteExt, join, sink, split};

use crate::http::error::Problem;
use crate::session_client::SessionClient;
use crate::system_task::SystemTask;

/// The end of a program's error output that is kept, in bytes.
const ERROR_BYTES_MAX: usize = 500;

/// A stream of bytes. An error with the code `unreachable` may not recur in another task.
pub type Chunks = BoxStream<'static, Result<Vec<u8>, Problem>>;

pub fn bytes(bytes: impl Into<Vec<u8>>) -> Chunks {
    stream::iter([Ok(bytes.into())]).boxed()
}

/// Reads a stream until it ends or exceeds `bytes_max`.
pub async fn collect(mut chunks: Chunks, bytes_max: usize) -> Result<Vec<u8>, Problem> {
    let mut all = Vec::new();
    while all.len() <= bytes_max
        && let Some(chunk) = chunks.try_next().await?
    {
        all.extend(chunk);
    }
    Ok(all)
}

/// The output of a program. If the program fails, the last item has the code `invalid` and its error output.
pub(crate) fn run(task: Arc<SystemTask>, exec: Exec, input: Chunks) -> Chunks {
    let (mut sender, output) = channel(2);
    let running = async move {
        let result = tokio::select! {
            result = serve(&task, exec, input, &mut sender) => result,
            _ = task.lost() => Err(Problem::new(ErrorCode::Unreachable, format!("the machine of {} is down", task.app))),
        };
        if let Err(problem) = result {
            let _ = sender.send(Err(problem)).await;
        }
    };
    stream::select(output, stream::once(running).filter_map(|()| async { None })).boxed()
}

async fn serve(
    task: &SystemTask,
    exec: Exec,
    mut input: Chunks,
    output: &mut Sender<Result<Vec<u8>, Problem>>,
) -> Result<(), Problem> {
    let open = Frame::Open(Open::Exec(Exec { input: true, ..exec })).encode();
    if open.len() >= FRAME_BYTES_MAX {
        return Err(Problem::invalid("the arguments exceed 64 KiB"));
    }
    let lost = |problem: Problem| Problem::new(ErrorCode::Unreachable, problem.into_body().message);
    let (read, mut write) = split(task.exec().await.map_err(lost)?);
    // The program may end without reading everything. Its output then has the reason.
    let feeding = async {
        let mut frames = open;
        while write.write_all(&frames).await.is_ok() && write.flush().await.is_ok() {
            let Some(chunk) = input.try_next().await? else { break };
            frames = chunk
                .chunks(FRAME_BYTES_MAX)
                .map(|part| Frame::Input(part.to_vec()).encode())
                .collect::<Vec<_>>()
                .concat();
        }
        let _ = write.write_all(&Frame::InputEnd.encode()).await;
        let _ = write.flush().await;
        pending().await
    };
    let reading = async {
        let mut session = SessionClient::new(Box::new(join(read, sink())));
        let mut error = Vec::new();
        loop {
            match session.receive().await.map_err(lost)? {
                Frame::Output(bytes) => output.send(Ok(bytes)).await.map_err(|_| Problem::going_down())?,
                Frame::ErrorOutput(bytes) => keep_end(&mut error, &bytes),
                Frame::Ended(0) => return Ok(()),
                Frame::Ended(code) if error.trim_ascii().is_empty() => {
                    return Err(Problem::invalid(format!("it ended with code {code}")));
                }
                Frame::Ended(_) => return Err(Problem::invalid(String::from_utf8_lossy(error.trim_ascii()))),
                _ => {}
            }
        }
    };
    tokio::select! {
        result = feeding => result,
        result = reading => result,
    }
}

/// Appends to the end of an output.
pub fn keep_end(end: &mut Vec<u8>, bytes: &[u8]) {
    end.extend(bytes);
    end.drain(..end.len().saturating_sub(ERROR_BYTES_MAX));
}
