//! Measures the disk space that each namespace uses on this machine, when a client asks for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rialto_node_base::background::spawn_blocking;
use rialto_node_task::disk_use::{keeping_namespaces, measure};
use tokio::sync::{Mutex, watch};
use tokio::time::timeout;

use crate::Api;

/// A result is reused for this long, or for this multiple of the time that it took. However many requests there are,
/// measuring then takes at most a hundredth of a core.
const REUSE: Duration = Duration::from_secs(1);
const REUSE_FACTOR: u32 = 100;
/// How long a request waits for a measurement. It then gets the previous result.
const WAIT: Duration = Duration::from_secs(2);

/// The bytes of volumes and writable layers, by namespace. One that has none is absent.
type Bytes = BTreeMap<String, u64>;

/// Holds the last result.
#[derive(Default)]
pub struct DiskMeter {
    /// When the result expires. A measurement holds the lock.
    expiry: Arc<Mutex<Option<Instant>>>,
    last: watch::Sender<Bytes>,
}

impl DiskMeter {
    /// Returns a recent result, or measures now.
    pub(crate) async fn read(&self, api: &Api) -> Bytes {
        // The measurement outlives a request that has stopped waiting.
        let _ = timeout(WAIT, self.refresh(api)).await;
        self.last.borrow().clone()
    }

    async fn refresh(&self, api: &Api) -> Option<()> {
        let mut expiry = self.expiry.clone().lock_owned().await;
        if expiry.is_some_and(|at| Instant::now() < at) {
            return Some(());
        }
        let mut all = api.handle.view(|view| view.own_disk_targets(|_| true)).await?;
        let (data, last) = (api.here.data.clone(), self.last.clone());
        let measuring = spawn_blocking(move || {
            let began = Instant::now();
            for namespace in keeping_namespaces(&data) {
                all.entry(namespace).or_default();
            }
            let sums = all.iter().map(|(name, targets)| (name.clone(), measure(&data, name, targets).bytes()));
            last.send_replace(sums.filter(|(_, bytes)| *bytes > 0).collect());
            *expiry = Some(Instant::now() + REUSE.max(began.elapsed() * REUSE_FACTOR));
        });
        measuring.await.ok()
    }
}
