//! Resolves the names that depend on which task asks: those of the services on its networks.
//!
//! A task's resolver may append a search domain to such a name or send it as it is. Both forms get the same answer,
//! because musl never searches for a name that has a dot.

use std::net::{IpAddr, Ipv4Addr};

use hickory_proto::rr::Name;
use rialto_protocol::base::ids::ClaimId;
use rialto_protocol::view::View;

use super::zone::{self, Lookup, ZoneName};

/// The zone, as the end of a name.
const SUFFIX: &str = ".rialto.internal";

/// The result of looking up a name for a task.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TaskLookup {
    /// The name is answered like this name of the zone.
    Answered(ZoneName, Lookup),
    /// The name means the same to the task as to any other client.
    Common,
    /// Like `Common`, but a name outside the cluster goes to the servers of the task's service.
    Elsewhere(OwnServers),
}

/// The name servers that a task has from the key `dns`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OwnServers {
    pub claim: ClaimId,
    pub addresses: Vec<IpAddr>,
}

/// Converts a name to lower-case text. Returns `None` if no service can have the name.
pub fn text_of(name: &Name) -> Option<String> {
    let labels = name.iter().map(|label| std::str::from_utf8(label).ok().filter(|label| !label.contains('.')));
    Some(labels.collect::<Option<Vec<_>>>()?.join(".").to_ascii_lowercase())
}

/// Looks up a name for the task that has `address`.
pub fn find(view: View<'_>, address: Ipv4Addr, name: &str) -> TaskLookup {
    let Some(client) = view.name_client(address) else { return TaskLookup::Common };
    let app = &client.task.app.name;
    let missing = TaskLookup::Answered(ZoneName::Nothing, Lookup::Nothing);
    let in_app = |short: &str| {
        let endpoints = view.resolve_for(&client.task, short)?;
        let place = ZoneName::Service { app: app.clone(), service: short.into() };
        Some(TaskLookup::Answered(place, Lookup::Endpoints(endpoints)))
    };
    let is_hidden = |short: &str| view.is_hidden_from(&client.task, short.rsplit('.').next().unwrap_or(short));
    if let Some(inner) = name.strip_suffix(SUFFIX) {
        let Some(short) = inner.strip_suffix(app.as_str()).and_then(|rest| rest.strip_suffix('.')) else {
            return TaskLookup::Common;
        };
        // The zone would answer with the aliases and host names of all networks.
        let is_missing = || is_hidden(short) || (!short.contains('.') && view.endpoints(app, short).is_none());
        return in_app(short).unwrap_or_else(|| if is_missing() { missing } else { TaskLookup::Common });
    }
    let in_zone = |inner: &str| {
        let place = zone::place_of(&inner.split('.').collect::<Vec<_>>());
        let found = zone::find(view, &place);
        matches!(found, Lookup::Endpoints(_) | Lookup::Address(_)).then_some(TaskLookup::Answered(place, found))
    };
    let searched = || {
        let below_app = (name.contains('.') && !is_hidden(name)).then(|| format!("{name}.{app}"));
        below_app.and_then(|inner| in_zone(&inner)).or_else(|| in_zone(name))
    };

    // The machine's servers would give a task on internal networks a channel to the outside. Its own servers are
    // subject to its network's rules.
    let outside = || match client.dns.is_empty() {
        false => TaskLookup::Elsewhere(OwnServers { claim: client.claim, addresses: client.dns.clone() }),
        true if client.is_internal => missing,
        true => TaskLookup::Common,
    };
    in_app(name).or_else(searched).unwrap_or_else(outside)
}
