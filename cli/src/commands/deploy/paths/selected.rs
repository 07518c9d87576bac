//! Limits the work for local paths to the services that a deploy updates.

use rialto_client::Client;

use super::{LocalPaths, sources};
use crate::commands::deadline::Deadline;
use crate::commands::deploy::file::LoadedApp;
use crate::commands::deploy::selection::Selection;
use crate::exit::Failure;
use crate::output::one_line;

impl LocalPaths {
    /// Like [`LocalPaths::compare`]. All services decide what a path becomes, but only the selected ones get it.
    pub async fn compare_selected(
        client: &Client,
        loaded: &mut LoadedApp,
        selection: &Selection,
        deadline: Option<&Deadline>,
    ) -> Result<Self, Failure> {
        if selection.services.is_empty() {
            return Self::compare(client, loaded, deadline).await;
        }
        let own = sources(&selection.part_of(&loaded.spec));
        if own.is_empty() {
            return Ok(Self::default());
        }
        let mut paths = Self::compare(client, loaded, deadline).await?;
        let resolved = selection.part_of(&loaded.spec);
        let mounts = || resolved.services.values().map(|service| &service.container.mounts);
        let volumes = || mounts().flat_map(|mounts| &mounts.volumes).filter_map(|volume| volume.name.as_ref());
        paths.shipments.retain(|one| mounts().flat_map(|mounts| &mounts.shipped).any(|used| used.digest == one.digest));
        paths.seeds.retain(|volume, _| volumes().any(|name| name.of(&loaded.app) == *volume));
        paths.notes.retain(|note| own.iter().any(|(source, _)| note.contains(&one_line(source))));
        Ok(paths)
    }
}
