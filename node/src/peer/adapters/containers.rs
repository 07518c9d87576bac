//! Exposes the executor's containers and volumes to the API.

use std::io;
use std::path::PathBuf;

use futures::FutureExt;
use futures::future::BoxFuture;
use rialto_node_api as api;
use rialto_node_api::Duplex;
use rialto_node_base::background::spawn_blocking;
use rialto_node_driver::handle::Handle;
use rialto_node_executor::{Sessions, Usage};
use rialto_node_network::namespace::Namespace;
use rialto_protocol::base::ids::{ClaimId, VolumeId};
use rialto_protocol::model::Volume;

/// The API's access to containers. `None` if this machine runs no containers.
pub struct ContainersForApi(pub Option<Sessions>);

impl api::Containers for ContainersForApi {
    fn enter(&self, claim: ClaimId) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>> {
        async move { Ok(Box::new(self.sessions()?.enter(claim).await?) as Box<dyn Duplex>) }.boxed()
    }

    fn enter_revocable(
        &self,
        claim: ClaimId,
        revoked: BoxFuture<'static, ()>,
    ) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>> {
        async move { Ok(Box::new(self.sessions()?.enter_revocable(claim, revoked)?) as Box<dyn Duplex>) }.boxed()
    }

    fn attach(&self, claim: ClaimId) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>> {
        async move { Ok(Box::new(self.sessions()?.attach(claim).await?) as Box<dyn Duplex>) }.boxed()
    }

    fn network(&self, claim: ClaimId) -> io::Result<Namespace> {
        self.sessions()?.network(claim)
    }

    fn copy_volume(&self, volume: &Volume, user: Option<String>) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>> {
        self.copy_volume_within(volume, user, None)
    }

    fn copy_volume_within(
        &self,
        volume: &Volume,
        user: Option<String>,
        room: Option<u64>,
    ) -> BoxFuture<'_, io::Result<Box<dyn Duplex>>> {
        let (id, name) = (volume.id, volume.name.clone());
        async move {
            let sessions = self.sessions()?;
            sessions.wait_for_volume(id).await?;
            Ok(Box::new(sessions.copy_volume_within(id, &name, user.as_deref(), room)?) as Box<dyn Duplex>)
        }
        .boxed()
    }

    fn overwrite_volume(&self, volume: &Volume, snapshot: u64) -> io::Result<Box<dyn Duplex>> {
        Ok(Box::new(self.sessions()?.overwrite_volume(volume.id, &volume.name, snapshot)?))
    }

    fn copy_snapshot(&self, root: &std::path::Path) -> io::Result<Box<dyn Duplex>> {
        Ok(Box::new(self.sessions()?.copy_snapshot(root)?))
    }

    fn stage_volume(&self, volume: &Volume) -> BoxFuture<'_, io::Result<()>> {
        let (id, name) = (volume.id, volume.name.clone());
        async move {
            let (store, _) = self.sessions()?.volume_stores();
            let stage = move || store.make_empty(id, &name).and_then(|_| store.mark(id, true));
            spawn_blocking(stage).await.map_err(io::Error::other)?
        }
        .boxed()
    }

    fn mark_volume(&self, id: VolumeId, leaving: bool) -> BoxFuture<'_, io::Result<()>> {
        async move {
            match &self.0 {
                Some(sessions) => sessions.mark_volume(id, leaving).await,
                None => Ok(()),
            }
        }
        .boxed()
    }

    fn remove_volume(&self, id: VolumeId) -> BoxFuture<'_, io::Result<()>> {
        async move {
            match &self.0 {
                Some(sessions) => sessions.remove_volume(id).await,
                // Without containers, no volume data exists.
                None => Ok(()),
            }
        }
        .boxed()
    }

    fn measure_volume(&self, id: VolumeId) -> BoxFuture<'_, io::Result<(u64, u64, PathBuf)>> {
        async move { self.sessions()?.measure_volume(id).await }.boxed()
    }

    fn usage(&self) -> BoxFuture<'_, Vec<Usage>> {
        async move {
            match &self.0 {
                Some(sessions) => sessions.usage().await,
                None => Vec::new(),
            }
        }
        .boxed()
    }
}

/// Deletes, in the background, volume data that an earlier process left behind.
pub fn sweep_volumes(sessions: &Sessions, handle: Handle) {
    sessions.sweep_volumes(move || async move {
        let own = handle.view(|view| view.own_volumes()).await;
        own.map(|own| own.into_iter().map(|volume| volume.id).collect())
    });
}

impl ContainersForApi {
    fn sessions(&self) -> io::Result<&Sessions> {
        let none = || io::Error::new(io::ErrorKind::Unsupported, "this machine does not run containers");
        self.0.as_ref().ok_or_else(none)
    }
}
