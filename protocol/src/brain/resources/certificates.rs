//! Writes the ACME setting, and the records of this machine's orders.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::action::Action;
use crate::base::codec::encode;
use crate::base::time::rfc3339;
use crate::brain::context::Urgency;
use crate::brain::env::{Duty, Env};
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::certificate::{
    ADDRESSES_MAX, AcmePolicy, AcmeSetting, Advice, BEGUN_MAX, CertificateChange, FEATURE, Failure, Look, Order,
    OrderEnd, Orders, Running, Success, UsedSecret, host_secret, one_line,
};
use crate::steward::certificates::{Candidate, Planner};
use crate::wire::{PROTOCOL_POOL, PROTOCOL_TRUST};

/// How long a minority waits before it orders new certificates, in ms.
const CUT_OFF_MS: u64 = 300_000;
/// The delay after a rate limit whose end the directory has not stated, in ms.
const LIMITED_MS: u64 = 3_600_000;

/// The decisions about orders, as this peer sees the cluster at the monotonic time `now_ms` and the cluster's time
/// `at`. `None` unless ACME is enabled.
pub(crate) fn planner(env: &Env, now_ms: u64, at: u64) -> Option<Planner<'_>> {
    let (all, members, me) = (&*env.state.index().certificates, env.peers.members(), env.cx.me());
    let policy = all.policy()?;
    let candidate = |peer| Candidate { peer, is_eligible: env.assignment.is_eligible(&peer) };
    // A peer that is cut off suspects all others before it marks the first one down.
    let reached = members.live().filter(|peer| *peer == me || members.state(peer) == State::Alive).count();
    Some(Planner {
        policy,
        all,
        now: at,
        live: env.eligible_for(Duty::Certificates).map(candidate).collect(),
        is_minority: 2 * reached <= members.known_count(),
        is_newly_cut_off: 2 * reached <= members.expected_count(now_ms, CUT_OFF_MS),
        is_shared: env.state.index().namespaces.iter().nth(1).is_some(),
    })
}

/// Makes a change, and replies once it is durable.
pub(in crate::brain) fn change_certificates(env: &mut Env, request: u64, change: CertificateChange) {
    let at = env.majority_now().wall;
    #[deny(clippy::wildcard_enum_match_arm)]
    match change {
        CertificateChange::Inspected(all) => {
            env.inspections = all;
            // Nothing is written, so a full disk must not delay the reply.
            return env.cx.emit(Action::Reply { request, reply: Ok(Reply::Done) });
        }
        CertificateChange::Set { user, policy } => {
            if let Err(refusal) = set(env, &user, policy) {
                return env.cx.emit(Action::Reply { request, reply: Err(refusal) });
            }
        }
        CertificateChange::CanAnswer(types) => {
            env.write_and_apply(Kind::CHALLENGE_TYPES, "", Some(encode(&types)), Urgency::Now);
        }
        CertificateChange::Begin(order) => begin(env, at, order),
        CertificateChange::Answer { host, key_authorization } => {
            let mut own = own_orders(env, &host);
            if let Some(running) = &mut own.running {
                running.key_authorization = Some(one_line(&key_authorization));
                write(env, &host, &own);
            }
        }
        CertificateChange::End(order, how) => {
            if let Some((own, text)) = ended(env, at, &order.host, how) {
                write(env, &order.host, &own);
                text.into_iter().for_each(|text| env.note_in(&order.namespace, "certificate", order.app.clone(), text));
            }
        }
        CertificateChange::Interrupted { host } => {
            // The validation may have failed, so the order keeps counting.
            let begun = own_orders(env, &host).begun;
            if let Some((own, _)) = ended(env, at, &host, OrderEnd::Failed("its peer stopped during the order".into()))
            {
                write(env, &host, &Orders { begun, ..own });
            }
        }
        CertificateChange::Forget { host } => env.write_and_apply(Kind::ORDER, &host, None, Urgency::Ordinary),
        CertificateChange::Looked { host, addresses } => looked(env, at, &host, addresses),
        CertificateChange::Advised { host, certificate, window } => {
            advised(env, &host, Advice { at, certificate, start: window.start, end: window.end });
        }
        CertificateChange::Renew { user, namespace, hosts } => {
            if let Err(refusal) = renew(env, &user, &namespace, &hosts) {
                return env.cx.emit(Action::Reply { request, reply: Err(refusal) });
            }
        }
        CertificateChange::InUse(secrets) => {
            for (host, name) in secrets {
                let known = env.state.index().certificates.orders_of(&host).filter_map(|(_, one)| one.secret.as_ref());
                let at = known.fold(at, |at, used| at.max(used.at.saturating_add(1)));
                let own = Orders { secret: Some(UsedSecret { at, name }), ..own_orders(env, &host) };
                write(env, &host, &own);
            }
        }
        _ => unreachable!(),
    }
    env.cx.reply_when_durable(request, Reply::Done);
}

fn set(env: &mut Env, user: &str, policy: Option<AcmePolicy>) -> Result<(), RequestError> {
    let old = env.state.index().certificates.setting().cloned().unwrap_or_default();
    let text = match &policy {
        Some(policy) => {
            policy.fault().map_or(Ok(()), |(_, message)| Err(RequestError::Invalid(message)))?;
            env.require_protocol(PROTOCOL_POOL, FEATURE)?;
            format!("ACME with {} was enabled by {user}, who agreed to its terms", policy.directory)
        }
        None if old.policy.is_none() => return Ok(()),
        None => format!("ACME was disabled by {user}"),
    };
    // As with the account's secret, the later of two concurrent changes wins.
    let setting = AcmeSetting { policy, version: old.version.saturating_add(1).max(env.cx.now().wall) };
    env.write_and_apply(Kind::ACME_SETTING, "", Some(encode(&setting)), Urgency::Now);
    env.cx.note_here("acme", "cluster", text);
    Ok(())
}

fn begin(env: &mut Env, at: u64, order: Order) {
    let Order { host, challenge, policy, namespace, is_renewal, .. } = order;
    // The order must count as later than every known result, whatever the clocks say.
    let last = planner(env, env.cx.now().ms, at).and_then(|planner| {
        let failed = planner.last_failure(&host).map(|(_, failure)| failure.began_at);
        failed.or(planner.last_success(&host).map(|(_, success)| success.began_at))
    });
    let began_at = last.map_or(at, |last| at.max(last + 1));
    let mut own = Orders { namespace, is_renewal, ..own_orders_at(env, &host, &policy.directory) };
    own.running = Some(Running { began_at, challenge, key_authorization: None });
    own.begun.push(began_at);
    own.begun.drain(..own.begun.len().saturating_sub(BEGUN_MAX));
    write(env, &host, &own);
}

/// This machine's record after its order has ended, and the text of an event.
fn ended(env: &Env, at: u64, host: &str, how: OrderEnd) -> Option<(Orders, Option<String>)> {
    let mut own = own_orders(env, host);
    let Running { began_at, challenge, .. } = own.running.take()?;
    let planner = planner(env, env.cx.now().ms, at);
    let count = planner.as_ref().map_or(0, |planner| planner.failures(host)).saturating_add(1);
    let version = env.state.index().certificates.setting().map_or(0, |setting| setting.version);
    let last = planner.as_ref().and_then(|planner| planner.last_failure(host)).filter(|(_, last)| last.is_challenge);
    let earlier = last.map(|(_, last)| if last.challenge == challenge { &last.earlier } else { &last.message });
    if matches!(how, OrderEnd::Withdrawn | OrderEnd::Failed(_) | OrderEnd::Limited { .. }) {
        own.begun.pop();
    }
    let mut fail = |message: &str, is_challenge: bool, refused_until| {
        let (message, ended_at) = (one_line(message), at);
        let earlier = earlier.filter(|earlier| is_challenge && **earlier != message).cloned().unwrap_or_default();
        let text = format!("cannot obtain a certificate for {host}: {message}");
        own.failure = Some(Failure {
            began_at,
            ended_at,
            count,
            version,
            challenge,
            is_challenge,
            refused_until,
            message,
            earlier,
        });
        Some(text)
    };
    #[deny(clippy::wildcard_enum_match_arm)]
    let text = match how {
        OrderEnd::ChallengeFailed(message) => fail(&message, true, 0),
        OrderEnd::Failed(message) => fail(&message, false, 0),
        OrderEnd::Limited { message, retry_after_ms } => {
            fail(&message, false, at.saturating_add(retry_after_ms.unwrap_or(LIMITED_MS)))
        }
        OrderEnd::Withdrawn => None,
        OrderEnd::Issued { not_after } => {
            (own.success, own.failure) = (Some(Success { began_at, challenge }), None);
            if !own.is_renewal {
                own.first_issued = Some(at);
                own.domain_full_at = planner.as_ref().map_or(0, |planner| planner.domain_full_at(host));
            }
            let expiry = rfc3339(not_after);
            Some(format!("obtained a certificate for {host} with {challenge}; it expires at {expiry}"))
        }
        _ => unreachable!(),
    };
    Some((own, text))
}

/// Records a change of a host's addresses. Machines may get different answers, so each compares with its own.
fn looked(env: &mut Env, at: u64, host: &str, addresses: BTreeSet<IpAddr>) {
    let Some(planner) = planner(env, env.cx.now().ms, at) else { return };
    let addresses: BTreeSet<IpAddr> = addresses.into_iter().take(ADDRESSES_MAX).collect();
    let own = own_orders_at(env, host, &planner.policy.directory);
    let latest = planner.look(host);
    let ends_wait = latest.is_some_and(|look| look.addresses.is_empty()) && !addresses.is_empty();
    if ends_wait || own.look.as_ref().or(latest).is_none_or(|known| known.addresses != addresses) {
        let at = latest.map_or(at, |look| at.max(look.at + 1));
        let look = Some(Look { at, version: planner.version().unwrap_or(0), addresses });
        write(env, host, &Orders { look, ..own });
    }
}

fn advised(env: &mut Env, host: &str, mut advice: Advice) {
    let Some(planner) = planner(env, env.cx.now().ms, advice.at) else { return };
    let known = planner.advice(host, advice.certificate);
    if known.is_none_or(|known| (known.start, known.end) != (advice.start, advice.end)) {
        advice.at = known.map_or(advice.at, |known| advice.at.max(known.at + 1));
        let own = Orders { advice: Some(advice), ..own_orders_at(env, host, &planner.policy.directory) };
        write(env, host, &own);
    }
}

fn renew(env: &mut Env, user: &str, namespace: &str, hosts: &[String]) -> Result<(), RequestError> {
    // An older peer would let its turn pass. One that joins later only delays the renewal.
    env.check_protocol(PROTOCOL_TRUST, "a forced renewal")?;
    let directory = env.state.index().certificates.policy().map(|policy| policy.directory.clone());
    let directory = directory.ok_or_else(|| RequestError::Denied("ACME is off".into()))?;
    for host in hosts {
        let Some(version) = env.state.index().secrets.get(&host_secret(host)).map(|secret| secret.at) else { continue };
        let own = own_orders_at(env, host, &directory);
        if own.forced != Some(version) {
            write(env, host, &Orders { forced: Some(version), ..own });
            env.note_here_in(namespace, "certificate", host, format!("{user} requested a new certificate for {host}"));
        }
    }
    Ok(())
}

/// This machine's record, without what concerns another directory.
fn own_orders_at(env: &Env, host: &str, directory: &str) -> Orders {
    let own = own_orders(env, host);
    if own.directory == directory {
        return own;
    }
    Orders { directory: directory.into(), secret: own.secret, ..Orders::default() }
}

fn own_orders(env: &Env, host: &str) -> Orders {
    env.state.index().certificates.orders.get(&(host.to_string(), env.cx.me())).cloned().unwrap_or_default()
}

fn write(env: &mut Env, host: &str, orders: &Orders) {
    env.write_and_apply(Kind::ORDER, host, Some(encode(orders)), Urgency::Now);
}
