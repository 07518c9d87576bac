//! Reserves disk space for the volumes that have a size.
//!
//! A volume outlives its tasks, so its size is no part of a claim. Its machine records the size, and counts it as used
//! until the volume is removed or has moved. Like any disk reservation, it is not enforced.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::base::codec::{decode, encode};
use crate::base::ids::{AppId, PeerId, VolumeId};
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::effect::BadInput;
use crate::ledger::record::Kind;
use crate::model::resources::DISK_BYTES;
use crate::model::volume::{Mounts, SIZE_BYTES_MAX};
use crate::model::{Resources, ServiceSpec};
use crate::wire::market::{DeclineReason, Solicit};

impl Brain {
    /// Applies a `volume size` record.
    pub(in crate::brain) fn read_volume_size(&mut self, owner: PeerId, id: &str, value: Option<&[u8]>) {
        let (id, size) = match (VolumeId::from_hex(id), value.map_or(Ok(0), decode::<u64>)) {
            (Some(id), Ok(size)) if size <= SIZE_BYTES_MAX => (id, size),
            _ => return self.cx.report(Some(owner), BadInput::Unreadable),
        };
        let before = self.state.set_volume_size(owner, id, size);
        if owner == self.cx.me() {
            self.agent.resize_volume(before, size);
        }
        self.volumes_changed();
    }

    /// Records the size of one of this machine's volumes. Zero reserves nothing.
    pub(in crate::brain) fn set_volume_size(&mut self, id: VolumeId, size: u64) {
        if self.state.index().volumes.size(&self.cx.me(), &id) != size {
            self.write_and_read(Kind::VOLUME_SIZE, &id.hex(), (size > 0).then(|| encode(&size)), Urgency::Now);
        }
    }

    /// This machine's disk space for new volumes, in bytes. The volumes that are moving here come first.
    pub(in crate::brain) fn unreserved_disk(&self) -> u64 {
        self.agent.bidder().free_disk().saturating_sub(self.expected_bytes(&self.cx.me()))
    }

    /// The disk space that the volumes among `sizes` reserve once they are created.
    pub(in crate::brain) fn new_volume_bytes(&self, sizes: &BTreeMap<String, u64>) -> u64 {
        sizes.iter().filter(|(name, _)| self.holder(name).is_none()).map(|(_, size)| size).sum()
    }

    /// The disk space for the volumes that a service's next task creates: once for all tasks, and for each new replica.
    fn bytes_to_create(&self, app: &AppId, mounts: &Mounts, is_new: impl Fn(&str) -> bool) -> (u64, u64) {
        let (mut shared, mut each) = (0, 0);
        for (name, size) in mounts.sized().filter(|(name, _)| is_new(&name.stored(app))) {
            *(if name.is_template() { &mut each } else { &mut shared }) += size;
        }
        (shared, each)
    }

    /// The resources that a machine needs for a service's task, including the volumes that the task may create.
    pub(in crate::brain) fn need_with_volumes(&self, app: &AppId, service: &ServiceSpec) -> Resources {
        let (shared, each) = self.bytes_to_create(app, &service.container.mounts, |name| self.holder(name).is_none());
        let mut need = service.need();
        if shared + each > 0 {
            need.set(DISK_BYTES, need.get(DISK_BYTES).saturating_add(shared + each));
        }
        need
    }

    /// Limits a solicitation to the tasks whose new volumes fit on this machine.
    pub(in crate::brain) fn within_disk(&self, solicit: &Arc<Solicit>) -> Result<Arc<Solicit>, DeclineReason> {
        let document = self.state.documents().get(&solicit.app).filter(|_| !solicit.volumes.is_empty());
        let Some(service) = document.and_then(|document| document.spec.services.get(&solicit.service)) else {
            return Ok(solicit.clone());
        };
        // A solicitation for one slot names that slot's volumes instead of their templates. The award checks those.
        let is_new = |name: &str| self.holder(name).is_none() && solicit.volumes.iter().any(|(one, _)| one == name);
        let (shared, each) = self.bytes_to_create(&solicit.app, &service.container.mounts, is_new);
        if shared + each == 0 {
            return Ok(solicit.clone());
        }
        let left = self.unreserved_disk().checked_sub(shared);
        let each = each.saturating_add(solicit.need.get(DISK_BYTES));
        match left.map_or(0, |left| left.checked_div(each).unwrap_or(u64::MAX)).min(solicit.count.into()) {
            0 => Err(DeclineReason::Full(DISK_BYTES.into())),
            count => Ok(Arc::new(Solicit { count: count as u32, ..Solicit::clone(solicit) })),
        }
    }
}
