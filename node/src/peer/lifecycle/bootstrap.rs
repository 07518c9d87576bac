//! Which cluster a data folder belongs to: the one in it, a new one, or the one of a token.

use std::path::PathBuf;

use rialto_protocol::api::{App, has_ended};
use rialto_protocol::ids::PeerId;
use rialto_protocol::view::{TaskFilter, View};
use rialto_protocol::{Brain, Config as BrainConfig, FORGET_AFTER_MS};

use super::data_dir::Folder;
use crate::config::Config;
use crate::driver::clock;
use crate::handle::Handle;
use crate::identity::{Belonging, Identity, random};
use crate::invitation::Invitation;
use crate::peer::PeerError;
use crate::peer::warnings::{Warnings, warn};
use crate::store::Store;

/// The ledger's file in the data folder.
pub const LEDGER_FILE: &str = "ledger.redb";

/// What a data folder and a token come to.
pub enum Standing {
    /// A member of the cluster that the folder names; an invitation to it says where its inviter is now.
    Member { identity: Identity, belonging: Belonging, invitation: Option<Invitation> },
    /// About to found a cluster: nothing of it is on disk yet.
    Founder { identity: Identity, belonging: Belonging },
    /// Whoever wrote the invitation has to be asked first.
    Newcomer { identity: Identity, invitation: Invitation },
}

/// Decides. The only thing that this changes is a cluster that is given up.
pub fn settle(config: &Config, folder: &Folder) -> Result<Standing, PeerError> {
    let invitation = config.join.as_deref().map(Invitation::parse).transpose()?;
    match (Belonging::load(folder.path())?, invitation) {
        (Some(belonging), Some(invitation)) if invitation.cluster != belonging.cluster => {
            give_up(config, folder, &belonging)?;
            Ok(Standing::Newcomer { identity: Identity::load_or_create(folder.path())?, invitation })
        }
        (Some(belonging), invitation) => {
            Ok(Standing::Member { identity: Identity::load_or_create(folder.path())?, belonging, invitation })
        }
        (None, _) if folder.file(LEDGER_FILE).exists() => Err(PeerError::NoBelonging(folder.path().into())),
        (None, Some(invitation)) => {
            folder.forget_locks()?;
            Ok(Standing::Newcomer { identity: Identity::load_or_create(folder.path())?, invitation })
        }
        (None, None) => {
            let identity = Identity::load_or_create(folder.path())?;
            let belonging = Belonging::found(&identity.peer()).map_err(PeerError::Random)?;
            Ok(Standing::Founder { identity, belonging })
        }
    }
}

/// What a brain is told of itself.
pub fn brain_config(config: &Config, identity: &Identity, belonging: &Belonging) -> Result<BrainConfig, PeerError> {
    Ok(BrainConfig {
        me: identity.peer(),
        cluster: belonging.cluster,
        founding: belonging.founding,
        chain: belonging.chain.clone(),
        seed: u64::from_le_bytes(random().map_err(PeerError::Random)?),
        minority_hold_ms: config.minority_hold_ms,
        forget_after_ms: FORGET_AFTER_MS,
    })
}

/// Puts the folder's cluster aside, if this peer is all there is of it and nobody's work is in it.
fn give_up(config: &Config, folder: &Folder, belonging: &Belonging) -> Result<(), PeerError> {
    let identity = Identity::load_or_create(folder.path())?;
    let (store, restored) = Store::open(&folder.file(LEDGER_FILE))?;
    drop(store);
    let (brain, now) = (brain_config(config, &identity, belonging)?, clock::now());
    let (brain, _) = Brain::new(brain, restored, now);
    let view = brain.view(now);
    if !is_alone(&view) {
        return Err(match view.has_departed(&identity.peer()) {
            true => PeerError::Removed(belonging.cluster, folder.path().into()),
            false => PeerError::OtherCluster(belonging.cluster),
        });
    }
    let aside = folder.put_aside(&belonging.cluster.hex()[..8])?;
    tracing::warn!(
        cluster = %belonging.cluster,
        kept = %aside.display(),
        "this peer was alone in its cluster, without any app: it gives that cluster up to join another"
    );
    Ok(())
}

fn is_alone(view: &View<'_>) -> bool {
    let others = view.machines().into_iter().filter(|machine| machine.state != "left").count();
    others <= 1 && view.apps().iter().all(|app| is_over(view, app))
}

/// Whether it was a single run and has come to its end. It is shown for a while, and nobody's work any more.
fn is_over(view: &View<'_>, app: &App) -> bool {
    let its_own = TaskFilter { app: Some(app.app.clone()), all: true, ..TaskFilter::default() };
    app.spec.single_run && view.tasks(&its_own).iter().all(has_ended)
}

/// Says so once this machine is a member no more: nobody else here would, and its token lets it in no more.
pub async fn tell_of_removal(me: PeerId, data: PathBuf, handle: Handle, warnings: Warnings) {
    if !handle.departure(me).await {
        return;
    }
    let way_out = format!("to come back, move {} away and join again", data.display());
    warn(&warnings, format!("this machine was removed from the cluster; {way_out}"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;
    use std::path::Path;
    use std::sync::Arc;

    use rialto_protocol::Restored;
    use rialto_protocol::ids::{AppId, ChangeId, ClaimId, ClusterId, InvitationId, TaskId};
    use rialto_protocol::ledger::document::Hand;
    use rialto_protocol::ledger::readings::{Admission, Departure};
    use rialto_protocol::ledger::record::{Draft, Kind, Record, RecordKey, SCHEMA, Stored};
    use rialto_protocol::ledger::{ChangeValue, Document, Edit};
    use rialto_protocol::model::{AppSpec, Claim, ClaimState, Restart, ServiceSpec};
    use rialto_protocol::wire::encode;
    use tokio::sync::{mpsc, watch};

    use crate::config::Surroundings;
    use crate::handle::Ask;
    use crate::invitation::Secret;
    use crate::updates::News;

    fn config(data: &Path, join: Option<&Invitation>) -> Config {
        let mut args = vec!["rialtod".to_string(), "--data".into(), data.display().to_string()];
        args.extend(join.into_iter().flat_map(|invitation| ["--join".into(), invitation.encode()]));
        let around = Surroundings { variable: &|_| None, is_root: false, host_name: "m1".into() };
        Config::read(&args, &around).unwrap()
    }

    #[test]
    fn a_token_makes_a_newcomer_and_tells_a_member_the_way() {
        let data = tempfile::tempdir().unwrap();
        let folder = Folder::take(data.path()).unwrap();
        let token = Invitation {
            cluster: ClusterId([1; 16]),
            inviter: PeerId([2; 32]),
            invitation: InvitationId([3; 16]),
            secret: Secret([4; 32]),
            addresses: vec!["10.0.0.1:7400".into()],
        };
        let newcomer = settle(&config(data.path(), Some(&token)), &folder).unwrap();
        assert!(matches!(newcomer, Standing::Newcomer { .. }));

        Belonging { cluster: token.cluster, founding: None, chain: Vec::new() }.save(data.path()).unwrap();
        for given in [Some(token), None] {
            match settle(&config(data.path(), given.as_ref()), &folder).unwrap() {
                Standing::Member { invitation, .. } => assert_eq!(invitation, given),
                _ => panic!("the folder is a member's"),
            }
        }
    }

    /// What the founder of a cluster wrote: itself, another whom it let in, and that this one is a member no more.
    fn written(founder: &Identity, other: PeerId, cluster: ClusterId, nonce: [u8; 16]) -> Vec<Arc<Stored>> {
        let admission = |peer, nonce| encode(&Admission { peer, cluster, invitation: None, nonce, at: 0 });
        let values = [
            (Kind::ADMISSION, founder.peer().hex(), admission(founder.peer(), Some(nonce))),
            (Kind::ADMISSION, other.hex(), admission(other, None)),
            (Kind::DEPARTURE, other.hex(), encode(&Departure { peer: other, last: None })),
        ];
        sealed(founder, values)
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

    /// The ledger of a founder with one app, whose only task is in this state.
    fn with_app(me: &Identity, belonging: &Belonging, single_run: bool, state: ClaimState) -> Vec<Arc<Stored>> {
        let (peer, cluster, nonce) = (me.peer(), belonging.cluster, belonging.founding);
        let app = AppId { namespace: "default".into(), name: "job".into(), generation: 1 };
        let service = ServiceSpec { image: "host".into(), replicas: 1, restart: Restart::No, ..Default::default() };
        let spec = AppSpec { services: BTreeMap::from([("run".into(), service)]), single_run };
        let mut document = Document::new(app.clone());
        let bytes = document.edit(Hand::new(&peer, 1), &Edit::Spec(spec)).unwrap();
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
    fn a_single_run_that_has_ended_is_nobodys_work() {
        let me = Identity::from_secret([1; 32]);
        let belonging = Belonging::found(&me.peer()).unwrap();
        for (single_run, state, alone) in [
            (true, ClaimState::Exited, true),
            (true, ClaimState::Running, false),
            (true, ClaimState::Stopped, false),
            (false, ClaimState::Exited, false),
        ] {
            let records = with_app(&me, &belonging, single_run, state);
            let restored = Restored { owners: vec![(me.peer(), 3, 0)], records, local: Vec::new() };
            let (config, now) = (brain_config(&config(Path::new("/d"), None), &me, &belonging).unwrap(), clock::now());
            let (brain, _) = Brain::new(config, restored, now);
            let view = brain.view(now);
            assert_eq!(view.apps().len(), 1);
            assert_eq!(is_alone(&view), alone, "{single_run} {state:?}");
        }
    }

    #[tokio::test]
    async fn a_machine_that_was_removed_says_so_and_names_its_folder() {
        let (founder, me, nonce) = (Identity::from_secret([1; 32]), Identity::from_secret([2; 32]), [3; 16]);
        let belonging =
            Belonging { cluster: ClusterId::of_founder(&founder.peer(), &nonce), founding: None, chain: Vec::new() };
        let records = written(&founder, me.peer(), belonging.cluster, nonce);
        let restored = Restored { owners: vec![(founder.peer(), 3, 0)], records, local: Vec::new() };
        let brain = brain_config(&config(Path::new("/d"), None), &me, &belonging).unwrap();
        let (brain, _) = Brain::new(brain, restored, clock::now());

        let (asks, mut asked) = mpsc::channel(1);
        let (_news, changes) = watch::channel(News::default());
        tokio::spawn(async move {
            while let Some(Ask::Watch(look)) = asked.recv().await {
                look(&brain, clock::now());
            }
        });
        let warnings = Warnings::default();
        tell_of_removal(me.peer(), "/srv/rialto".into(), Handle::new(asks, changes), warnings.clone()).await;
        let said = warnings.lock().unwrap().concat();
        assert!(said.contains("was removed") && said.contains("move /srv/rialto away"), "{said}");
    }
}
