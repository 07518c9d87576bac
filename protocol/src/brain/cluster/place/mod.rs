//! Keeps this machine's `place` record and its label `site` up to date.
//!
//! - `segments`: proves which members share a network segment with this machine.
//! - `site`: derives the site of a new machine from its neighbours.
//! - `relays`: finds out which members are reachable, and keeps links to them.
//! - `plain`: proves the addresses for plain traffic, and gives up the plain paths that fail.
//! - `nearness`: finds the members that are near enough to share load.
//!
//! Nothing here runs before the driver has sent [`PlaceFact::Configured`].

mod nearness;
mod plain;
mod relays;
mod segments;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use rialto_primitives::Backoff;

use self::nearness::Nearness;
use self::plain::PlainPaths;
use self::relays::Relays;
use self::segments::Segments;
use super::Cluster;
use crate::action::Action;
use crate::base::codec::encode;
use crate::base::ids::PeerId;
use crate::brain::agent::Agent;
use crate::brain::context::Urgency;
use crate::brain::env::Env;
use crate::ledger::index::LedgerIndex;
use crate::ledger::record::Kind;
use crate::membership::State;
use crate::model::Machine;
use crate::model::place::{ENCRYPT_ALWAYS, PairMode, Place, PlaceFact};
use crate::wire::{PROTOCOL_POOL, PROTOCOL_TRUST};

/// A review reads every member's record. This many members add one ms to the pause between two reviews.
const MEMBERS_PER_MS: u64 = 10;

/// What this machine knows about its place besides the record.
#[derive(Debug, Default)]
pub(in crate::brain) struct Places {
    /// The record as the next review writes it. `None` until the driver has configured it.
    own: Option<Place>,
    /// Whether the machine's configuration has the label `site`. `None` until the machine is described.
    has_label: Option<bool>,
    contacts: Contacts,
    segments: Segments,
    relays: Relays,
    plain: PlainPaths,
    nearness: Nearness,
    /// The monotonic time of the next review, in ms.
    due_ms: Option<u64>,
    /// No review starts before this monotonic time, in ms.
    paused_until_ms: u64,
}

/// This machine's connections with other members.
#[derive(Debug, Default)]
struct Contacts {
    linked: BTreeSet<PeerId>,
    /// The members that have dialled this machine's port, with their source addresses.
    callers: BTreeMap<PeerId, IpAddr>,
    /// The id of the latest [`Action::Prove`].
    last_proof: u64,
}

impl Contacts {
    /// Has the driver dial a member at one address. Returns the id of the response.
    fn prove(&mut self, env: &mut Env, peer: PeerId, address: SocketAddr) -> u64 {
        self.last_proof += 1;
        let is_older = env.state.index().is_older(&peer);
        env.cx.emit(Action::Prove { id: self.last_proof, peer, address, is_older });
        self.last_proof
    }
}

impl Places {
    pub fn learn(&mut self, env: &Env, fact: PlaceFact) {
        #[deny(clippy::wildcard_enum_match_arm)]
        match fact {
            PlaceFact::Configured { settings, segments, port, has_loopback } => {
                let own = self.own.get_or_insert_with(|| first_place(env));
                (own.settings, own.port) = (settings, port);
                self.segments.configure(segments, has_loopback);
            }
            PlaceFact::Tunnel(tunnel) => {
                if let Some(own) = &mut self.own {
                    // A new key follows a reboot or a stop of all tasks, which is a good time to try plain paths again.
                    if own.tunnel.as_ref().zip(tunnel.as_ref()).is_some_and(|(old, new)| old.key != new.key) {
                        own.tunnelled.clear();
                    }
                    own.tunnel = tunnel;
                }
            }
            PlaceFact::Routed(routed) => self.own.iter_mut().for_each(|own| own.routed.clone_from(&routed)),
            PlaceFact::Silent(silent) => self.plain.silent = silent,
            PlaceFact::Called(callers) => self.contacts.callers = callers,
            PlaceFact::Proof { id, outcome } => {
                self.segments.proved(id, outcome);
                self.relays.dialled(id);
                self.plain.answered(id, outcome);
            }
            _ => unreachable!(),
        }
        self.review_soon();
    }

    pub fn link_changed(&mut self, peer: PeerId, up: bool) {
        if up {
            self.contacts.linked.insert(peer);
        } else {
            self.contacts.linked.remove(&peer);
        }
        self.review_soon();
    }

    /// The machine was suspended, and may have been carried to another network with the same prefix.
    pub(super) fn woke(&mut self) {
        self.segments.verify_again();
        self.review_soon();
    }

    pub(super) fn review_soon(&mut self) {
        self.due_ms = self.own.is_some().then_some(0);
    }

    /// Gives a description the label `site`, unless it has one.
    pub(super) fn label(&mut self, labels: &mut BTreeMap<String, String>) {
        self.has_label = Some(labels.contains_key(Machine::SITE_LABEL));
        if let Some(site) = self.own.as_ref().and_then(site::label_of) {
            labels.entry(Machine::SITE_LABEL.into()).or_insert(site);
        }
    }

    /// The relays to keep persistent links with.
    pub(super) fn links(&self) -> &[PeerId] {
        self.relays.links()
    }

    pub fn deadline(&self) -> Option<u64> {
        self.due_ms.map(|due_ms| due_ms.max(self.paused_until_ms))
    }
}

impl Cluster {
    /// The address at which a member of this machine's named site has answered.
    pub(crate) fn proved_address(&self, peer: &PeerId) -> Option<IpAddr> {
        self.places.plain.proved.get(peer).copied()
    }

    /// Whether a member gets the traffic of `me` only if no nearer one can take it.
    pub(crate) fn is_distant(&self, index: &LedgerIndex, me: &PeerId, peer: &PeerId) -> bool {
        let Nearness { near, distant, .. } = &self.places.nearness;
        if index.are_far(me, peer) { !near.contains(peer) } else { distant.contains(peer) }
    }

    /// Whether any member can be distant.
    pub(crate) fn spans_distances(&self, index: &LedgerIndex) -> bool {
        index.has_several_sites() || !self.places.nearness.distant.is_empty()
    }

    /// Reviews the record if something has changed or an attempt is due.
    pub(in crate::brain) fn place_tick(&mut self, env: &mut Env, agent: &mut Agent) {
        let (me, now_ms) = (env.cx.me(), env.cx.now().ms);
        if self.places.deadline().is_none_or(|due_ms| now_ms < due_ms) {
            return;
        }
        let catch_up_ms = self.catch_up_ms(env, now_ms);
        let Places { own: Some(own), has_label, contacts, segments, relays, plain, nearness, .. } = &mut self.places
        else {
            return;
        };
        let index = env.state.index();
        let needs_tunnel = index.needs_tunnel(me, |peer| env.peers.members().state(peer) <= State::Suspect);
        let proof_ms = segments.review(env, own, contacts, needs_tunnel);
        let relay_ms = relays.review(env, own, contacts, needs_tunnel);
        let plain_ms = plain.review(env, own, contacts, needs_tunnel);
        let near_ms = nearness.publish(env, own);
        *own = std::mem::take(own).bounded();
        // The label comes first. Otherwise a neighbour could see a shared segment with another site, and start a tunnel.
        if *has_label == Some(false) {
            site::write_label(env, agent, own);
        }
        if env.state.index().places.get(&me).map(AsRef::as_ref) != Some(&*own) {
            env.write_and_apply(Kind::PLACE, "", Some(encode(own)), Urgency::Now);
        }
        nearness.derive(env);
        let features = [(PROTOCOL_POOL, feature_in_use(env, own)), (PROTOCOL_TRUST, guard_in_use(env, own, plain))];
        let mut floor_ms = None;
        for (protocol, feature) in features.into_iter().filter_map(|(protocol, feature)| Some((protocol, feature?))) {
            // A peer that has just started may not know all older members yet.
            if catch_up_ms > 0 {
                floor_ms = Some(now_ms + catch_up_ms);
            } else if env.check_protocol(protocol, feature).is_ok() {
                env.raise_floor(protocol, feature);
            }
        }
        self.places.due_ms = [proof_ms, relay_ms, plain_ms, near_ms, floor_ms].into_iter().flatten().min();
        self.places.paused_until_ms = now_ms + env.state.index().machines.len() as u64 / MEMBERS_PER_MS;
        self.publish_links(env);
    }
}

/// The record of the previous run, or else a new one. It must be called before this run describes the machine.
fn first_place(env: &Env) -> Place {
    let (index, me) = (env.state.index(), env.cx.me());
    if let Some(held) = index.places.get(&me) {
        return Place::clone(held);
    }
    let is_upgraded = index.machines.contains_key(&me);
    let has_default_site = is_upgraded || env.cx.config().founding.is_some();
    build!(Place { is_upgraded, site: has_default_site.then(|| Machine::DEFAULT_SITE.into()), ..Place::default() })
}

/// The feature of this machine that must keep older peers from joining, unless they are kept out already.
fn feature_in_use(env: &Env, own: &Place) -> Option<&'static str> {
    if own.site.is_none() || env.state.floor().is_some_and(|floor| floor.protocol >= PROTOCOL_POOL) {
        return None;
    }
    if own.settings.encrypts_always {
        return Some(ENCRYPT_ALWAYS);
    }
    let (index, me) = (env.state.index(), env.cx.me());
    let is_encrypted = |(peer, _): (&PeerId, _)| index.pair_mode(&me, peer) == PairMode::Encrypted;
    (own.tunnel.is_some() && index.others(me).any(is_encrypted)).then_some("encryption between sites")
}

/// Like [`feature_in_use`], if a peer of protocol 4 would put one of this machine's pairs back on a public or failed
/// path.
fn guard_in_use(env: &Env, own: &Place, plain: &PlainPaths) -> Option<&'static str> {
    let (index, me) = (env.state.index(), env.cx.me());
    if !index.guards_plain_paths() || env.state.floor().is_some_and(|floor| floor.protocol >= PROTOCOL_TRUST) {
        return None;
    }
    if !own.tunnelled.is_empty() {
        return Some("the tunnel in place of a failed plain path");
    }
    let is_diverted = |(peer, _): (&PeerId, _)| match plain.proved.get(peer) {
        Some(ip) => index.all_addresses(peer).first().is_some_and(|first| first.ip() != *ip),
        None => {
            let is_chosen = |place: &Place| place.settings.encrypts_always;
            let is_named = index.is_plain_by_name(&me, peer) && !index.are_far(&me, peer);
            is_named
                && index.pair_mode(&me, peer).uses_tunnel()
                && !is_chosen(own)
                && !index.place(peer).is_some_and(is_chosen)
        }
    };
    (own.settings.site.is_some() && index.others(me).any(is_diverted))
        .then_some("keeping plain traffic off public addresses")
}

/// Whether a member's daemon should answer.
fn is_running(env: &Env, peer: &PeerId) -> bool {
    let is_away = |machine: &Machine| machine.switched_off || machine.restarting_until.is_some();
    env.peers.members().state(peer) == State::Alive
        && !env.state.index().machines.get(peer).is_some_and(|one| is_away(one))
}

/// Orders the members by the time of their admission.
fn seniority(env: &Env, peer: &PeerId) -> (u64, PeerId) {
    (env.state.index().admissions.get(peer).map_or(u64::MAX, |(_, admission)| admission.at), *peer)
}

/// The wait after this many attempts, in ms: half a second, and then four times longer each time, up to ten minutes.
fn backoff_ms(attempts: u32) -> u64 {
    Backoff::from_ms(500, 600_000).with_factor(4).delay_ms(attempts.saturating_sub(1))
}
