//! Opens the ledger, and replaces a damaged one with the records of other peers.
//!
//! This is the driver of [`LedgerRepair`]. It uses a mesh of its own, which is closed before the peer starts.

use std::time::Duration;

use rialto_node_base::identity::{ClusterMembership, Identity};
use rialto_node_base::invitation::Invitation;
use rialto_node_base::verify::{proved, verify};
use rialto_node_driver::clock;
use rialto_node_driver::store::{OpenFailure, Store, StoreError};
use rialto_node_mesh as mesh;
use rialto_node_mesh::{Mesh, MeshEvent};
use rialto_protocol::Restored;
use rialto_protocol::brain::{LedgerRepair, RepairError};
use rialto_storage::database::keep_damaged;

use super::{IntegrityError, is_lost, rejoin_remedy, restore_remedy};
use crate::config::Config;
use crate::peer::PeerError;
use crate::peer::lifecycle::bootstrap::{LEDGER_FILE, brain_config};
use crate::peer::lifecycle::data_dir::DataDir;
use crate::peer::warnings::{Warnings, warn};

/// The longest interval between two polls of a repair.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A member whose identity is verified.
pub(super) struct Member<'a> {
    pub config: &'a Config,
    pub data_dir: &'a DataDir,
    pub identity: &'a Identity,
    pub membership: &'a ClusterMembership,
    /// A token of its cluster, which names one more peer to ask.
    pub invitation: Option<&'a Invitation>,
}

impl Member<'_> {
    /// Opens the ledger, after repairing it if necessary.
    pub(super) async fn open(&self, warnings: &Warnings) -> Result<(Store, Restored), PeerError> {
        let path = self.data_dir.file(LEDGER_FILE);
        let cause = match Store::open_existing(&path) {
            Ok((store, restored)) if !store.is_legacy() || proved(&restored.records) => return Ok((store, restored)),
            Ok(_) => "a record does not match its signature".into(),
            Err(_) if is_lost(self.data_dir, LEDGER_FILE) => "it is missing".into(),
            // The first start ended before it had created the ledger.
            Err(_) if matches!(path.try_exists(), Ok(false)) => return Ok(Store::open(&path)?),
            Err(OpenFailure::Damaged(cause)) => cause,
            Err(OpenFailure::Other(StoreError::Corrupt { key, reason, .. })) => format!("row {key}: {reason}"),
            Err(OpenFailure::Other(error)) => return Err(error.into()),
        };
        tracing::warn!("{} is damaged: {cause}; looking for a copy on other machines", path.display());
        let fetched = self.fetch().await?.map_err(|error| self.refusal(&cause, error))?;
        let kept = keep_damaged(&path).map(|kept| format!("; the damaged file is kept as {}", kept.display()));
        Store::replace(&path, &fetched)?;
        let kept = kept.unwrap_or_default();
        warn(warnings, format!("{} was damaged ({cause}) and was repaired from other machines{kept}", path.display()));
        Ok(Store::open(&path)?)
    }

    async fn fetch(&self) -> Result<Result<Restored, RepairError>, PeerError> {
        let (data, identity) = (self.data_dir.path(), self.identity);
        // The mesh looks up the cached addresses itself.
        let cached = mesh::cached_members(data).into_iter().map(|peer| (peer, Vec::new()));
        let inviter = self.invitation.map(|invitation| (invitation.inviter, invitation.addresses.clone()));
        let brain = brain_config(self.config, identity, self.membership)?;
        let mut repair = LedgerRepair::new(&brain, cached.chain(inviter).collect(), clock::now());
        if let Some(outcome) = repair.outcome(clock::now()) {
            return Ok(outcome);
        }
        // Without a cluster, the mesh admits no joining machine.
        let config =
            mesh::Config { identity: identity.clone(), listen: self.config.listen, cluster: None, data: data.into() };
        let (mesh, mut events) = Mesh::start(config).await?;
        // The transfer may outlast the service manager's start timeout.
        let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Ready]);
        let outcome = loop {
            if let Some(peers) = repair.peers() {
                mesh.set_members(peers);
            }
            for (to, message) in repair.poll(clock::now()) {
                // The repair repeats a request that is dropped.
                mesh.send(to, mesh::Packet::of(&message));
            }
            if let Some(outcome) = repair.outcome(clock::now()) {
                break outcome;
            }
            if let Ok(Some(MeshEvent::Message { from, message })) =
                tokio::time::timeout(POLL_INTERVAL, events.recv()).await
                && verify(&message)
            {
                repair.receive(clock::now(), from, &message);
            }
        };
        drop(events);
        mesh.shutdown().await;
        Ok(outcome)
    }

    fn refusal(&self, cause: &str, error: RepairError) -> IntegrityError {
        let (data_dir, cause) = (self.data_dir, format!("is damaged: {cause}, and {error}"));
        let by_token = "start with --join and a token from one of them";
        let remedy = match error {
            RepairError::Removed => rejoin_remedy(data_dir),
            RepairError::Alone => {
                format!("{}; if the cluster has other machines, {by_token}", restore_remedy(data_dir))
            }
            _ => format!(
                "start the peer again when other machines are reachable; if their addresses have changed, {by_token}; \
                 if they are gone for good, {}",
                restore_remedy(data_dir)
            ),
        };
        let refusal = IntegrityError::damage(data_dir, LEDGER_FILE, cause, remedy);
        IntegrityError { is_temporary: error == RepairError::Unreachable, ..refusal }
    }
}
