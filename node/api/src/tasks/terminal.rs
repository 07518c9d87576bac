//! An exec session with a terminal, for clients that cannot upgrade a connection, such as a browser.
//!
//! One request streams the output, and further requests carry the input. Each has the caller's credentials in its
//! headers, so the checks and the revocation of every other request apply.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rialto_node_base::background;
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{Exec, FRAME_BYTES_MAX, Frame, Size};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::model::token::Authority;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::{self, error::SendTimeoutError};

use super::command::{CommandLine, opening, relay};
use super::session_client::SessionClient;
use super::sessions::open_exec;
use crate::Shared;
use crate::http::error::Problem;
use crate::http::extract::{Json, NoOptions, Options, Segment};
use crate::http::ndjson::{Lines, stream_of};
use crate::http::principal::Identity;

/// The number of input requests that wait for a program that does not read.
const INPUTS_MAX: usize = 4;
/// How long a request waits for room among them. It is shorter than the timeout of a forwarded request.
const INPUT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval of empty lines. They keep proxies from closing an idle stream, and reveal a client that is gone.
const HEARTBEAT: Duration = Duration::from_secs(15);

/// The open terminals whose output this peer streams, by ID.
#[derive(Default)]
pub struct Terminals(Mutex<BTreeMap<String, Terminal>>);

impl Terminals {
    fn all(&self) -> MutexGuard<'_, BTreeMap<String, Terminal>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct Terminal {
    /// The credential that opened it, with its namespace. No other may use it.
    owner: (Authority, String),
    /// Takes encoded frames.
    input: mpsc::Sender<Vec<u8>>,
}

fn owner(api: &Shared) -> (Authority, String) {
    (api.caller.authority.clone(), api.namespace().into())
}

/// The size of a terminal, in characters.
#[derive(Clone, Copy, Serialize, Deserialize, JsonSchema)]
struct TerminalSize {
    columns: u16,
    rows: u16,
}

impl From<TerminalSize> for Size {
    fn from(TerminalSize { columns, rows }: TerminalSize) -> Self {
        Self { columns, rows }
    }
}

/// The body of `POST /v1/tasks/{task}/terminal`.
#[derive(Deserialize, JsonSchema)]
pub struct TerminalBody {
    /// The program and its arguments.
    command: Vec<String>,
    size: TerminalSize,
}

/// One line of a terminal's response. The first has its ID.
#[derive(Serialize, JsonSchema)]
#[serde(untagged)]
pub enum TerminalLine {
    Opened { terminal: String },
    Command(CommandLine),
}

/// The body of `POST /v1/terminals/input`.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct TerminalInput {
    /// The terminal's ID.
    terminal: String,
    /// At most 64 KiB of input, in base64.
    #[serde(default)]
    data: String,
    /// The terminal's new size.
    #[serde(default)]
    size: Option<TerminalSize>,
}

/// The response of `POST /v1/terminals/input`.
#[derive(Serialize, JsonSchema)]
pub struct TerminalInputTaken {
    /// The number of bytes of input.
    bytes: usize,
}

pub async fn open(
    api: Shared,
    Segment(task): Segment,
    _: Options<NoOptions>,
    Json(TerminalBody { command, size }): Json<TerminalBody>,
) -> Result<Response, Problem> {
    let environment = vec!["TERM=xterm-256color".into()];
    let open =
        opening(&api, Exec { command, environment, terminal: Some(size.into()), input: true, ..Exec::default() })?;
    let permit = api.follower()?;
    let (reader, writer) = tokio::io::split(open_exec(&api, &task).await?);
    let (input, frames) = mpsc::channel(INPUTS_MAX);
    let id = format!("{}.{}", api.me.hex(), uuid::Uuid::now_v7().simple());
    api.terminals.all().insert(id.clone(), Terminal { owner: owner(&api), input });
    let (lines, body) = Lines::open();
    background::spawn(async move {
        let mut output = SessionClient::new(Box::new(tokio::io::join(reader, tokio::io::sink())));
        lines.send(&TerminalLine::Opened { terminal: id.clone() }).await;
        let last = tokio::select! {
            last = relay(&mut output, &lines) => Some(last),
            () = write(writer, open.encode(), frames) => None,
            () = api.closing.cancelled() => Some(CommandLine::Failed(Problem::going_down().into_body())),
            () = beat(&lines) => None,
            () = lines.closed() => None,
        };
        api.terminals.all().remove(&id);
        // Dropping the session hangs up the program.
        drop(output);
        if let Some(last) = last {
            lines.send(&TerminalLine::Command(last)).await;
        }
        drop(permit);
    });
    Ok(stream_of(body))
}

/// Writes the frames to the session. It never completes, because the reader reports why a session has ended.
async fn write(mut session: impl AsyncWrite + Unpin, first: Vec<u8>, mut frames: mpsc::Receiver<Vec<u8>>) {
    let mut next = Some(first);
    while let Some(bytes) = next {
        if session.write_all(&bytes).await.is_err() || session.flush().await.is_err() {
            break;
        }
        next = frames.recv().await;
    }
    pending().await
}

async fn beat(lines: &Lines) {
    loop {
        tokio::time::sleep(HEARTBEAT).await;
        if !lines.send_raw("\n".into()).await {
            return;
        }
    }
}

pub async fn input(
    api: Shared,
    identity: Identity,
    _: Options<NoOptions>,
    Json(body): Json<TerminalInput>,
) -> Result<Response, Problem> {
    let missing = || Problem::not_found("the terminal").at("terminal").hint("it has ended; open another one");
    let peer = body.terminal.split_once('.').and_then(|(peer, _)| PeerId::from_hex(peer)).ok_or_else(missing)?;
    // A load balancer may send the input to another peer than the request for the output.
    if peer != api.me && !matches!(identity, Identity::Peer(_)) {
        let found = api.read(move |view| view.machine(&peer.hex()).filter(|(found, _)| *found == peer));
        let (_, machine) = found.await?.ok_or_else(missing)?;
        let request = Request::post("/v1/terminals/input").body(Body::from(serde_json::json!(body).to_string()));
        let answer = api.peers.call(peer, request.map_err(|error| Problem::invalid(error.to_string()))?).await;
        let name = machine.name;
        return answer.map_err(|error| Problem::unreachable(&name, format!("{name} cannot be reached: {error}")));
    }
    let data = STANDARD.decode(&body.data).ok().filter(|data| data.len() <= FRAME_BYTES_MAX);
    let invalid = || Problem::invalid(format!("expected at most {} KiB in base64", FRAME_BYTES_MAX >> 10)).at("data");
    let data = data.ok_or_else(invalid)?;
    let caller = owner(&api);
    let input = api.terminals.all().get(&body.terminal).filter(|one| one.owner == caller).map(|one| one.input.clone());
    let (input, bytes) = (input.ok_or_else(missing)?, data.len());
    let frames = [body.size.map(|size| Frame::Resize(size.into())), (bytes > 0).then_some(Frame::Input(data))];
    let encoded: Vec<u8> = frames.iter().flatten().flat_map(Frame::encode).collect();
    let _slot = api.follower()?;
    match input.send_timeout(encoded, INPUT_TIMEOUT).await {
        Ok(()) => Ok(api.answer_with(TerminalInputTaken { bytes }).await?.into_response()),
        Err(SendTimeoutError::Closed(_)) => Err(missing()),
        Err(SendTimeoutError::Timeout(_)) => {
            Err(Problem::new(ErrorCode::Busy, "the program does not read its input").hint("send the input again"))
        }
    }
}
