//! Has the cluster build an image, and shows the builder's output.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use rialto_builds::{BuildEvent, BuildRequest, Project};
use rialto_client::{Client, SessionWriter};
use rialto_protocol::api::session::{FRAME_BYTES_MAX, Frame};
use rialto_protocol::compose::build::Build;
use rialto_protocol::model::volume::Content;
use rialto_protocol::wire::PROTOCOL_V6;
use sha2::{Digest, Sha256};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::context::Context;
use crate::commands::deadline::Deadline;
use crate::commands::deploy::file::LoadedApp;
use crate::commands::deploy::paths::locate;
use crate::commands::deploy::secrets;
use crate::exit::{Exit, Failure, needing_upgrade};
use crate::output::{end_silence, one_line, pass};

/// The peer sends a frame every few seconds.
const SILENCE: Duration = Duration::from_secs(60);

/// The builds of one deploy.
pub struct Cluster<'a> {
    client: &'a Client,
    deadline: &'a Deadline,
    /// Identifies the deploy to the peer.
    id: String,
    /// The images that were built, by their names in the Compose file.
    built: BTreeMap<String, String>,
    /// Whether the cluster has run a build, and is therefore able to.
    pub has_started: bool,
}

/// The app's directory.
pub struct Files<'a>(pub &'a Path);

impl Project for Files<'_> {
    fn file(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        let file = locate(self.0, path).map_err(|failure| failure.message)?;
        file.is_file().then(|| std::fs::read(file)).transpose().map_err(|error| format!("cannot read {path}: {error}"))
    }

    fn secret(&self, content: &Content) -> Result<Vec<u8>, String> {
        secrets::source(content).map_err(|failure| failure.message)
    }
}

fn failed(message: impl ToString) -> Failure {
    Failure::new(Exit::Failed, one_line(&message.to_string())).hint("the app was not changed")
}

impl<'a> Cluster<'a> {
    pub fn new(client: &'a Client, deadline: &'a Deadline) -> Self {
        Self { client, deadline, id: rialto_client::new_change().hex(), built: BTreeMap::new(), has_started: false }
    }

    /// Returns the name of the image. `current` is the build that the service runs.
    pub async fn build(
        &mut self,
        loaded: &LoadedApp,
        service: &str,
        build: &Build,
        current: Option<String>,
    ) -> Result<String, Failure> {
        let spec = loaded.spec.services.get(service).ok_or_else(|| failed("the app has no such service"))?;
        let (mut request, directories) = BuildRequest::read(build, spec, &Files(&loaded.dir)).map_err(failed)?;
        let context = Context::new(&loaded.dir, directories, loaded.passwords.clone())?;
        request.digest = self.deadline.excluding(|| pack(&context, None)).map_err(failed)?;
        request.current = current;
        request.images.extend(self.built.clone());
        // An older peer refuses the fields that this sets, and builds each service by itself.
        if self.client.version().await?["protocol"].as_u64() >= Some(PROTOCOL_V6.into()) {
            request.join_deploy(&loaded.app, build, &self.id);
        }
        // A build has its own deadline.
        let began = Instant::now();
        let deadline = self.deadline;
        let image =
            deadline.excluding_progress(|| began.elapsed().as_micros() as u64, self.run(&request, &context)).await?;
        self.built.insert(spec.image.clone(), image.clone());
        Ok(image)
    }

    async fn run(&mut self, request: &BuildRequest, context: &Context) -> Result<String, Failure> {
        let outdated =
            |error| needing_upgrade(error, "this peer's version builds no images", "upgrade rialtod on all machines");
        let (mut reader, mut writer) = self.client.build_session().await.map_err(outdated)?;
        for part in serde_json::to_vec(request).map_err(failed)?.chunks(FRAME_BYTES_MAX) {
            writer.say(&Frame::Input(part.to_vec())).await?;
        }
        writer.say(&Frame::InputEnd).await?;
        let mut image = None;
        loop {
            let frame =
                timeout(SILENCE, reader.hear()).await.map_err(|_| failed("the peer has stopped responding"))??;
            end_silence();
            match frame {
                Some(Frame::ErrorOutput(output)) => pass("stderr", &output)?,
                Some(Frame::Output(json)) => match serde_json::from_slice(&json) {
                    Ok(BuildEvent::Started(_)) => self.has_started = true,
                    Ok(BuildEvent::SendContext) => send(&mut writer, context.clone(), &request.digest).await?,
                    Ok(BuildEvent::Built(name)) => image = Some(name),
                    _ => {}
                },
                Some(Frame::Failed(reason)) => return Err(failed(reason.message)),
                _ => return image.ok_or_else(|| failed("the connection to the peer has closed")),
            }
        }
    }
}

async fn send(writer: &mut SessionWriter, context: Context, digest: &str) -> Result<(), Failure> {
    let (sender, mut parts) = mpsc::channel(4);
    let packing = tokio::task::spawn_blocking(move || pack(&context, Some(sender)));
    while let Some(part) = parts.recv().await {
        end_silence();
        if writer.say(&Frame::Input(part)).await.is_err() {
            // The session's last frame has the reason.
            return Ok(());
        }
    }
    // The image would otherwise have the name of other inputs.
    if packing.await.map_err(failed)?.map_err(failed)? != digest {
        return Err(failed("its context has changed during the deploy; add files that keep changing to .dockerignore"));
    }
    Ok(writer.say(&Frame::InputEnd).await?)
}

/// Returns the digest of the archive, and sends it to `parts`.
pub fn pack(context: &Context, parts: Option<mpsc::Sender<Vec<u8>>>) -> io::Result<String> {
    let mut hash = Sha256::new();
    context.pack(BufWriter::with_capacity(FRAME_BYTES_MAX, Parts(parts)), &mut hash)?;
    Ok(rialto_protocol::base::ids::hex(&hash.finalize()))
}

struct Parts(Option<mpsc::Sender<Vec<u8>>>);

impl Write for Parts {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let part = &bytes[..bytes.len().min(FRAME_BYTES_MAX)];
        if let Some(sender) = &self.0 {
            sender.blocking_send(part.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
        Ok(part.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
