//! Creates and revokes users' tokens, and collects the surplus of their expired records.
//!
//! A revocation is never undone. If its record disappears before the token expires, for example with the discarded
//! records of a stolen key, each peer that held it writes it again as its own.
//!
//! # Invariants
//!
//! - The token of a removed machine is valid only if a member has adopted its exact record, as a pool's removal does,
//!   or if the removal itself has kept it. No later request brings back a token that has ended.

use std::collections::BTreeMap;
use std::mem::take;

use super::Cluster;
use super::expired::surplus;
use crate::base::codec::encode;
use crate::base::ids::{PeerId, TokenId};
use crate::base::injected_bug::InjectedBug;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::ledger::index::token_checker::{TokenChecker, TokenFault};
use crate::ledger::index::tokens::{KEPT_MAX, KeptTokens, RETENTION_MS, TokenRecord, TokenRevocation, hash_of};
use crate::ledger::record::Kind;
use crate::model::access::Role;
use crate::model::namespace::namespace_fault;
use crate::model::token::{Authority, Grant, TokenBody, user_fault};
use crate::wire::{PROTOCOL_SAFETY, PROTOCOL_V6};

const TTL_SECONDS_DEFAULT: u64 = 30 * 86_400;
const TTL_SECONDS_MAX: u64 = 3_650 * 86_400;
/// Maximum number of namespaces in one token.
const NAMESPACES_MAX: usize = 32;
/// Maximum length of the chain of tokens through which a token was created.
const ANCESTORS_MAX: usize = 8;
/// Maximum number of retained tokens that the admins of one namespace have created, including revoked ones.
const DELEGATED_MAX: usize = 1_000;
/// Maximum number of retained tokens that one peer has signed for cluster administrators, including revoked ones. The
/// tokens from single sign-on have a separate limit of the same size.
const SIGNED_MAX: usize = 10_000;
/// Maximum number of retained tokens from single sign-on that one peer has signed for one user.
const SIGN_ONS_MAX: usize = 1_000;

/// The subject of the messages about older peers.
pub(super) const KEEPING: &str = "keeping the tokens of a removed machine";

/// Revocations whose record has just disappeared, each with the expiry of its token.
pub(super) type LostRevocations = BTreeMap<TokenId, u64>;

fn invalid<T>(message: impl Into<String>) -> Result<T, RequestError> {
    Err(RequestError::Invalid(message.into()))
}

fn denied<T>(message: impl Into<String>) -> Result<T, RequestError> {
    Err(RequestError::Denied(message.into()))
}

/// Checks the parts of a request that depend on no state. Returns the role and the lifetime in ms.
fn terms(body: &TokenBody) -> Result<(Role, u64), RequestError> {
    if let Some(fault) = user_fault(&body.user).or_else(|| body.namespaces.iter().find_map(|one| namespace_fault(one)))
    {
        return invalid(fault);
    }
    let ttl_seconds = body.ttl_seconds.unwrap_or(TTL_SECONDS_DEFAULT);
    if !(1..=TTL_SECONDS_MAX).contains(&ttl_seconds) {
        return invalid("the token's TTL must be between one second and 3650 days");
    }
    let role = match (body.cluster_admin, body.role, body.namespaces.len()) {
        (true, None | Some(Role::Admin), 0) => Role::Admin,
        (true, ..) => {
            return invalid("a cluster administrator's token covers everything; omit its role and namespaces");
        }
        (false, None, _) => return invalid("the token has no role; use viewer, deployer or admin"),
        (false, Some(role), 1..=NAMESPACES_MAX) => role,
        (false, ..) => return invalid(format!("a token must have 1 to {NAMESPACES_MAX} namespaces")),
    };
    Ok((role, ttl_seconds * 1000))
}

/// Checks that a caller may create a token, whether or not the token's namespaces exist.
fn permit(checker: &TokenChecker, by: &Authority, body: &TokenBody) -> Result<(), RequestError> {
    #[deny(clippy::wildcard_enum_match_arm)]
    match by {
        Authority::Task(_) => return denied("a task cannot create tokens, because they would outlive it"),
        Authority::Token(parent) if parent.ancestors.len() >= ANCESTORS_MAX => {
            return denied(format!(
                "this token was created through {ANCESTORS_MAX} others and cannot create more; use an earlier one"
            ));
        }
        Authority::Token(parent) => checker.check(parent, 0).or_else(|fault| denied(fault.to_string()))?,
        Authority::Operator { .. } => {}
        _ => unreachable!(),
    }
    if by.is_cluster_admin() {
        return Ok(());
    }
    if body.cluster_admin || body.user.eq_ignore_ascii_case("root") {
        return denied("only a cluster administrator can create a token for a cluster administrator or for root");
    }
    let own = checker.namespaces_of(by);
    match body.namespaces.iter().find(|name| by.role() < Role::Admin || !own.contains(name)) {
        Some(name) => denied(format!("{} is not an admin of namespace {name}; ask one for the token", by.user())),
        None => Ok(()),
    }
}

impl Cluster {
    /// Writes the lost revocations of unexpired tokens again, unless another peer already has.
    pub(super) fn restore_token_revocations(&mut self, env: &mut Env) {
        for (id, expires) in take(&mut self.lost_revocations) {
            let is_needed = env.majority_now().wall < expires && !env.state.index().tokens.revoked.contains(&id);
            if is_needed && !env.cx.has(InjectedBug::LoseRevocations) {
                write_token_revocation(env, id, expires);
            }
        }
    }
}

fn token_checker(env: &Env) -> TokenChecker {
    TokenChecker::new(env.state.index(), env.cx.config().cluster, env.majority_now().wall)
}

/// Records a new token, which the driver then signs. It expires no later than the token that created it.
pub(in crate::brain) fn create_token(
    env: &mut Env,
    request: u64,
    id: TokenId,
    body: TokenBody,
    by: &Authority,
) -> Result<(), RequestError> {
    let (role, ttl_ms) = terms(&body)?;
    permit(&token_checker(env), by, &body)?;
    let index = env.state.index();
    let mut namespaces = BTreeMap::new();
    for name in body.namespaces {
        let namespace =
            index.namespaces.get(&name).ok_or_else(|| RequestError::NotFound(format!("namespace {name}")))?;
        namespaces.insert(name, namespace.incarnation);
    }
    if index.departed.contains_key(&env.cx.me()) {
        return denied("this machine was removed from the cluster; create the token on a member");
    }
    let (created, parent) = (env.majority_now().wall, by.grant());
    let grant = build!(Grant {
        id,
        cluster: env.cx.config().cluster,
        issuer: env.cx.me(),
        user: body.user,
        role,
        namespaces,
        cluster_admin: body.cluster_admin,
        expires: created.saturating_add(ttl_ms).min(parent.map_or(u64::MAX, |parent| parent.expires)),
        ancestors: parent.into_iter().flat_map(Grant::lineage).collect(),
    });
    let record = TokenRecord { grant, creator: by.user().into(), delegated: !by.is_cluster_admin(), created };
    require_token_capacity(env, &record)?;
    env.require_protocol(PROTOCOL_SAFETY, "a user's token")?;
    env.write_and_apply(Kind::TOKEN, &id.hex(), Some(encode(&record)), Urgency::Now);
    env.cx.note_here("token", id.hex(), format!("{} created token {id} for {}", by.user(), record.grant.user));
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

/// Keeps the admins of a namespace from filling the ledger with tokens and revocations.
fn require_token_capacity(env: &Env, new: &TokenRecord) -> Result<(), RequestError> {
    let horizon = new.created.saturating_sub(RETENTION_MS);
    let held = || {
        let all = env.state.index().tokens.issued.iter().map(|(_, _, record)| record);
        all.filter(|record| record.delegated == new.delegated && horizon < record.grant.expires)
    };
    if !new.delegated {
        let is_sign_on = new.is_from_sign_on();
        let signed =
            || held().filter(|one| one.grant.issuer == new.grant.issuer && one.is_from_sign_on() == is_sign_on);
        let user = &new.grant.user;
        if is_sign_on && signed().filter(|record| record.grant.user == *user).count() >= SIGN_ONS_MAX {
            return denied(format!(
                "{user} has reached the limit of {SIGN_ONS_MAX} sign-ins at this peer; a token counts until an hour \
                 after it expires; wait, or use another machine"
            ));
        }
        return match signed().count() < SIGNED_MAX {
            true => Ok(()),
            false => denied(format!("this peer has signed its limit of {SIGNED_MAX} tokens; use another machine")),
        };
    }
    let count = |name, incarnation| held().filter(|one| one.grant.namespaces.get(name) == Some(incarnation)).count();
    match new.grant.namespaces.iter().find(|(name, incarnation)| count(*name, *incarnation) >= DELEGATED_MAX) {
        Some((name, _)) => denied(format!(
            "the admins of namespace {name} have created their limit of {DELEGATED_MAX} tokens; a token counts \
             until an hour after it expires; wait, or ask a cluster administrator"
        )),
        None => Ok(()),
    }
}

/// Revokes a token, and so every token that was created through it. This peer need not hold its record.
pub(in crate::brain) fn revoke_token(
    env: &mut Env,
    request: u64,
    grant: &Grant,
    by: &Authority,
) -> Result<(), RequestError> {
    let checker = token_checker(env);
    if checker.check(grant, 0) == Err(TokenFault::Invalid) || !checker.managed_by(by)(grant) {
        return Err(RequestError::NotFound("token".into()));
    }
    if env.state.index().departed.contains_key(&env.cx.me()) {
        return denied("this machine was removed from the cluster; revoke the token on a member");
    }
    if !env.state.index().tokens.revoked.contains(&grant.id) {
        write_token_revocation(env, grant.id, grant.expires);
        env.cx.note_here(
            "token",
            grant.id.hex(),
            format!("{} revoked token {} of {}", by.user(), grant.id, grant.user),
        );
    }
    env.cx.reply_when_durable(request, Reply::Done);
    Ok(())
}

/// Keeps the valid tokens that `peer` has signed or adopted valid after its removal.
pub(super) fn adopt_tokens(env: &mut Env, peer: PeerId) {
    let (checker, tokens) = (token_checker(env), &env.state.index().tokens);
    // Expiry does not count, because this peer's clock may be wrong.
    let is_open = |grant: &Grant| checker.survives(grant, None) && !tokens.revoked.contains(&grant.id);
    let theirs = tokens.issued.of(peer).chain(tokens.adopted.of(peer)).filter(|(_, record)| is_open(&record.grant));
    for (id, value) in theirs.map(|(id, record)| (id, encode(record))).collect::<Vec<_>>() {
        env.write_and_apply(Kind::TOKEN, &id.hex(), Some(value), Urgency::Now);
    }
}

/// The valid tokens that `peer` has signed or adopted, which its removal can keep.
///
/// # Errors
///
/// Fails if the cluster cannot keep them, or if an earlier removal has ended them.
pub(crate) fn tokens_to_keep(env: &Env, peer: PeerId) -> Result<KeptTokens, RequestError> {
    // The machine itself may be older. It need not read the record, and a dead one cannot be upgraded.
    let mut older = env.state.older_than(PROTOCOL_V6);
    older.retain(|member| *member != peer);
    if !older.is_empty() {
        return denied(format!(
            "{KEEPING} needs protocol {PROTOCOL_V6} on every other machine; upgrade rialtod on {}, or replace the \
             tokens with `rialto token create`",
            env.state.machine_names(&older)
        ));
    }

    let checker = token_checker(env);
    let tokens = &env.state.index().tokens;
    let name = env.state.machine_name(&peer);
    let was_removed_without = match env.state.index().departed.get(&peer) {
        Some(last) => last.is_some() || !tokens.kept.contains_key(&peer),
        None => false,
    };

    let mut kept = KeptTokens::new();
    for (id, record) in tokens.issued.of(peer).chain(tokens.adopted.of(peer)) {
        match checker.check(&record.grant, 0) {
            Ok(()) if !checker.survives(&record.grant, Some(&peer)) => {
                kept.insert(id, hash_of(&record.grant));
            }
            Err(TokenFault::IssuerRemoved) if was_removed_without => {
                return denied(format!(
                    "{name} has already left the cluster, and tokens that it signed have ended; `rialto token ls \
                     --all` shows them as void; replace them with `rialto token create`"
                ));
            }
            _ => {}
        }
    }

    if kept.len() > KEPT_MAX {
        return denied(format!(
            "{name} has signed {} valid tokens, and a removal can keep at most {KEPT_MAX}; revoke some with `rialto \
             token rm`, or wait until they expire",
            kept.len()
        ));
    }
    Ok(kept)
}

fn write_token_revocation(env: &mut Env, id: TokenId, expires: u64) {
    let value = encode(&TokenRevocation { expires });
    env.write_and_apply(Kind::TOKEN_REVOCATION, &id.hex(), Some(value), Urgency::Now);
}

/// Deletes this peer's surplus of records about tokens that have expired.
pub(super) fn collect_tokens(env: &mut Env) {
    let (me, tokens) = (env.cx.me(), &env.state.index().tokens);
    let horizon = env.majority_now().wall.saturating_sub(RETENTION_MS);
    let own = || tokens.issued.of(me).chain(tokens.adopted.of(me));
    let created = own().filter(|(_, record)| !record.is_from_sign_on());
    let mut issued = surplus(created.map(|(id, record)| (record.grant.expires, id)), horizon);
    // Every sign-in writes a record, so these go by their age alone. A wrong clock can only hide a short-lived token.
    let signed_on = own().filter(|(_, record)| record.is_from_sign_on() && record.grant.expires < horizon);
    issued.extend(signed_on.map(|(id, _)| id));
    let revoked = surplus(tokens.revoked.of(me).map(|(id, record)| (record.expires, id)), horizon);
    for (kind, ids) in [(Kind::TOKEN, issued), (Kind::TOKEN_REVOCATION, revoked)] {
        for id in ids {
            env.write_and_apply(kind, &id.hex(), None, Urgency::Ordinary);
        }
    }
}
