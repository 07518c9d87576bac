//! Decides at startup whether the peer resumes its cluster, creates a new one, or joins one with a token.

use std::path::Path;

use rialto_locks::node_id;
use rialto_node_base::identity::{ClusterMembership, Identity, KEY_FILE, random};
use rialto_node_base::invitation::Invitation;
use rialto_node_driver::clock;
use rialto_node_driver::handle::Handle;
use rialto_node_driver::store::Store;
use rialto_node_runner::{Failure, OrClosed, succeeded};
use rialto_protocol::api::{App, has_ended};
use rialto_protocol::base::ids::PeerId;
use rialto_protocol::view::{TaskFilter, View};
use rialto_protocol::{Brain, Config as BrainConfig, FORGET_AFTER_MS};

use super::data_dir::DataDir;
use crate::config::Config;
use crate::peer::PeerError;
use crate::peer::context::Context;

/// The name of the ledger file in the data directory.
pub const LEDGER_FILE: &str = "ledger.redb";

/// How the peer starts, given its data directory and join token.
pub enum StartMode {
    /// Resume the cluster in the data directory. An invitation to that cluster only supplies the inviter's address.
    Member { identity: Identity, membership: ClusterMembership, invitation: Option<Invitation> },
    /// Create a cluster. Nothing about it is on disk yet.
    Founder { identity: Identity, membership: ClusterMembership },
    /// Request admission from the inviter first.
    Joiner { identity: Identity, invitation: Invitation },
}

/// Chooses the start mode. Archives the old cluster's files if the token names another cluster.
pub fn start_mode(config: &Config, data_dir: &DataDir) -> Result<StartMode, PeerError> {
    let invitation = config.join.as_deref().map(Invitation::parse).transpose()?;
    match (ClusterMembership::load(data_dir.path())?, invitation) {
        (Some(membership), Some(invitation)) if invitation.cluster != membership.cluster => {
            abandon_cluster(config, data_dir, &membership)?;
            Ok(StartMode::Joiner { identity: Identity::load_or_create(data_dir.path())?, invitation })
        }
        (Some(membership), invitation) => {
            Ok(StartMode::Member { identity: Identity::load_or_create(data_dir.path())?, membership, invitation })
        }
        (None, _) if data_dir.file(LEDGER_FILE).exists() => Err(PeerError::NoBelonging(data_dir.path().into())),
        (None, Some(invitation)) => {
            data_dir.forget_locks()?;
            Ok(StartMode::Joiner { identity: Identity::load_or_create(data_dir.path())?, invitation })
        }
        (None, None) if !config.bootstrap.is_empty() => Err(PeerError::NoToken),
        (None, None) => {
            let identity = Identity::load_or_create(data_dir.path())?;
            let membership = ClusterMembership::found(&identity.peer()).map_err(PeerError::Random)?;
            Ok(StartMode::Founder { identity, membership })
        }
    }
}

/// Builds the brain's configuration.
pub fn brain_config(
    config: &Config,
    identity: &Identity,
    membership: &ClusterMembership,
) -> Result<BrainConfig, PeerError> {
    Ok(BrainConfig {
        me: identity.peer(),
        cluster: membership.cluster,
        founding: membership.founding,
        chain: membership.chain.clone(),
        seed: u64::from_le_bytes(random().map_err(PeerError::Random)?),
        minority_hold_ms: config.minority_hold_ms,
        forget_after_ms: FORGET_AFTER_MS,
    })
}

/// Whether `data` provably holds a cluster as an installation creates it, with one machine and no data.
pub fn holds_blank_cluster(config: &Config, data: &Path) -> bool {
    // The check would create these files, and so hide their loss.
    if ![KEY_FILE, LEDGER_FILE].iter().all(|name| data.join(name).exists()) {
        return false;
    }

    let Ok(Some(membership)) = ClusterMembership::load(data) else { return false };
    membership.founding.is_some()
        && DataDir::take(data).is_ok_and(|data_dir| require_blank_cluster(config, &data_dir, &membership).is_ok())
}

/// Fails unless this peer is the only machine and the cluster holds no data.
fn require_blank_cluster(config: &Config, data_dir: &DataDir, membership: &ClusterMembership) -> Result<(), PeerError> {
    let identity = Identity::load_or_create(data_dir.path())?;
    let (store, restored) = Store::open(&data_dir.file(LEDGER_FILE))?;
    drop(store);
    let (brain, now) = (brain_config(config, &identity, membership)?, clock::now());
    let (brain, _) = Brain::new(brain, restored, now);
    let view = brain.view(now);
    let has_keys = || rialto_locks_service::has_keys(data_dir.path(), node_id(&identity.peer().0));
    if !is_alone(&view) || has_data(&view) || has_keys()? {
        return Err(match view.has_departed(&identity.peer()) {
            true => PeerError::Removed(membership.cluster, data_dir.path().into()),
            false => PeerError::OtherCluster(membership.cluster),
        });
    }
    Ok(())
}

/// Archives the files of a blank cluster. Of another, the peer would later delete the volumes, which the new ledger does
/// not list.
fn abandon_cluster(config: &Config, data_dir: &DataDir, membership: &ClusterMembership) -> Result<(), PeerError> {
    require_blank_cluster(config, data_dir, membership)?;
    let aside = data_dir.put_aside(&membership.cluster.hex()[..8])?;
    tracing::warn!(
        cluster = %membership.cluster,
        archive = %aside.display(),
        "abandoning the current cluster to join another; this peer was its only machine and it had no data"
    );
    Ok(())
}

fn is_alone(view: &View<'_>) -> bool {
    let others = view.machines().into_iter().filter(|machine| machine.state != "left").count();
    let is_idle = |view: View<'_>| view.frameworks().is_empty() && view.apps().iter().all(|app| is_over(&view, app));
    others <= 1 && view.everywhere().all(is_idle)
}

/// Whether users have stored volumes, secrets, registry logins or namespaces.
fn has_data(view: &View<'_>) -> bool {
    let has_secrets = !view.secrets().is_empty() || !view.logins().is_empty();
    has_secrets || !view.own_volumes().is_empty() || view.namespaces().count() > 1
}

/// Whether the app is a finished one-off run. Such a run stays listed for a while but is not active.
fn is_over(view: &View<'_>, app: &App) -> bool {
    let its_own = TaskFilter { app: Some(app.app.clone()), all: true, ..TaskFilter::default() };
    app.spec.single_run && view.tasks(&its_own).iter().all(has_ended)
}

/// Logs that the hardware is not the one on record. `rialto status` reports it for as long as that is unconfirmed.
pub async fn log_changed_hardware(me: PeerId, name: &str, handle: &Handle) {
    if let Some(Some(changed)) = handle.view(move |view| view.unconfirmed_hardware(&me)).await {
        tracing::warn!(
            "the {changed} changed, so this machine may be a clone; it starts no task with a volume until its peers \
             or `rialto machine confirm {name}` confirm that it replaces the original"
        );
    }
}

/// The instructions for a machine whose identity is retired.
pub fn how_to_rejoin(data: &Path) -> String {
    format!(
        "It runs no more tasks. To join as a new machine, move {} away, run `rialto invite create` on a member, and start \
         `rialtod --join TOKEN` here with a name of its own",
        data.display()
    )
}

/// Logs that this machine was removed from the cluster. The API reports it in `status` and `doctor`.
pub async fn warn_on_removal(cx: &Context) -> Result<(), Failure> {
    succeeded();
    cx.handle.departure(cx.me).await.or_closed()?;
    let next_step = format!("to rejoin, move {} away and join again with a new token", cx.data.display());
    tracing::warn!("this machine was removed from the cluster; {next_step}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::sync::Arc;

    use rialto_protocol::Restored;
    use rialto_protocol::base::codec::encode;
    use rialto_protocol::base::ids::{AppId, ChangeId, ClaimId, ClusterId, InvitationId, TaskId};
    use rialto_protocol::ledger::document::EditorId;
    use rialto_protocol::ledger::index::Admission;
    use rialto_protocol::ledger::record::{Draft, Kind, Record, RecordKey, SCHEMA, Stored};
    use rialto_protocol::ledger::{ChangeValue, Document, Edit};
    use rialto_protocol::model::{AppSpec, Claim, ClaimState, Restart, ServiceSpec};

    use crate::config::Environment;
    use rialto_node_base::invitation::Secret;

    fn config(data: &Path, join: Option<&Invitation>) -> Config {
        let mut args = vec!["rialtod".to_string(), "--data".into(), data.display().to_string()];
        args.extend(join.into_iter().flat_map(|invitation| ["--join".into(), invitation.encode()]));
        let environment = Environment { variable: &|_| None, is_root: false, host_name: "m1".into() };
        Config::read(&args, &environment).unwrap()
    }

    #[test]
    fn token_starts_a_join_or_gives_a_member_the_inviters_address() {
        let data = tempfile::tempdir().unwrap();
        let data_dir = DataDir::take(data.path()).unwrap();
        let token = Invitation {
            cluster: ClusterId([1; 16]),
            inviter: PeerId([2; 32]),
            invitation: InvitationId([3; 16]),
            secret: Secret([4; 32]),
            addresses: vec!["10.0.0.1:7400".into()],
        };
        let joiner = start_mode(&config(data.path(), Some(&token)), &data_dir).unwrap();
        assert!(matches!(joiner, StartMode::Joiner { .. }));

        ClusterMembership { cluster: token.cluster, founding: None, chain: Vec::new() }.save(data.path()).unwrap();
        for given in [Some(token), None] {
            match start_mode(&config(data.path(), given.as_ref()), &data_dir).unwrap() {
                StartMode::Member { invitation, .. } => assert_eq!(invitation, given),
                _ => panic!("the data directory belongs to a member"),
            }
        }
    }

    fn sealed(owner: &Identity, values: [(Kind, String, Vec<u8>); 3]) -> Vec<Arc<Stored>> {
        let record = |(seq, (kind, id, value)): (u64, (Kind, String, Vec<u8>))| {
            let key = RecordKey { kind, id: id.into() };
            Arc::new(Record { owner: owner.peer(), key, seq, stamp: 0, schema: SCHEMA, value: Some(value) })
        };
        let draft = Draft { owner: owner.peer(), prev: 0, records: (1..).zip(values).map(record).collect() };
        let signature = owner.sign(&draft.to_sign());
        draft.seal(signature).1
    }

    /// The ledger of a founder with one app whose only task is in `state`.
    fn with_app(
        me: &Identity,
        membership: &ClusterMembership,
        single_run: bool,
        state: ClaimState,
    ) -> Vec<Arc<Stored>> {
        let (peer, cluster, nonce) = (me.peer(), membership.cluster, membership.founding);
        let app = AppId { namespace: "default".into(), name: "job".into(), generation: 1 };
        let service = ServiceSpec { image: "host".into(), replicas: 1, restart: Restart::No, ..Default::default() };
        let spec = AppSpec { services: BTreeMap::from([("run".into(), service)]), single_run };
        let mut document = Document::new(app.clone());
        let bytes = document.edit(EditorId::new(&peer, 1), &Edit::Spec(spec)).unwrap();
        let change = ChangeValue { app: app.clone(), bytes, author: "ada".into(), summary: String::new() };
        let task = TaskId { app, service: "run".into(), slot: "1".into() };
        let revision = document.spec.services["run"].revision();
        let claim = Claim { id: ClaimId([1; 16]), task, attempt: 1, revision, state, ..Claim::default() };
        let values = [
            (Kind::ADMISSION, peer.hex(), encode(&Admission { peer, cluster, invitation: None, nonce, at: 0 })),
            (Kind::CHANGE, ChangeId([2; 16]).hex(), encode(&change)),
            (Kind::CLAIM, claim.id.hex(), encode(&claim)),
        ];
        sealed(me, values)
    }

    #[test]
    fn finished_one_off_run_does_not_block_joining_another_cluster() {
        let me = Identity::from_secret([1; 32]);
        let membership = ClusterMembership::found(&me.peer()).unwrap();
        for (single_run, state, alone) in [
            (true, ClaimState::Exited, true),
            (true, ClaimState::Running, false),
            (true, ClaimState::Stopped, false),
            (false, ClaimState::Exited, false),
        ] {
            let records = with_app(&me, &membership, single_run, state);
            let restored = Restored { owners: vec![(me.peer(), 3, 0)], records, local: Vec::new() };
            let (config, now) = (brain_config(&config(Path::new("/d"), None), &me, &membership).unwrap(), clock::now());
            let (brain, _) = Brain::new(config, restored, now);
            let view = brain.view(now);
            assert_eq!(view.apps().len(), 1);
            assert_eq!(is_alone(&view), alone, "{single_run} {state:?}");
        }
    }
}
