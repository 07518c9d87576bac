//! Tracks the progress of image pulls.

use std::sync::Arc;

use tokio::sync::watch;

use super::manifest::BlobRef;

/// Progress is reported in steps of at least this many bytes.
const REPORT_STEP_BYTES: u64 = 256 << 10;

/// The progress of one image pull.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pulling {
    /// The layers, without the configuration blob. Empty until the manifest has arrived.
    pub layers: Vec<LayerAt>,
}

/// The progress of one layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerAt {
    /// The digest of the compressed layer, as `sha256:HEX`.
    pub digest: String,
    /// The bytes downloaded so far.
    pub bytes: u64,
    pub bytes_total: u64,
    pub state: LayerState,
}

/// The stage that a layer has reached in a pull.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LayerState {
    Waiting,
    Fetching,
    Unpacking,
    Ready,
}

impl LayerState {
    /// Returns the state's name in the API.
    pub fn word(self) -> &'static str {
        match self {
            LayerState::Waiting => "waiting",
            LayerState::Fetching => "fetching",
            LayerState::Unpacking => "unpacking",
            LayerState::Ready => "ready",
        }
    }
}

/// Publishes the progress of one pull. Clones share the state.
#[derive(Clone, Debug)]
pub struct Progress(Arc<watch::Sender<Pulling>>);

impl Default for Progress {
    fn default() -> Self {
        Self(Arc::new(watch::Sender::new(Pulling::default())))
    }
}

impl Progress {
    pub fn watch(&self) -> watch::Receiver<Pulling> {
        self.0.subscribe()
    }

    /// Returns whether another clone or a subscriber exists.
    pub(super) fn is_watched(&self) -> bool {
        Arc::strong_count(&self.0) > 1 || self.0.receiver_count() > 0
    }

    pub(super) fn begin(&self, layers: &[BlobRef]) {
        let of = |layer: &BlobRef| LayerAt {
            digest: layer.digest.to_string(),
            bytes: 0,
            bytes_total: layer.bytes,
            state: LayerState::Waiting,
        };
        self.0.send_replace(Pulling { layers: layers.iter().map(of).collect() });
    }

    /// Records that `bytes` of a blob have arrived. Blobs that are not layers are ignored.
    pub(super) fn fetched(&self, blob: &BlobRef, bytes: u64) {
        self.change(blob, |layer| {
            let changed = bytes < layer.bytes || bytes - layer.bytes >= REPORT_STEP_BYTES || bytes == layer.bytes_total;
            if changed {
                (layer.bytes, layer.state) = (bytes, LayerState::Fetching);
            }
            changed
        });
    }

    pub(super) fn is(&self, blob: &BlobRef, state: LayerState) {
        self.change(blob, |layer| {
            layer.state = state;
            if state >= LayerState::Unpacking {
                layer.bytes = layer.bytes_total;
            }
            true
        });
    }

    fn change(&self, blob: &BlobRef, change: impl Fn(&mut LayerAt) -> bool) {
        let digest = blob.digest.to_string();
        self.0.send_if_modified(|pulling| {
            // An image may contain the same layer twice.
            let same = pulling.layers.iter_mut().filter(|layer| layer.digest == digest);
            same.map(&change).filter(|changed| *changed).count() > 0
        });
    }
}
