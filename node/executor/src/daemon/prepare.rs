//! Prepares a task without starting it, so that a rollout can keep the old task until the new one is able to start.
//!
//! A job performs the steps of a start that depend on the registry and on the host: it pulls and unpacks the image,
//! decrypts the secrets, and resolves the bind mounts and devices.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rialto_data::base::ids::ClaimId;
use rialto_data::model::TaskSpec;
use rialto_node_images::Lease;
use rialto_node_task::{mounts, userns};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use crate::daemon::supervisor::Supervisor;

/// The jobs that have not been discarded. The brain bounds their number.
#[derive(Default)]
pub(super) struct Jobs(Mutex<BTreeMap<ClaimId, CancellationToken>>);

impl Jobs {
    /// Cancels a job, or releases its image if it has finished.
    pub fn discard(&self, job: ClaimId) {
        if let Some(discarded) = self.all().remove(&job) {
            discarded.cancel();
        }
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<ClaimId, CancellationToken>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Supervisor {
    /// Starts a job and returns the channel for its result. The image is protected until the job is discarded.
    pub fn prepare_ahead(self: &Arc<Self>, job: ClaimId, spec: Arc<TaskSpec>) -> oneshot::Receiver<Result<(), String>> {
        let (done, result) = oneshot::channel();
        let (supervisor, discarded) = (self.clone(), CancellationToken::new());
        self.preparations.all().insert(job, discarded.clone());
        self.job(async move {
            let Some(prepared) = discarded.run_until_cancelled(supervisor.obtain(spec)).await else { return };
            // The receiver is gone only when the peer is shutting down.
            let _ = done.send(prepared.as_ref().map(drop).map_err(String::clone));
            discarded.cancelled().await;
            drop(prepared);
        });
        result
    }

    /// Checks the host first, because that is quicker than a pull.
    async fn obtain(self: &Arc<Self>, spec: Arc<TaskSpec>) -> Result<Vec<Lease>, String> {
        let (supervisor, task) = (self.clone(), spec.clone());
        let checked = self.runtime.spawn_blocking(move || supervisor.check_host(&task)).await;
        checked.map_err(|error| error.to_string())??;
        let (_, leases, ..) = self.prepare(&spec).await?;
        Ok(leases)
    }

    fn check_host(&self, spec: &TaskSpec) -> Result<(), String> {
        let spec = &*super::docker_socket::without_missing_socket(spec);
        let (config, container) = (&self.config, &spec.container);
        let remap = userns::of_task(config.remap, container);
        if let Some(unsupported) = remap.and_then(|_| userns::unsupported_option(container)) {
            return Err(unsupported);
        }
        for device in &container.devices {
            std::fs::metadata(&device.host).map_err(|error| format!("device {}: {error}", device.host))?;
        }
        mounts::require_direct_binds(spec, &[]).map_err(|error| error.to_string())?;
        mounts::check_binds(&container.mounts, &config.provisions.allows, &config.hide, remap)
            .map_err(|error| error.to_string())
    }
}
