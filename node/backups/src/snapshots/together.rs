//! Takes the snapshots of several volumes at one moment, for the backup of a whole app.

use std::io;
use std::sync::Arc;

use futures::future::try_join_all;
use rialto_data::base::ids::VolumeId;
use rialto_data::model::Volume;
use rialto_data::model::namespace::unqualify;
use rialto_data::model::snapshots::{Origin, Snapshot};
use rialto_node_task::transfer::on_thread;
use tokio::runtime::Handle;

use super::{Need, OpenSnapshot, Progress, Snapshots, draft, locked, take_block};

impl Snapshots {
    /// Like [`Snapshots::take_for_backup`], for several volumes. All their tasks pause together, also those of block
    /// volumes. The snapshots have the order of the volumes.
    pub async fn take_together(&self, volumes: &[Volume], progress: Arc<Progress>) -> io::Result<Vec<OpenSnapshot>> {
        match volumes {
            [] => return Ok(Vec::new()),
            [only] => return Ok(vec![self.take_for_backup(only, progress).await?]),
            _ => {}
        }
        let drafts: Vec<(Volume, Snapshot)> = volumes.iter().map(|one| (one.clone(), draft(Origin::Backup))).collect();
        locked(&self.0.needed).extend(drafts.iter().map(|(_, draft)| draft.id.clone()));
        let need = |(_, draft): &(Volume, Snapshot)| Need { snapshots: self.clone(), id: draft.id.clone() };
        let needs: Vec<Need> = drafts.iter().map(need).collect();
        self.take_all(drafts, progress).await?;
        let mut opened = Vec::new();
        for (volume, need) in volumes.iter().zip(needs) {
            let open = self.open(volume.id, &need.id).await?;
            opened.push(OpenSnapshot { _need: Some(need), ..open });
        }
        Ok(opened)
    }

    async fn take_all(&self, mut drafts: Vec<(Volume, Snapshot)>, progress: Arc<Progress>) -> io::Result<()> {
        // Two callers take the turns in the same order.
        drafts.sort_by_key(|(volume, _)| volume.id);
        let mut turns = Vec::new();
        for (volume, _) in &drafts {
            turns.push(self.turn_of(volume.id).lock_owned().await);
            if let Some(copies) = self.copies_of(volume.id) {
                copies.mounted(volume.id).await?;
            }
        }
        let namespace = drafts.first().map_or("", |(volume, _)| unqualify(&volume.name).0);
        let permit = self.0.copying.take(namespace).await;
        let (blocks, plain): (Vec<_>, Vec<_>) =
            drafts.into_iter().partition(|(one, _)| self.copies_of(one.id).is_some());
        // The thread has only a weak reference, so that it notices a dropped future.
        let wanted = Arc::new(());
        let is_wanted = Arc::downgrade(&wanted);
        let this = self.clone();
        let runtime = Handle::current();
        on_thread(move || {
            let _held = (turns, permit);
            let plain: Vec<_> = plain.iter().map(|(one, draft)| (one.id, one.name.as_str(), draft.clone())).collect();
            let block_ids: Vec<VolumeId> = blocks.iter().map(|(volume, _)| volume.id).collect();
            let take_blocks = || runtime.block_on(this.take_blocks(&blocks));
            let is_wanted = || is_wanted.strong_count() > 0;
            let taken = this.0.store.take_snapshots(&plain, (&block_ids, &take_blocks), None, &progress, &is_wanted);
            this.0.changed.notify_one();
            taken.map(drop)
        })
        .await
    }

    async fn take_blocks(&self, drafts: &[(Volume, Snapshot)]) -> io::Result<()> {
        let Some(copies) = &self.0.copies else { return Ok(()) };
        try_join_all(drafts.iter().map(|(volume, draft)| take_block(copies, volume.id, draft.clone()))).await.map(drop)
    }
}
