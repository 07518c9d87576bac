//! Stops the tasks that mount a service's files before that service.

use super::Agent;
use super::order::{is_drain, stop_ms};
use crate::brain::env::Env;
use crate::brain::rules::file_servers::{self, Client};
use crate::brain::rules::stop_order::is_unwanted;
use crate::ledger::Document;
use crate::membership::State;
use crate::wire::StopReason;

/// The time that a client gets to write its cached data to the server, in ms.
const FLUSH_MS: u64 = 300_000;

/// The clients that a stop of a service's task may strand. After other kinds of stop, a replacement serves them.
pub(super) fn clients_at_risk<'a>(env: &'a Env, server: &Document, name: &str, why: StopReason) -> Vec<Client<'a>> {
    let can_serve = server.known_service(name).is_some_and(|one| one.address.is_some() && !one.is_batch());
    match why {
        StopReason::Unwanted | StopReason::Draining if can_serve => file_servers::clients_of(env, &server.app, name),
        _ => Vec::new(),
    }
}

impl Agent {
    /// Stops the tasks whose file server is stopped or removed. They start again when it is back.
    pub(super) fn leave_lost_servers(&mut self, env: &mut Env) {
        let mut stops = Vec::new();
        for mine in self.bidder.mounting() {
            let lost = mine.spec.as_ref().and_then(|spec| file_servers::lost_server(env, spec));
            let Some((app, service)) = lost else { continue };
            let document = env.state.documents().get(&mine.claim.task.app);
            // The steward stops an unwanted task, after the tasks that depend on it.
            if !document.is_some_and(|document| is_unwanted(env, document, &mine.claim)) {
                stops.push((mine.claim.id, format!("its file server {app}.{service} was stopped or removed")));
            }
        }
        for (id, reason) in stops {
            self.stop_claim_because(env, id, StopReason::Readdressed, &reason);
        }
    }

    /// The time in which the clients of a service can end, in ms. `None` if none is about to.
    pub(super) fn clients_end_within(&self, env: &Env, server: &Document, name: &str, why: StopReason) -> Option<u64> {
        let is_gone = file_servers::address_of(env, &server.app, name).is_none();
        let is_ending = |Client { document, entry, .. }: &&Client| {
            let is_leaving = is_gone || is_drain(env, why) && self.is_drained(env, entry);
            env.peers.members().state(&entry.owner) <= State::Suspect
                && (is_leaving || self.is_ending(env, document, &entry.claim))
        };
        let clients = clients_at_risk(env, server, name, why);
        clients.iter().filter(is_ending).map(|client| stop_ms(client.service).saturating_add(FLUSH_MS)).max()
    }
}
