//! The record in which a machine advertises its TLS listener, and the decisions about the cluster's TLS roots.

use crate::base::codec::{decode, encode};
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::{Kind, RecordKey};
use crate::membership::State;
use crate::model::tls::{RootName, TlsListener};

/// How long peers still issue certificates from a root that was replaced: 90 days, in ms.
const RETIRED_MS: u64 = 90 * 86_400_000;
/// The maximum number of roots that are kept.
const ROOTS_MAX: usize = 64;
/// How long the first TLS peer waits before it creates a root, in ms. An existing root may still be on its way.
const FIRST_DELAY_MS: u64 = 2_000;
/// How long any other peer waits, in ms.
const OTHER_DELAY_MS: u64 = 10_000;

/// The cluster's TLS roots, and what this peer must do about them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TlsRoots {
    /// The roots to issue certificates from, the current one first.
    pub served: Vec<RootName>,
    /// The roots that this peer must delete.
    pub expired: Vec<RootName>,
    /// If the cluster needs a new root: how long that need must last before this peer creates it, in ms.
    pub create_after_ms: Option<u64>,
}

/// Publishes or withdraws this machine's listener.
pub(in crate::brain) fn advertise_tls(
    env: &mut Env,
    request: u64,
    listener: Option<TlsListener>,
) -> Result<(), RequestError> {
    if tls_listener(env, &env.cx.me()) != listener {
        env.cx.write(Kind::TLS_LISTENER, "", listener.as_ref().map(encode), Urgency::Now);
    }
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

fn tls_listener(env: &Env, peer: &PeerId) -> Option<TlsListener> {
    let key = RecordKey { kind: Kind::TLS_LISTENER, id: "".into() };
    // A restarted peer serves before it may write.
    let unwritten = env.cx.writer().unwritten(&key).filter(|_| *peer == env.cx.me());
    decode(unwritten.or_else(|| env.applied_record(peer, &key))?.1).ok()
}

/// The listeners of all members, each with whether its machine is up.
pub(crate) fn tls_listeners(env: &Env) -> impl Iterator<Item = (PeerId, bool, TlsListener)> {
    let is_up = |peer: &PeerId| *peer == env.cx.me() || env.peers.members().state(peer) == State::Alive;
    let members = env.state.readers().into_iter();
    members.filter_map(move |peer| tls_listener(env, &peer).map(|listener| (peer, is_up(&peer), listener)))
}

/// Decides which roots are in use at the time `wall`, and whether the current one must be replaced.
pub(crate) fn tls_roots(env: &Env, wall: u64) -> TlsRoots {
    let (index, members) = (env.state.index(), env.state.readers());
    let mut roots: Vec<(RootName, u64)> = index.secrets.tls_roots().collect();
    roots.order_by(|one, other| other.cmp(one));
    // A root was retired when its successor was created.
    let retired = roots.windows(2).take_while(|pair| wall.saturating_sub(pair[0].1) < RETIRED_MS).count();
    let mut served: Vec<RootName> = roots.into_iter().map(|(root, _)| root).collect();
    let mut expired = served.split_off((1 + retired).min(ROOTS_MAX).min(served.len()));

    let issuers = tls_listeners(env).filter(|(_, is_up, listener)| *is_up && !listener.custom);
    let is_first = issuers.map(|(peer, ..)| peer).next().is_none_or(|first| first >= env.cx.me());
    expired.retain(|_| is_first);
    let key = index.secrets.current(&members);
    let is_current = served.first().is_some_and(|root| Some(root.key) == key);
    // A root under a key that a removed machine holds would be exposed too, so wait for the next key.
    let awaits_key = key.is_some_and(|key| !index.secrets.readers(&key).is_subset(&members));
    let delay_ms = match members.len() {
        1 => 0,
        _ if is_first && index.strangers.is_empty() => env.wait_for_all_ms(FIRST_DELAY_MS, 12),
        _ => env.wait_for_all_ms(OTHER_DELAY_MS, 40),
    };
    TlsRoots { served, expired, create_after_ms: (!is_current && !awaits_key).then_some(delay_ms) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::ids::KeyId;
    use crate::brain::test_support::founder;
    use crate::brain::{Brain, resources};
    use crate::ledger::index::{Admission, Departure};
    use crate::model::secret::{Seal, Sealed, Secret};

    fn seal(brain: &mut Brain, number: u8, readers: &[PeerId]) -> KeyId {
        let (me, key) = (brain.me(), KeyId([number; 16]));
        let sealed = readers.iter().map(|peer| (*peer, Sealed(vec![1]))).collect();
        brain.index_mut().secrets.seal(me, key, Some(Seal { key, at: number.into(), sealed }));
        key
    }

    fn add(brain: &mut Brain, generation: u32, id: u64, key: KeyId, at: u64) -> RootName {
        let (me, root) = (brain.me(), RootName::new(generation, id, key));
        let secret = Secret { name: root.to_string(), at, key, sealed: Some(vec![1]) };
        brain.index_mut().secrets.take(me, &root.to_string(), Some(secret));
        root
    }

    fn admit(brain: &mut Brain, peer: PeerId) {
        let (me, cluster) = (brain.me(), brain.config().cluster);
        brain.index_mut().admission(me, Admission { peer, cluster, invitation: None, nonce: None, at: 1 });
    }

    #[test]
    fn a_listener_counts_before_its_record_is_durable() {
        let (mut brain, listener) = (founder(), TlsListener::new(vec!["10.0.0.1:7443".into()], false));
        let me = brain.me();
        admit(&mut brain, me);
        advertise_tls(&mut brain.env, 1, Some(listener.clone())).unwrap();
        assert_eq!(tls_listeners(&brain.env).collect::<Vec<_>>(), [(me, true, listener)]);
    }

    #[test]
    fn a_removal_replaces_the_root_once_the_secrets_key_is_new() {
        let mut brain = founder();
        let (me, other) = (brain.me(), PeerId([2; 32]));
        admit(&mut brain, me);
        assert_eq!(tls_roots(&brain.env, 1).create_after_ms, Some(0));
        admit(&mut brain, other);
        assert_eq!(
            tls_roots(&brain.env, 1).create_after_ms,
            Some(OTHER_DELAY_MS),
            "the other's records have not arrived"
        );

        let key = seal(&mut brain, 1, &[me, other]);
        // Two peers created a root at the same time.
        let (loser, winner) = (add(&mut brain, 1, 5, key, 20), add(&mut brain, 1, 6, key, 10));
        assert_eq!(tls_roots(&brain.env, 30), TlsRoots { served: vec![winner, loser], ..TlsRoots::default() });
        assert_eq!(brain.index().secrets.iter().count(), 0, "listings and backups omit the roots");

        brain.index_mut().departure(&Departure { peer: other, last: None });
        assert_eq!(tls_roots(&brain.env, 30).create_after_ms, None);
        let key = seal(&mut brain, 2, &[me]);
        assert_eq!(tls_roots(&brain.env, 30).create_after_ms, Some(0));
        assert_eq!(resources::duty(&brain.env).stale.len(), 2, "the old roots move to the new key");
        let next = add(&mut brain, 2, 1, key, 40);
        assert_eq!(tls_roots(&brain.env, 50), TlsRoots { served: vec![next, winner, loser], ..TlsRoots::default() });
        let late = tls_roots(&brain.env, 40 + RETIRED_MS);
        assert_eq!((late.served, late.expired), (vec![next], vec![winner, loser]));

        for generation in 3..=ROOTS_MAX as u32 {
            add(&mut brain, generation, 1, key, 50);
        }
        assert_eq!(tls_roots(&brain.env, 60).expired, [loser]);
    }
}
