//! Both ends of the session of `GET /v1/builds`. `docs/design/builds.md` describes its frames.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::Request;
use axum::response::Response;
use futures::future::{BoxFuture, join};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use rialto_builds::{BuildEvent, BuildRequest};
use rialto_node_base::background;
use rialto_node_workers::program::{Chunks, bytes, collect};
use rialto_protocol::api::ErrorCode;
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Failed, Frame};
use rialto_protocol::base::ids::PeerId;
use tokio::io::{AsyncWriteExt, DuplexStream, duplex, sink, split};
use tokio::sync::{Mutex, mpsc};
use tokio::time::timeout;

use super::{Requester, build};
use crate::Shared;
use crate::http::error::{Problem, sentence};
use crate::http::extract::read_json;
use crate::http::principal::Identity;
use crate::pools::exhausted;
use crate::tasks::session_client::SessionClient;
use crate::tasks::sessions::{bridge, require_upgrade, session_with};

const REQUEST_BYTES_MAX: usize = 1 << 20;
/// The peer sends a frame at least this often, and either end may give up after a longer silence.
const HEARTBEAT: Duration = Duration::from_secs(10);
const SILENCE: Duration = Duration::from_secs(60);
/// The number of frames that wait in each direction.
const QUEUE: usize = 4;

pub async fn open(api: Shared, identity: Identity, request: Request) -> Result<Response, Problem> {
    require_upgrade(&request)?;
    let permit = api.follower()?;
    let (near, far) = duplex(FRAME_BYTES_MAX);
    background::spawn(serve(api.clone(), far, !matches!(identity, Identity::Peer(_))));
    Ok(bridge(&api, identity, permit, request, Box::new(near)))
}

/// Serves a session. The build ends if the client disconnects.
async fn serve(api: Shared, stream: DuplexStream, may_forward: bool) {
    let (read, mut write) = split(stream);
    let (received, frames) = mpsc::channel(QUEUE);
    let (output, mut to_send) = mpsc::channel(QUEUE);
    let reading = async {
        let mut session = SessionClient::new(Box::new(tokio::io::join(read, sink())));
        while let Ok(frame) = session.receive().await {
            let _ = received.send(frame).await;
        }
    };
    let writing = async {
        while let Some(frame) = timeout(HEARTBEAT, to_send.recv()).await.unwrap_or(Some(Frame::ErrorOutput(Vec::new())))
        {
            let _ = write.write_all(&frame.encode()).await;
        }
    };
    let client = Client { input: Arc::new(Mutex::new(Input { frames, is_open: true })), output };
    let building = async move {
        let last = match client.build(&api, may_forward).await {
            Ok(()) => Frame::Ended(0),
            Err(problem) => Frame::Failed(Failed { code: problem.body().code, message: sentence(&problem) }),
        };
        client.send(last).await;
    };
    tokio::select! {
        () = reading => {}
        _ = join(building, writing) => {}
    }
}

#[derive(Clone)]
struct Client {
    input: Arc<Mutex<Input>>,
    output: mpsc::Sender<Frame>,
}

struct Input {
    frames: mpsc::Receiver<Frame>,
    /// Whether the client has yet to end the request or the archive.
    is_open: bool,
}

impl Client {
    async fn build(&self, api: &Shared, may_forward: bool) -> Result<(), Problem> {
        let slot = timeout(HEARTBEAT, api.pools.builds.take(api.namespace())).await;
        let _slot = slot.map_err(|_| exhausted(api.namespace(), "builds"))?;
        let json = collect(self.input(), REQUEST_BYTES_MAX).await?;
        if json.len() > REQUEST_BYTES_MAX {
            return Err(Problem::invalid("the Dockerfile, the arguments and the secrets are too large together"));
        }
        let request: BuildRequest = read_json(&json)?;
        api.trail.target(&request.repository);
        let image = build(api, request, self, may_forward).await?;
        self.tell(BuildEvent::Built(image)).await;
        Ok(())
    }

    async fn send(&self, frame: Frame) {
        // The session ends by itself if the client is gone.
        let _ = self.output.send(frame).await;
    }

    async fn tell(&self, event: BuildEvent) {
        self.send(Frame::Output(serde_json::to_vec(&event).unwrap_or_default())).await;
    }

    /// The rest of the request or of the archive.
    fn input(&self) -> Chunks {
        let next = |shared: Arc<Mutex<Input>>| async move {
            let mut input = shared.lock().await;
            while input.is_open {
                match timeout(SILENCE, input.frames.recv()).await {
                    Ok(Some(Frame::Input(bytes))) => return Ok(Some((bytes, shared.clone()))),
                    Ok(Some(Frame::InputEnd)) => input.is_open = false,
                    _ => return Err(Problem::new(ErrorCode::TimedOut, "the client has stopped sending its input")),
                }
            }
            Ok(None)
        };
        stream::try_unfold(self.input.clone(), next).boxed()
    }
}

impl Requester for Client {
    fn context(&self) -> Chunks {
        let client = self.clone();
        let asked = async move {
            // The last attempt may have ended in the middle of the archive.
            client.input().try_for_each(|_| async { Ok(()) }).await?;
            client.tell(BuildEvent::SendContext).await;
            client.input.lock().await.is_open = true;
            Ok::<_, Problem>(client.input())
        };
        stream::once(asked).try_flatten().boxed()
    }

    fn started(&self, app: String) -> BoxFuture<'_, ()> {
        self.tell(BuildEvent::Started(app)).boxed()
    }

    fn show(&self, output: Vec<u8>) -> BoxFuture<'_, ()> {
        self.send(Frame::ErrorOutput(output)).boxed()
    }
}

/// Has another peer run a build.
pub async fn forward(
    api: &Shared,
    peer: PeerId,
    request: &BuildRequest,
    requester: &dyn Requester,
) -> Result<String, Problem> {
    let mut session = SessionClient::new(session_with(&*api.peers, peer, "/v1/builds".into(), lost).await?);
    send(&mut session, bytes(serde_json::to_vec(request).unwrap_or_default())).await?;
    loop {
        match timeout(SILENCE, session.receive()).await.map_err(|late| lost(late.to_string()))?? {
            Frame::ErrorOutput(output) => requester.show(output).await,
            Frame::Output(json) => match serde_json::from_slice(&json) {
                Ok(BuildEvent::Started(app)) => requester.started(app).await,
                Ok(BuildEvent::SendContext) => send(&mut session, requester.context()).await?,
                Ok(BuildEvent::Built(image)) => return Ok(image),
                _ => {}
            },
            _ => {}
        }
    }
}

fn lost(reason: String) -> Problem {
    Problem::new(ErrorCode::Unreachable, format!("cannot reach the peer that stores the image: {reason}"))
}

async fn send(session: &mut SessionClient, mut chunks: Chunks) -> Result<(), Problem> {
    while let Some(chunk) = chunks.try_next().await? {
        for part in chunk.chunks(FRAME_BYTES_MAX) {
            session.send(&Frame::Input(part.to_vec())).await?;
        }
    }
    session.send(&Frame::InputEnd).await
}
