//! Writes the records of floating addresses.

use std::net::{Ipv4Addr, SocketAddr};

use crate::action::Action;
use crate::base::codec::encode;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::effect::{Reply, RequestError};
use crate::ledger::record::Kind;
use crate::model::Ranges;
use crate::model::floating::{ADDRESSES_MAX, FEATURE, FloatingChange, Listing, Report, address_fault};
use crate::wire::PROTOCOL_POOL;

pub(in crate::brain) fn change_floating(env: &mut Env, request: u64, address: Ipv4Addr, change: FloatingChange) {
    #[deny(clippy::wildcard_enum_match_arm)]
    let result = match change {
        FloatingChange::Add { user } => add(env, address, &user),
        FloatingChange::Remove { user } => remove(env, address, &user),
        FloatingChange::Report(report) => {
            // A full disk must not keep the holder from renewing the address.
            write_report(env, address, report);
            return env.cx.emit(Action::Reply { request, reply: Ok(Reply::Done) });
        }
        _ => unreachable!(),
    };
    match result {
        Ok(()) => env.cx.reply_when_durable(request, Reply::Done),
        Err(refusal) => env.cx.emit(Action::Reply { request, reply: Err(refusal) }),
    }
}

fn add(env: &mut Env, address: Ipv4Addr, user: &str) -> Result<(), RequestError> {
    let all = &env.state.index().floating;
    if all.is_listed(address) {
        return Ok(());
    }
    address_fault(address).or_else(|| clash(env, address)).map_or(Ok(()), |why| Err(RequestError::Invalid(why)))?;
    if all.addresses().count() >= ADDRESSES_MAX {
        let message = format!("the cluster has {ADDRESSES_MAX} floating addresses, its limit; remove one first");
        return Err(RequestError::Denied(message));
    }
    env.require_protocol(PROTOCOL_POOL, FEATURE)?;
    write_listing(env, address, false);
    env.cx.note_here("address", address.to_string(), format!("floating address {address} was added by {user}"));
    Ok(())
}

fn remove(env: &mut Env, address: Ipv4Addr, user: &str) -> Result<(), RequestError> {
    if !env.state.index().floating.is_listed(address) {
        return Err(RequestError::NotFound(format!("floating address {address}")));
    }
    write_listing(env, address, true);
    env.cx.note_here("address", address.to_string(), format!("floating address {address} was removed by {user}"));
    Ok(())
}

/// Describes a member's use of the address, if there is one.
fn clash(env: &Env, address: Ipv4Addr) -> Option<String> {
    let index = env.state.index();
    index.machines.iter().filter(|(peer, _)| !index.departed.contains_key(peer)).find_map(|(peer, machine)| {
        let is_advertised = |at: &String| at.parse::<SocketAddr>().is_ok_and(|at| at.ip() == address);
        let is_own = machine.addresses.iter().any(is_advertised)
            || index.listeners.get(peer).is_some_and(|listeners| listeners.addresses.contains(&address));
        let ranges = machine.network.map(|network| Ranges::new(network.range, index.overflow_setting(peer).range));
        let what = match ranges {
            _ if is_own => format!("an address of the machine {}", machine.name),
            Some(ranges) if ranges.contains(address) => "in the address range of tasks".into(),
            _ => return None,
        };
        Some(format!("{address} is {what}; choose an unused address of the machines' network"))
    })
}

fn write_listing(env: &mut Env, address: Ipv4Addr, removed: bool) {
    let version = env.state.index().floating.listing(address).map_or(0, |old| old.version).saturating_add(1);
    let value = encode(&Listing { version, removed });
    env.write_and_apply(Kind::FLOATING_ADDRESS, &address.to_string(), Some(value), Urgency::Now);
}

fn write_report(env: &mut Env, address: Ipv4Addr, report: Option<Report>) {
    let before = env.state.index().floating.report(address, &env.cx.me());
    if before == report.as_ref() {
        return;
    }
    let holds = report.as_ref().is_some_and(|report| report.holds);
    if holds != before.is_some_and(|before| before.holds) {
        let (machine, verb) = (env.state.machine_name(&env.cx.me()), if holds { "took" } else { "gave up" });
        env.cx.note_here("address", address.to_string(), format!("{machine} {verb} floating address {address}"));
    }
    env.write_and_apply(Kind::FLOATING_REPORT, &address.to_string(), report.as_ref().map(encode), Urgency::Now);
}
