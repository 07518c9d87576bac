//! A test client for sessions with running containers.

use rialto_protocol::api::session::{Decoder, Exec, Frame, Open};
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::model::{Container, TaskSpec};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::{PATIENCE, Peer};

/// The output and result of a session.
#[derive(Debug, Default)]
pub struct Outcome {
    pub code: Option<i32>,
    pub output: String,
    pub errors: String,
    pub archive: Vec<u8>,
    pub failed: Option<String>,
}

/// An open session and its output so far.
pub struct Session {
    pub stream: UnixStream,
    pub decoder: Decoder,
    pub outcome: Outcome,
}

impl Session {
    pub async fn open(peer: &Peer, claim: ClaimId, open: Open) -> Self {
        let sessions = peer.executor().sessions().unwrap();
        let stream = match &open {
            Open::Attach { .. } => sessions.attach(claim).await.unwrap(),
            _ => sessions.enter(claim).await.unwrap(),
        };
        let mut session = Self { stream, decoder: Decoder::default(), outcome: Outcome::default() };
        session.send(&Frame::Open(open)).await;
        session
    }

    pub async fn send(&mut self, frame: &Frame) {
        self.stream.write_all(&frame.encode()).await.unwrap();
    }

    /// Receives one frame. Returns `false` at the end of the session.
    pub async fn receive(&mut self) -> bool {
        loop {
            if let Some(frame) = self.decoder.pull().unwrap() {
                match frame {
                    Frame::Output(bytes) => {
                        self.outcome.output += &String::from_utf8_lossy(&bytes);
                        self.outcome.archive.extend(bytes);
                    }
                    Frame::ErrorOutput(bytes) => self.outcome.errors += &String::from_utf8_lossy(&bytes),
                    Frame::Ended(code) => self.outcome.code = Some(code),
                    Frame::Failed(failed) => self.outcome.failed = Some(failed.message),
                    other => panic!("{other:?}"),
                }
                return true;
            }
            let mut buffer = vec![0; 64 << 10];
            let read = timeout(PATIENCE, self.stream.read(&mut buffer)).await;
            match read.unwrap_or_else(|_| panic!("nothing more came after {:?}", self.outcome)).unwrap() {
                0 => return false,
                count => self.decoder.push(&buffer[..count]),
            }
        }
    }

    pub async fn until(&mut self, text: &str) {
        while !self.outcome.output.contains(text) {
            assert!(self.receive().await, "it ended with {:?}", self.outcome);
        }
    }

    pub async fn end(mut self) -> Outcome {
        while self.receive().await {}
        self.outcome
    }
}

pub fn command(words: &[&str]) -> Exec {
    Exec { command: words.iter().map(|word| word.to_string()).collect(), ..Exec::default() }
}

pub async fn exec(peer: &Peer, claim: ClaimId, words: &[&str]) -> Outcome {
    Session::open(peer, claim, Open::Exec(command(words))).await.end().await
}

pub fn with(spec: TaskSpec, change: impl FnOnce(&mut Container)) -> TaskSpec {
    let mut spec = spec;
    change(&mut spec.container);
    spec
}

pub fn words(list: &[&str]) -> Vec<String> {
    list.iter().map(|word| word.to_string()).collect()
}
