//! Stores secrets and their keys in the ledger. The brain handles them only in sealed form; the driver seals and opens
//! them.

use std::collections::BTreeMap;

use crate::base::codec::encode;
use crate::base::ids::PeerId;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::app::NAMESPACE;
use crate::model::certificate::{AUTHORITY_PREFIX, is_cluster_secret};
use crate::model::namespace::unqualify;
use crate::model::pool;
use crate::model::secret::{KeyMaintenance, SEALED_TO_MAX, Seal, Secret, registry_of};
use crate::model::tls::RootName;
use crate::model::volume::STAMP_MS_MAX;

/// Maximum number of secrets in a namespace.
const SECRETS_MAX: usize = 4_096;
/// Maximum size of all secrets of a namespace other than the default one. After a key rotation one peer owns them all.
const NAMESPACE_BYTES_MAX: usize = 8 << 20;

/// Drops this peer's obsolete secret and key records.
pub(in crate::brain) fn secrets_tick(env: &mut Env) {
    if !env.dirty.take_secrets() {
        return;
    }
    let (names, keys) = env.state.index().secrets.spent(&env.cx.me(), &env.state.readers(), env.cx.now().wall);
    for name in names {
        env.state.remove_secret(env.cx.me(), &name);
        env.cx.write(Kind::SECRET, &name, None, Urgency::Ordinary);
    }
    for key in keys {
        env.state.remove_seal(env.cx.me(), key);
        env.cx.write(Kind::SEAL, &key.hex(), None, Urgency::Ordinary);
    }
}

/// Writes a sealed secret, or its removal, to the ledger. A user's write gets the latest timestamp. A secret that
/// is only resealed keeps its timestamp.
pub(in crate::brain) fn secret_put(
    env: &mut Env,
    request: u64,
    mut secret: Secret,
    resealed: bool,
) -> Result<(), RequestError> {
    if let Some(fault) = secret.fault() {
        return Err(RequestError::Invalid(fault));
    }
    if !resealed {
        check_secret(env, &secret)?;
        note_secret(env, &secret);
        secret.at = env.cx.now().wall.max(env.state.index().secrets.after(&secret.name)).min(STAMP_MS_MAX);
    }
    let value = encode(&secret);
    env.write_and_apply(Kind::SECRET, &secret.name, Some(value), Urgency::Now);
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

/// Checks that a secret to remove exists, and that the namespace of a secret to set has capacity for it.
fn check_secret(env: &Env, secret: &Secret) -> Result<(), RequestError> {
    let (index, (namespace, name)) = (env.state.index(), unqualify(&secret.name));
    let is_new = index.secrets.get(&secret.name).is_none();
    let Some(sealed) = &secret.sealed else {
        return if is_new { Err(RequestError::NotFound(format!("secret {name}"))) } else { Ok(()) };
    };
    // The API and the daemon may both find that the authority is missing.
    if secret.name.starts_with(AUTHORITY_PREFIX) && index.secrets.with_prefix(AUTHORITY_PREFIX).next().is_some() {
        return Err(RequestError::Denied("the cluster already has an authority".into()));
    }
    // A TLS root or a certificate must be replaceable however many secrets users have set.
    if RootName::parse(&secret.name).is_some() || is_cluster_secret(&secret.name) {
        return Ok(());
    }
    if index.namespaces.get(namespace).is_none() {
        return Err(RequestError::NotFound(format!("namespace {namespace}")));
    }
    check_secret_room(env, namespace, &[(&secret.name, sealed.len())])
}

/// Checks that a namespace has capacity for secrets that are set in this order. Each is given as its stored name and
/// its sealed size in bytes.
pub(in crate::brain) fn check_secret_room(
    env: &Env,
    namespace: &str,
    secrets: &[(&str, usize)],
) -> Result<(), RequestError> {
    let stored = env.state.index().secrets.iter().filter(|secret| !is_cluster_secret(&secret.name));
    let mut sizes: BTreeMap<&str, usize> =
        stored.map(|secret| (secret.name.as_str(), secret.sealed.as_ref().map_or(0, Vec::len))).collect();
    for &(name, bytes) in secrets {
        let is_new = sizes.remove(name).is_none();
        let others = || sizes.iter().map(|(other, bytes)| (unqualify(other).0, *bytes));
        let is_full = is_new && pool::room(namespace, SECRETS_MAX, others().map(|(owner, _)| (owner, 1))) == 0;
        if is_full || (namespace != NAMESPACE && bytes > pool::room(namespace, NAMESPACE_BYTES_MAX, others())) {
            return Err(RequestError::Denied(match namespace {
                NAMESPACE => format!("the limit of {SECRETS_MAX} secrets is reached; remove one first"),
                _ => format!("namespace {namespace} has used its share of the storage for secrets; remove one first"),
            }));
        }
        sizes.insert(name, bytes);
    }
    Ok(())
}

/// Emits an event if a user sets or removes a secret or a registry login.
fn note_secret(env: &mut Env, secret: &Secret) {
    if !env.cx.has_user() {
        return;
    }
    let (namespace, name) = unqualify(&secret.name);
    let (what, name) = registry_of(name).map_or(("secret", name), |registry| ("login", registry));
    let verb = if secret.sealed.is_some() { "set" } else { "removed" };
    env.note_here_in(namespace, what, name, format!("{what} {name} was {verb}{}", env.cx.by_user()));
}

/// Writes a key, sealed to a set of peers, to the ledger.
pub(in crate::brain) fn seal_put(env: &mut Env, request: u64, mut seal: Seal) -> Result<(), RequestError> {
    if seal.at == 0 {
        seal.at = env.cx.now().wall.max(env.state.index().secrets.after_keys()).min(STAMP_MS_MAX);
    }
    let own =
        env.state.index().secrets.own_seal(&env.cx.me(), &seal.key).map(|own| own.sealed.clone()).unwrap_or_default();
    let mut new = std::mem::replace(&mut seal.sealed, own);
    // This peer's own copy goes first, so that it is kept even if the limit drops others.
    let mine = new.remove_entry(&env.cx.me());
    for (peer, sealed) in mine.into_iter().chain(new) {
        if seal.sealed.len() < SEALED_TO_MAX || seal.sealed.contains_key(&peer) {
            seal.sealed.insert(peer, sealed);
        }
    }
    let value = encode(&seal);
    env.write_and_apply(Kind::SEAL, &seal.key.hex(), Some(value), Urgency::Now);
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

/// The keys and secrets that this peer must seal for other peers.
pub(crate) fn duty(env: &Env) -> KeyMaintenance {
    let is_live = |peer: &PeerId| *peer == env.cx.me() || env.peers.members().state(peer) == State::Alive;
    env.state.index().secrets.duty(&env.cx.me(), &env.state.readers(), is_live)
}
