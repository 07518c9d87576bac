//! The SSH connection to one machine. It carries each connection to the peer as an HTTP/2 stream, so a command logs in
//! once, however many requests it makes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http2::{self, SendRequest};
use hyper::upgrade::Upgraded;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::login::{Prompts, login};
use super::relay::{LINK_WINDOW_BYTES, STREAM_WINDOW_BYTES, Standing};
use super::{Failure, Machine};

/// The pause before another login after a failure. Servers lock out a client that repeats a refused login.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
const REFUSED_RETRY_PAUSE: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 64 << 10;

type Sender = SendRequest<Empty<Bytes>>;

pub(super) struct Link {
    pub machine: Machine,
    state: Arc<Mutex<State>>,
}

enum State {
    Unused,
    Open(Sender),
    Failed { failure: Failure, at: Instant },
}

impl Link {
    pub fn new(machine: Machine) -> Self {
        Self { machine, state: Arc::new(Mutex::new(State::Unused)) }
    }

    /// Returns the connection, and logs in if there is none.
    pub async fn open(&self, prompts: Prompts) -> Result<Opened, Failure> {
        let mut state = self.state.clone().lock_owned().await;
        match &*state {
            State::Open(sender) if !sender.is_closed() => return Ok(Opened { sender: sender.clone(), is_new: false }),
            State::Failed { failure, at } => {
                let pause = if failure.is_lasting { REFUSED_RETRY_PAUSE } else { RETRY_PAUSE };
                if at.elapsed() < pause {
                    return Err(failure.clone());
                }
            }
            State::Unused | State::Open(_) => {}
        }

        // In a task of its own, the login survives a caller whose timeout is shorter, such as the renewal of a lease.
        let machine = self.machine.clone();
        let task = tokio::spawn(async move {
            let result = handshake(&machine, prompts).await;
            *state = match &result {
                Ok(sender) => State::Open(sender.clone()),
                Err(failure) => State::Failed { failure: failure.clone(), at: Instant::now() },
            };
            result
        });
        let sender = task.await.map_err(|error| Failure::passing(error.to_string()))??;
        Ok(Opened { sender, is_new: true })
    }

    /// Begins the pause after a failed login anew.
    pub async fn restart_pause(&self) {
        if let State::Failed { at, .. } = &mut *self.state.lock().await {
            *at = Instant::now();
        }
    }
}

async fn handshake(machine: &Machine, prompts: Prompts) -> Result<Sender, Failure> {
    let pipes = login(machine, prompts).await?;
    let mut client = http2::Builder::new(TokioExecutor::new());
    client.initial_stream_window_size(STREAM_WINDOW_BYTES).initial_connection_window_size(LINK_WINDOW_BYTES);
    let (sender, connection) = client.handshake(TokioIo::new(pipes)).await.map_err(lost)?;

    // Errors reach the callers through `sender`.
    tokio::spawn(connection);
    Ok(sender)
}

/// A link that was open a moment ago.
pub(super) struct Opened {
    sender: Sender,
    /// Whether this caller has logged in.
    pub is_new: bool,
}

impl Opened {
    /// Connects to the peer's socket.
    pub async fn connect(&mut self, limit: Duration) -> Result<Upgraded, Failure> {
        let connected = async {
            let response = self.send(Method::CONNECT, "localhost:80").await?;
            hyper::upgrade::on(response).await.map_err(lost)
        };
        timeout(limit, connected).await.map_err(|_| silent(limit))?
    }

    /// Asks for the machine's place in its cluster, and whether the machines with these IDs were removed.
    pub async fn standing(&mut self, ids: &str, limit: Duration) -> Result<Standing, Failure> {
        let body = async { read(self.send(Method::GET, &format!("http://localhost/{ids}")).await?).await };
        let body = timeout(limit, body).await.map_err(|_| silent(limit))??;
        serde_json::from_slice(&body).map_err(|error| Failure::lasting(format!("cannot parse its response: {error}")))
    }

    async fn send(&mut self, method: Method, uri: &str) -> Result<Response<Incoming>, Failure> {
        let request = Request::builder().method(method).uri(uri).body(Empty::new());
        let request = request.map_err(|error| Failure::lasting(format!("a machine's ID is invalid: {error}")))?;
        let response = self.sender.send_request(request).await.map_err(lost)?;
        let status = response.status();
        if status == StatusCode::OK {
            return Ok(response);
        }

        let why = String::from_utf8_lossy(&read(response).await?).into_owned();
        Err(Failure { why, is_lasting: status == StatusCode::FORBIDDEN })
    }
}

async fn read(response: Response<Incoming>) -> Result<Bytes, Failure> {
    let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
    Ok(body.map_err(lost)?.to_bytes())
}

/// The error of the HTTP/2 layer says only that the pipe has closed.
fn lost<E>(_: E) -> Failure {
    Failure::passing("the SSH connection was lost")
}

fn silent(limit: Duration) -> Failure {
    Failure::passing(format!("no response within {} s", limit.as_secs()))
}
