//! Holds back the tasks of a restored cluster until their volumes have come back.
//!
//! A backup lists volumes without their contents. Without this hold, a database would start on an empty volume.

use crate::base::codec::encode;
use crate::base::ids::AppId;
use crate::brain::Brain;
use crate::brain::context::Urgency;
use crate::ledger::index::awaited::AwaitedVolume;
use crate::ledger::record::Kind;
use crate::model::ServiceSpec;

impl Brain {
    /// Whether a volume still awaits its data.
    pub(in crate::brain) fn is_awaited(&self, volume: &str) -> bool {
        self.state.index().volumes.awaited.get(volume).is_some()
    }

    /// Lets the tasks of an awaited volume start. Returns `false` if the volume is not awaited.
    pub(in crate::brain) fn settle_awaited(&mut self, name: &str) -> bool {
        let Some(awaited) = self.state.index().volumes.awaited.get(name) else { return false };
        let value = encode(&AwaitedVolume { settled: true, ..awaited.clone() });
        self.write_and_read(Kind::AWAITED_VOLUME, name, Some(value), Urgency::Now);
        let by = self.requests.by_user();
        self.note_volume(name, &format!("no longer awaits its data from before the restore, as requested{by}"));
        true
    }

    /// Wakes the apps that use a volume after its `awaited volume` records have changed.
    pub(in crate::brain) fn awaited_changed(&mut self, volume: &str) {
        self.volumes_changed();
        if self.is_awaited(volume) {
            return;
        }
        let uses =
            |app: &AppId, service: &ServiceSpec| service.container.mounts.names(app).any(|(name, _)| name == volume);
        for (app, document) in self.state.documents().iter() {
            if !document.deleted && document.spec.services.values().any(|service| uses(app, service)) {
                self.dirty.mark_app(app.clone());
            }
        }
    }
}
