//! The task in which a pool's provider answers one request.
//!
//! A pool grows when the cluster is full, so this is a [system task](super::system_task).

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{AppSpec, OnLost, Restart, ServiceSpec};

/// Marks the task in which a peer runs a pool's provider.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[non_exhaustive]
pub struct ProviderTask {
    /// When the peer stops waiting for the task, in ms since the Unix epoch.
    pub expires_at: u64,
}

impl ProviderTask {
    /// The name of the app's only service.
    pub const SERVICE: &str = "provider";

    /// The app that runs `provider` once. The task has `timeout_ms` to start and as long to run. Its machine enforces the
    /// second deadline too, because the peer that waits may fail.
    pub fn app(mut provider: ServiceSpec, now: u64, timeout_ms: u64) -> AppSpec {
        (provider.replicas, provider.restart, provider.on_lost) = (1, Restart::No, OnLost::Retry(0));
        (provider.batch.deadline_ms, provider.stop_grace_ms) = (Some(timeout_ms), Some(1_000));
        let container = &mut provider.container;
        (container.stdin_open, container.stdin_once, container.tty) = (true, true, false);
        let mut options = container.options().clone();
        options.provider = Some(Self { expires_at: now.saturating_add(timeout_ms.saturating_mul(2)) });
        container.set_options(options);
        AppSpec { services: [(Self::SERVICE.into(), provider)].into(), single_run: true }
    }
}

impl ServiceSpec {
    /// Whether the service is marked as a [`ProviderTask`].
    pub fn is_provider_task(&self) -> bool {
        self.container.options().provider.is_some()
    }
}
