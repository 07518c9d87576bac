//! Finds the members that other sites can dial, and chooses those to keep persistent links with.
//!
//! The tunnel needs the key in a machine's record, and that record travels over the mesh. Each machine therefore keeps
//! direct links that do not depend on the tunnel.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use super::{Contacts, backoff_ms};
use crate::base::ids::PeerId;
use crate::base::order::OrderBy;
use crate::brain::env::Env;
use crate::ledger::index::places::distance;
use crate::membership::State;
use crate::model::place::{Place, Reach, is_private};

/// The number of relays that a machine wants.
const RELAYS: usize = 2;
/// How long a link to a candidate may take before the next candidates are tried, in ms.
const LINK_MS: u64 = 10_000;
/// The minimum interval between two dials, in ms.
const DIAL_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct Relays {
    links: Vec<PeerId>,
    /// The number of candidates that were passed over.
    passed: usize,
    /// The monotonic time at which the candidates without a link are passed over, in ms.
    pass_ms: Option<u64>,
    /// How often each member was dialled, so that it finds out whether it is reachable.
    dials: BTreeMap<PeerId, usize>,
    /// The number of dials that were not the first to a public address.
    long_shots: u32,
    /// The id of the dial in flight.
    flight: Option<u64>,
    /// The monotonic time of the latest dial, in ms.
    dialled_ms: Option<u64>,
}

impl Relays {
    pub fn links(&self) -> &[PeerId] {
        &self.links
    }

    pub fn dialled(&mut self, id: u64) {
        self.flight.take_if(|flight| *flight == id);
    }

    /// Returns the time at which it has more to do.
    pub fn review(
        &mut self,
        env: &mut Env,
        own: &mut Place,
        contacts: &mut Contacts,
        needs_tunnel: bool,
    ) -> Option<u64> {
        let (links, dial_ms) = if needs_tunnel {
            let calls = contacts.callers.iter().map(|(peer, from)| reach_of_call(env, own, peer, *from));
            own.reach = calls.fold(own.reach, Reach::max);
            (self.choose_links(env, own, contacts), self.dial(env, own, contacts))
        } else {
            self.pass_ms = None;
            (Vec::new(), None)
        };
        if self.links != links {
            self.links = links;
            env.dirty.mark_links();
        }
        self.pass_ms.into_iter().chain(dial_ms).min()
    }

    /// The tunnel's relays, and a candidate for each that is missing or has no link. Liveness plays no part: a machine
    /// that is cut off considers all others down.
    fn choose_links(&mut self, env: &Env, own: &Place, contacts: &Contacts) -> Vec<PeerId> {
        let (index, me, now_ms) = (env.state.index(), env.cx.me(), env.cx.now().ms);
        let is_other = |peer: &PeerId| *peer != me && !index.departed.contains_key(peer);
        let is_linked = |peer: &PeerId| contacts.linked.contains(peer);
        let mut links: Vec<PeerId> =
            own.tunnel.iter().flat_map(|one| one.relays.iter().copied()).filter(is_other).collect();
        let mut candidates = index.relay_candidates(me);
        if candidates.is_empty() {
            // This machine has reached its inviter, which finds out in a moment that it is reachable.
            candidates.extend(index.admissions.get(&me).map(|(inviter, _)| *inviter));
        }
        candidates.retain(|peer| is_other(peer) && !links.contains(peer));
        let (linked, mut waiting): (Vec<PeerId>, Vec<PeerId>) = candidates.into_iter().partition(is_linked);
        let missing = RELAYS.saturating_sub(links.iter().filter(|peer| is_linked(peer)).count());
        links.extend(linked.iter().take(missing));
        let missing = missing.saturating_sub(linked.len());
        if missing == 0 || waiting.len() <= missing {
            (self.passed, self.pass_ms) = (0, None);
        } else {
            if self.pass_ms.take_if(|pass_ms| *pass_ms <= now_ms).is_some() {
                self.passed += missing;
            }
            self.pass_ms.get_or_insert(now_ms + LINK_MS);
            let first = self.passed % waiting.len();
            waiting.rotate_left(first);
        }
        links.extend(waiting.into_iter().take(missing));
        links
    }

    /// Dials a member that may be reachable, while the tunnel lacks a relay. Returns the time of the next dial.
    fn dial(&mut self, env: &mut Env, own: &Place, contacts: &mut Contacts) -> Option<u64> {
        if self.flight.is_some() || own.tunnel.as_ref().is_some_and(|tunnel| tunnel.relays.len() >= RELAYS) {
            return None;
        }
        let (index, me, now_ms) = (env.state.index(), env.cx.me(), env.cx.now().ms);
        self.dials.retain(|peer, _| !index.departed.contains_key(peer));
        let targets = index.others(me).filter_map(|(peer, machine)| {
            index.place(peer).filter(|place| place.reach == Reach::Local && !place.settings.never_relays)?;
            if env.peers.members().state(peer) > State::Suspect || !index.pair_mode(&me, peer).uses_tunnel() {
                return None;
            }
            let addresses = machine.addresses.iter().filter_map(|address| address.parse::<SocketAddr>().ok());
            let mut addresses: Vec<_> = addresses.filter(|address| !is_on_own_prefix(own, address.ip())).collect();
            addresses.order_by_key(|address| is_private(address.ip()));
            let dials = self.dials.get(peer).copied().unwrap_or(0);
            let address = *addresses.get(dials.checked_rem(addresses.len())?)?;
            Some((dials, is_private(address.ip()), distance(&me, peer), *peer, address))
        });
        let (dials, is_inside, _, peer, address) = targets.min()?;
        let is_long_shot = dials > 0 || is_inside;
        let wait_ms = if is_long_shot { backoff_ms(self.long_shots).max(DIAL_MS) } else { DIAL_MS };
        if let Some(due_ms) = self.dialled_ms.map(|ms| ms + wait_ms).filter(|due_ms| now_ms < *due_ms) {
            return Some(due_ms);
        }
        self.dials.insert(peer, dials + 1);
        self.long_shots = self.long_shots.saturating_add(is_long_shot.into());
        (self.flight, self.dialled_ms) = (Some(contacts.prove(env, peer, address)), Some(now_ms));
        None
    }
}

fn is_on_own_prefix(own: &Place, address: IpAddr) -> bool {
    own.segments.iter().any(|segment| segment.contains(address))
}

/// What a member's call from this address shows. A neighbour's call shows nothing.
fn reach_of_call(env: &Env, own: &Place, caller: &PeerId, from: IpAddr) -> Reach {
    let index = env.state.index();
    let Some(theirs) = index.place(caller) else { return Reach::Local };
    let is_neighbour = is_on_own_prefix(own, from) && is_on_own_prefix(theirs, from);
    if is_neighbour || !index.pair_mode(&env.cx.me(), caller).uses_tunnel() {
        Reach::Local
    } else if is_private(from) {
        Reach::Private
    } else {
        Reach::Public
    }
}
