//! What this machine knows about the routes to one peer, and which of them carries its traffic.
//!
//! Only an answered probe proves a route. Received traffic does not, because a route can work in one direction alone.

use std::net::{IpAddr, SocketAddr};

use crate::width::Width;
use crate::{Hop, Id, Link, MS, Micros, SECOND, Status};

/// While packets are sent, probes follow them at this interval.
pub(crate) const CHECK: Micros = 500 * MS;
/// A direct route fails after this time without an answer. With `CHECK`, that is two seconds of unanswered traffic.
const DIRECT_LIMIT: Micros = 1_500 * MS;
/// The limit for a relayed route, and for a direct one that is in doubt.
const SHORT_LIMIT: Micros = 750 * MS;
/// The round trip that is assumed before the first answer.
const FIRST_ROUND_TRIP: Micros = 200 * MS;
/// A longer sample comes from a stalled process, and would delay the detection of failures.
const MAX_ROUND_TRIP: Micros = 5 * SECOND;
/// A peer without any route counts as silent after this time.
const FIRST_LIMIT: Micros = 3 * SECOND;
/// A private network wins over a public one that is faster by less than this. Providers charge for public traffic.
const PRIVATE_BONUS: Micros = 10 * MS;
/// What a route has shown is outdated after two keepalives.
pub(crate) const OUTDATED: Micros = 35 * SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    Direct(Link),
    Relay(Id),
}

impl Via {
    /// A working route of a lower rank always wins.
    pub fn rank(self) -> u8 {
        match self {
            Via::Direct(Link::Udp(_)) => 0,
            Via::Direct(Link::Tcp(_)) => 1,
            Via::Relay(_) => 2,
        }
    }

    /// What is added to the round trip in a comparison of routes.
    fn toll(self) -> Micros {
        match self.endpoint().map(|endpoint| endpoint.ip()) {
            Some(IpAddr::V4(ip)) if ip.is_private() => 0,
            Some(IpAddr::V6(ip)) if ip.is_unique_local() => 0,
            _ => PRIVATE_BONUS,
        }
    }

    pub fn is_tcp(self) -> bool {
        matches!(self, Via::Direct(Link::Tcp(_)))
    }

    pub fn link(self) -> Option<Link> {
        match self {
            Via::Direct(link) => Some(link),
            Via::Relay(_) => None,
        }
    }

    pub fn relay(self) -> Option<Id> {
        match self {
            Via::Direct(_) => None,
            Via::Relay(relay) => Some(relay),
        }
    }

    pub fn endpoint(self) -> Option<SocketAddr> {
        match self {
            Via::Direct(Link::Udp(address)) => Some(address),
            _ => None,
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Route {
    pub via: Via,
    /// Identifies the route in probes. Their answers may arrive on another link.
    pub number: u32,
    /// The address of a connection that this machine opened.
    pub dialled: Option<SocketAddr>,
    pub round_trip: Micros,
    /// The smallest sample, which measures distance without the load.
    pub least: Micros,
    /// When the last probe left.
    pub probed: Option<Micros>,
    /// When the first probe without an answer left.
    pub asked: Option<Micros>,
    /// When the last answered probe left.
    pub confirmed: Option<Micros>,
    /// When an authenticated packet last arrived.
    pub heard: Option<Micros>,
    /// When either end last had it as its current route, or when it was added.
    pub chosen: Micros,
    pub width: Width,
}

impl Route {
    pub fn new(via: Via, number: u32, estimate: Option<Micros>, now: Micros) -> Route {
        let (round_trip, least) = (estimate.unwrap_or(FIRST_ROUND_TRIP), Micros::MAX);
        let (dialled, probed, asked, confirmed, heard) = Default::default();
        Route {
            via,
            number,
            dialled,
            round_trip,
            least,
            probed,
            asked,
            confirmed,
            heard,
            chosen: now,
            width: Width::UNTRIED,
        }
    }

    pub fn answered(&mut self, sent: Micros, now: Micros) {
        let sample = (now - sent).min(MAX_ROUND_TRIP);
        self.round_trip = if self.confirmed.is_some() { self.round_trip.midpoint(sample) } else { sample };
        self.least = self.least.min(sample);
        self.confirmed = self.confirmed.max(Some(sent));
        self.asked = self.asked.filter(|&asked| asked > sent);
    }

    /// The last sign of use. Probes alone keep no TCP connection open.
    pub fn active(&self) -> Micros {
        if self.via.is_tcp() { self.chosen } else { self.heard.max(self.probed).unwrap_or(0).max(self.chosen) }
    }
}

/// The time after which a probe or an initiation counts as lost.
pub(crate) fn retry_after(round_trip: Micros) -> Micros {
    (round_trip * 3 / 2).max(250 * MS)
}

/// Whether `time` lies less than `span` before `now`.
pub(crate) fn within(time: Option<Micros>, span: Micros, now: Micros) -> bool {
    time.is_some_and(|time| now < time + span)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// One probe was lost. The first round tries only known routes and relays.
    Suspicion,
    /// This machine punches, and asks the peer to do the same.
    Call,
    /// The peer asked for it.
    Reply,
}

/// Rounds of probes on every possible route.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Search {
    pub reason: Reason,
    pub rounds: u32,
    /// The time of the last round. Without one, a round is due.
    pub last: Option<Micros>,
    /// From this time on, TCP is tried as well.
    pub dial_at: Micros,
}

#[derive(Debug, Default)]
pub(crate) struct Pair {
    pub routes: Vec<Route>,
    pub current: Option<Via>,
    /// Since when there has been no current route.
    pub lacking: Micros,
    pub search: Option<Search>,
    /// When the last search began.
    pub searched: Option<Micros>,
    /// When a path that is not direct over UDP is searched again.
    pub punch_at: Micros,
    /// The addresses in the peer's last call. They are newer than its record.
    pub told: Vec<SocketAddr>,
    /// The last sign, other than silence, that the current route has broken.
    pub doubted: Option<Micros>,
    /// A probe on the current route is due at once.
    pub check: bool,
    /// Packets have left since the last such probe.
    pub unchecked: bool,

    /// Whether the session has carried a packet from the peer.
    pub session: bool,
    /// The time of the last handshake, unless the peer may have forgotten it.
    pub keyed: Option<Micros>,
    pub initiated: Option<Micros>,
    pub attempts: u32,

    /// Traffic or a request needs the session until then.
    pub needed: Micros,
    /// The session is needed until then because the peer relays, or might.
    pub serving: Micros,
    pub sent: Option<Micros>,
    /// The last task packet that was looked at, and its hop.
    pub received: Option<(Micros, Hop)>,
    pub heard: Option<Micros>,

    /// Whether the peer could relay: its current route is direct and proved.
    pub usable: bool,
    /// The address at which the peer sees this machine.
    pub seen: Option<SocketAddr>,
    /// Its entry in the timers.
    pub wake: Option<Micros>,
}

impl Pair {
    pub fn route(&self, via: Via) -> Option<&Route> {
        self.routes.iter().find(|route| route.via == via)
    }

    pub fn current(&self) -> Option<&Route> {
        self.route(self.current?)
    }

    pub fn retry(&self) -> Micros {
        retry_after(self.current().map_or(FIRST_ROUND_TRIP, |route| route.round_trip))
    }

    /// How long the known routes get to show life before a connection is dialled.
    pub fn dial_delay(&self) -> Micros {
        SECOND.max(2 * self.retry())
    }

    /// When the probe on the current route counts as lost.
    pub fn overdue_at(&self) -> Option<Micros> {
        Some(self.current()?.asked? + self.retry())
    }

    /// When the current route counts as failed, unless an answer arrives.
    pub fn fails_at(&self) -> Option<Micros> {
        let route = self.current()?;
        let asked = route.asked?;
        let short = route.via.relay().is_some() || within(self.doubted, SECOND, asked);
        Some(asked + if short { SHORT_LIMIT.max(3 * route.round_trip) } else { DIRECT_LIMIT.max(4 * route.round_trip) })
    }

    /// There is no route, or its probe is overdue.
    pub fn troubled(&self, now: Micros) -> bool {
        self.current.is_none() || self.overdue_at().is_some_and(|at| at <= now)
    }

    pub fn failed(&self, now: Micros) -> bool {
        self.fails_at().is_some_and(|at| at <= now)
    }

    /// The rank of the current route, if it is proved and not in trouble.
    pub fn healthy(&self, now: Micros) -> Option<u8> {
        self.current().filter(|route| route.confirmed.is_some() && !self.troubled(now)).map(|route| route.via.rank())
    }

    /// Starts a search, or starts the running one over.
    pub fn start_search(&mut self, reason: Reason, now: Micros) {
        let dial_at = self.search.map_or(now + self.dial_delay(), |search| search.dial_at);
        let calling = self.search.is_some_and(|search| search.reason == Reason::Call);
        self.search =
            Some(Search { reason: if calling { Reason::Call } else { reason }, rounds: 0, last: None, dial_at });
        self.searched = Some(now);
        // The two ends take turns to call. A router that gives its port to an early packet lets only one order succeed.
        match reason {
            Reason::Call => self.punch_at = now + 60 * SECOND,
            Reason::Reply => self.punch_at = now + 55 * SECOND,
            Reason::Suspicion => {}
        }
    }

    /// Ends the back-off of the search and of the handshake.
    pub fn hurry(&mut self) {
        (self.initiated, self.attempts) = (None, 0);
        if let Some(search) = &mut self.search {
            search.last = None;
        }
    }

    /// Takes a route that has no recent answer yet, and asks for one.
    pub fn adopt(&mut self, via: Via) {
        (self.current, self.check, self.doubted) = (Some(via), true, None);
        if let Some(route) = self.routes.iter_mut().find(|route| route.via == via) {
            (route.asked, route.confirmed) = (None, None);
        }
    }

    /// Takes a route that has just answered, if it is clearly better.
    pub fn prefer(&mut self, route: Route) {
        let better = self.current().is_none_or(|current| {
            let cost = if current.confirmed.is_some() { current.round_trip + current.via.toll() } else { Micros::MAX };
            (route.via.rank(), route.round_trip * 4 / 3 + MS + route.via.toll()) < (current.via.rank(), cost)
        });
        if better && route.asked.is_none() {
            (self.current, self.doubted) = (Some(route.via), None);
        }
    }

    /// Leaves a failed route for the best one that has answered since its trouble began.
    pub fn fail_over(&mut self, now: Micros) {
        let Some(asked) = self.current().and_then(|route| route.asked).filter(|_| self.failed(now)) else { return };
        let answering = |route: &&Route| {
            route.confirmed >= Some(asked) && route.asked.is_none_or(|at| now < at + retry_after(route.round_trip))
        };
        if let Some(best) =
            self.routes.iter().filter(answering).min_by_key(|route| (route.via.rank(), route.round_trip))
        {
            (self.current, self.doubted) = (Some(best.via), None);
            self.start_search(Reason::Call, now);
        }
    }

    pub fn status(&self, tcp: bool, now: Micros) -> Status {
        match self.current() {
            None if now >= self.lacking + FIRST_LIMIT => Status::Silent,
            // A relayed route fails after two lost probes, so that traffic moves soon. The report waits for one more.
            Some(_) if self.fails_at().is_some_and(|at| at + self.retry() <= now) => Status::Silent,
            Some(&Route { via, round_trip, confirmed, .. }) if within(confirmed, OUTDATED, now) => {
                Status::Working { relay: via.relay(), tcp, endpoint: via.endpoint(), round_trip }
            }
            _ => Status::Untried,
        }
    }
}
