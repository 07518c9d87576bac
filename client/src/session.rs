//! Sessions with containers and volumes: HTTP requests that are upgraded to a two-way stream of frames.

use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use rialto_protocol::api::session::{Decoder, FRAME_BYTES_MAX, Frame, Open, UPGRADE};
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};

use crate::calls::{Query, escaped};
use crate::transport::Call;
use crate::{Client, Error};

/// How long a peer may take to start restic and to list a repository.
pub(crate) const REPOSITORY_TIME: std::time::Duration = std::time::Duration::from_secs(300);

/// The receiving half of a session.
#[derive(Debug)]
pub struct SessionReader {
    peer: String,
    read: ReadHalf<TokioIo<Upgraded>>,
    decoder: Decoder,
    buffer: Vec<u8>,
}

/// The sending half of a session.
#[derive(Debug)]
pub struct SessionWriter {
    peer: String,
    write: WriteHalf<TokioIo<Upgraded>>,
}

impl Client {
    /// Opens a session with a task's container on any machine (`GET /v1/tasks/{task}/exec`, `copy` or `attach`).
    pub async fn session(&self, task: &str, open: Open) -> Result<(SessionReader, SessionWriter), Error> {
        let kind = match &open {
            Open::Exec(_) => "exec",
            Open::Read { .. } | Open::Write { .. } => "copy",
            Open::Attach { .. } => "attach",
        };
        self.upgraded(format!("/v1/tasks/{}/{kind}", escaped(task)), open).await
    }

    /// Opens a session with a volume on any machine (`GET /v1/volumes/{name}/copy`).
    pub async fn volume_session(
        &self,
        name: &str,
        machine: Option<&str>,
        open: Open,
    ) -> Result<(SessionReader, SessionWriter), Error> {
        let mut query = Query::new(format!("/v1/volumes/{}/copy", escaped(name)));
        query.add("machine", machine);
        self.upgraded(query.0, open).await
    }

    /// Opens a session that restores a volume, also one that is missing or whose machine is down
    /// (`GET /v1/volumes/{name}/restore`). Send the archive after the first [`Frame::Output`], which names the machine.
    pub async fn restore_session(
        &self,
        name: &str,
        machine: Option<&str>,
    ) -> Result<(SessionReader, SessionWriter), Error> {
        let mut query = Query::new(format!("/v1/volumes/{}/restore", escaped(name)));
        query.add("machine", machine);
        self.upgraded(query.0, Open::Write { path: "/".into(), kept: true }).await
    }

    /// Opens a session that yields a stored dump of a volume (`GET /v1/volumes/{name}/dumps/{id}`).
    pub async fn volume_dump_session(&self, name: &str, id: &str) -> Result<(SessionReader, SessionWriter), Error> {
        let path = format!("/v1/volumes/{}/dumps/{}", escaped(name), escaped(id));
        self.upgrade(Call::get(path).waiting(REPOSITORY_TIME), Open::Read { path: "/".into() }).await
    }

    /// Opens a session that carries one TCP connection to a port of a task or a service
    /// (`GET /v1/tasks/{task}/port-forward`). Each side ends its data with [`Frame::InputEnd`]. Without a port, the call
    /// only checks access.
    pub async fn port_session(&self, name: &str, port: Option<u16>) -> Result<(SessionReader, SessionWriter), Error> {
        let mut query = Query::new(format!("/v1/tasks/{}/port-forward", escaped(name)));
        query.add("port", port.map(|port| port.to_string()).as_deref());
        self.begin_session(Call::get(query.0)).await
    }

    /// Opens the session of a build in the cluster (`GET /v1/builds`).
    pub async fn build_session(&self) -> Result<(SessionReader, SessionWriter), Error> {
        self.begin_session(Call::get("/v1/builds")).await
    }

    async fn upgraded(&self, path: String, open: Open) -> Result<(SessionReader, SessionWriter), Error> {
        self.upgrade(Call::get(path), open).await
    }

    async fn upgrade(&self, call: Call, open: Open) -> Result<(SessionReader, SessionWriter), Error> {
        let (reader, mut writer) = self.begin_session(call).await?;
        writer.say(&Frame::Open(open)).await?;
        Ok((reader, writer))
    }

    async fn begin_session(&self, call: Call) -> Result<(SessionReader, SessionWriter), Error> {
        let call = Call { upgrade: Some(UPGRADE), ..call };
        let (peer, response) = self.open(call).await?;
        let broke = |why: String| Error::BrokeOff { peer: peer.clone(), why };
        let upgraded = hyper::upgrade::on(response).await.map_err(|error| broke(error.to_string()))?;
        let (read, write) = tokio::io::split(TokioIo::new(upgraded));
        let reader =
            SessionReader { peer: peer.clone(), read, decoder: Decoder::default(), buffer: vec![0; FRAME_BYTES_MAX] };
        Ok((reader, SessionWriter { peer, write }))
    }
}

impl SessionReader {
    /// Receives the next frame, or `None` once the other end has closed the session. Cancel-safe.
    pub async fn hear(&mut self) -> Result<Option<Frame>, Error> {
        let broke = |why: String| Error::BrokeOff { peer: self.peer.clone(), why };
        loop {
            if let Some(frame) = self.decoder.pull().map_err(|error| broke(error.to_string()))? {
                return Ok(Some(frame));
            }
            match self.read.read(&mut self.buffer).await {
                Ok(0) => return Ok(None),
                // TLS reports a close without notice as an error. The frames show whether the session was complete.
                Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(None),
                Ok(count) => self.decoder.push(&self.buffer[..count]),
                Err(error) => return Err(broke(error.to_string())),
            }
        }
    }
}

impl SessionWriter {
    /// Sends a frame and flushes it.
    pub async fn say(&mut self, frame: &Frame) -> Result<(), Error> {
        let sent = async {
            self.write.write_all(&frame.encode()).await?;
            self.write.flush().await
        };
        let why = |error: std::io::Error| Error::BrokeOff { peer: self.peer.clone(), why: error.to_string() };
        sent.await.map_err(why)
    }
}
