//! `POST /v1/tasks/{task}/command`: runs a command without input, for clients that cannot upgrade a connection.

use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_node_base::background;
use rialto_protocol::api::ErrorBody;
use rialto_protocol::api::session::{Exec, FRAME_BYTES_MAX, Frame, Open};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::session_client::SessionClient;
use super::sessions::open_exec;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Json, NoOptions, Options, Segment};
use crate::http::ndjson::{Lines, stream_of};

/// The body of `POST /v1/tasks/{task}/command`.
#[derive(Deserialize, JsonSchema)]
pub struct CommandBody {
    /// The program and its arguments.
    command: Vec<String>,
}

/// One line of a command's response. The last line is `exited` or `failed`.
#[derive(Serialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CommandLine {
    /// Output, with `data` in base64. `stream` is `stdout` or `stderr`.
    Output { stream: String, data: String },
    /// The command has ended. `code` is 128 + n after signal n.
    Exited { code: i32 },
    /// The command could not start, or the connection to its machine was lost.
    Failed(ErrorBody),
}

pub async fn run(
    api: Shared,
    Segment(task): Segment,
    _: Options<NoOptions>,
    Json(CommandBody { command }): Json<CommandBody>,
) -> Result<Response, Problem> {
    let open = opening(&api, Exec { command, ..Exec::default() })?;
    let permit = api.follower()?;
    let mut session = SessionClient::new(open_exec(&api, &task).await?);
    session.send(&open).await?;
    let (lines, body) = Lines::open();
    background::spawn(async move {
        let last = tokio::select! {
            last = relay(&mut session, &lines) => last,
            () = api.closing.cancelled() => CommandLine::Failed(Problem::going_down().into_body()),
            // Dropping the session hangs up the command.
            () = lines.closed() => return,
        };
        drop(session);
        lines.send(&last).await;
        drop(permit);
    });
    Ok(stream_of(body))
}

/// The frame that starts a process.
pub(super) fn opening(api: &Shared, exec: Exec) -> Result<Frame, Problem> {
    if exec.command.is_empty() {
        return Err(Problem::invalid("the command is empty").at("command"));
    }
    let open = Open::Exec(exec);
    api.trail.purpose(&open);
    let open = Frame::Open(open);
    if open.encode().len() > FRAME_BYTES_MAX {
        return Err(Problem::invalid(format!("the command exceeds {} KiB", FRAME_BYTES_MAX >> 10)).at("command"));
    }
    Ok(open)
}

/// Sends the output, and returns the last line.
pub(super) async fn relay(session: &mut SessionClient, lines: &Lines) -> CommandLine {
    loop {
        let (stream, bytes) = match session.receive().await {
            Ok(Frame::Output(bytes)) => ("stdout", bytes),
            Ok(Frame::ErrorOutput(bytes)) => ("stderr", bytes),
            Ok(Frame::Ended(code)) => return CommandLine::Exited { code },
            Ok(_) => continue,
            Err(problem) => return CommandLine::Failed(problem.into_body()),
        };
        lines.send(&CommandLine::Output { stream: stream.into(), data: STANDARD.encode(bytes) }).await;
    }
}
