//! The key and the WireGuard sessions. Only this module uses `boringtun`.
//!
//! A session exists only while a member is in use, because it takes about 10 kB.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use boringtun::noise::errors::WireGuardError;
use boringtun::noise::handshake::parse_handshake_anon;
use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::noise::{Packet, Tunn, TunnResult};
use boringtun::x25519::{PublicKey, StaticSecret};
use nix::errno::Errno;
use nix::libc;
use rialto_paths::{Id, Micros};

use super::SECOND;
use super::tally::Reason;
use crate::table::Key;
use crate::wire::DATAGRAM_MAX;

/// The bytes that encryption adds to a packet.
pub(super) const OVERHEAD: usize = 32;
/// WireGuard pads a packet to a multiple of this, which hides its exact length. The library leaves that to its user.
pub(super) const PADDING: usize = 16;
/// The longest message of a handshake.
const HANDSHAKE_MAX: usize = 148;
/// Beyond this many initiations in a second, a sender must prove its address with a cookie.
const COOKIES_ABOVE: u64 = 100;
/// The most initiations in a second for which keys are computed. Strangers get half, because a removed member knows the key.
const INITIATIONS_MAX: u32 = 1_000;
/// The share of one address of a stranger, or of one IPv6 network, while cookies prove it.
const INITIATIONS_PER_ADDRESS_MAX: u32 = 50;
/// An initiation arrives on several paths. Within this time, its copies are no replays.
const COPIES_WITHIN: Micros = 2 * SECOND;
const RECENT_MAX: usize = 256;
/// The receiver's index in a message names the session with its upper 24 bits.
const INDEX_SHIFT: u32 = 8;

/// What is known about a message's sender before it is authenticated.
#[derive(Clone, Copy)]
pub(super) struct Sender {
    pub remote: IpAddr,
    /// Whether no member has authenticated itself on the link.
    pub is_stranger: bool,
    /// The machine that the relay header names.
    pub source: Option<Id>,
}

/// The content of a message.
pub(super) enum Opened<'a> {
    /// An IPv4 packet.
    Packet(Id, &'a [u8]),
    Keepalive(Id),
    /// These two have the reply for the member.
    Initiation(Id, &'a [u8]),
    Response(Id, &'a [u8]),
    /// A member's initiation that is older than its last one. It is a replay, or the member's clock was set back.
    Stale(Id),
    /// The cookie with which the sender must try again.
    Refused(&'a [u8]),
    Nothing,
}

pub(super) struct Session {
    peer: Id,
    tunn: Tunn,
}

impl Session {
    /// `message` has the [`sealed_length`] of `packet`, which is at most [`DATAGRAM_MAX`].
    pub fn seal(&mut self, packet: &[u8], message: &mut [u8]) {
        if packet.len().is_multiple_of(PADDING) {
            self.tunn.encapsulate(packet, message);
        } else {
            let mut padded = [0; DATAGRAM_MAX];
            padded[..packet.len()].copy_from_slice(packet);
            self.tunn.encapsulate(&padded[..message.len() - OVERHEAD], message);
        }
    }

    fn is_established(&self) -> bool {
        self.tunn.time_since_last_handshake().is_some()
    }

    /// The library's clock advances only with its timers, which [`Sessions::each_second`] runs only when established.
    fn prepare_handshake(&mut self) -> &mut Tunn {
        if !self.is_established() {
            self.tunn.update_timers(&mut [0; HANDSHAKE_MAX]);
        }
        &mut self.tunn
    }
}

pub(super) struct Sessions {
    secret: StaticSecret,
    public: PublicKey,
    /// It sees each initiation before any key is computed. The sessions would count it again, so theirs has no limit.
    limiter: RateLimiter,
    unlimited: Arc<RateLimiter>,
    initiations: u32,
    by_address: BTreeMap<IpAddr, u32>,
    /// The `mac1` fields of the initiations that were accepted lately.
    recent: VecDeque<([u8; 16], Micros)>,
    keys: BTreeMap<Id, Key>,
    indexes: BTreeMap<Id, u32>,
    sessions: BTreeMap<u32, Box<Session>>,
    last_index: u32,
}

impl Sessions {
    /// Creates a key unless it is given one.
    pub fn new(secret: Option<[u8; 32]>) -> io::Result<Self> {
        let secret = StaticSecret::from(secret.map_or_else(random, Ok)?);
        let public = PublicKey::from(&secret);
        let (limiter, unlimited) =
            (RateLimiter::new(&public, COOKIES_ABOVE), RateLimiter::new(&public, u64::MAX).into());
        let (initiations, by_address, recent, keys, indexes, sessions) = Default::default();
        let last_index = u32::from_ne_bytes(random()?);
        Ok(Self {
            secret,
            public,
            limiter,
            unlimited,
            initiations,
            by_address,
            recent,
            keys,
            indexes,
            sessions,
            last_index,
        })
    }

    pub fn secret(&self) -> [u8; 32] {
        self.secret.to_bytes()
    }

    pub fn key(&self) -> Key {
        self.public.to_bytes()
    }

    /// Replaces the members' keys, and closes the sessions of all others.
    pub fn set_keys(&mut self, keys: BTreeMap<Id, Key>) {
        let ended: Vec<Id> =
            self.indexes.keys().copied().filter(|peer| keys.get(peer) != self.keys.get(peer)).collect();
        ended.into_iter().for_each(|peer| self.close(peer));
        self.keys = keys;
    }

    pub fn close(&mut self, peer: Id) {
        if let Some(index) = self.indexes.remove(&peer) {
            self.sessions.remove(&index);
        }
    }

    /// Returns the session if it can encrypt.
    pub fn established(&mut self, peer: Id) -> Option<&mut Session> {
        self.sessions.get_mut(self.indexes.get(&peer)?).map(Box::as_mut).filter(|session| session.is_established())
    }

    fn get_or_create(&mut self, peer: Id) -> Option<&mut Session> {
        if !self.indexes.contains_key(&peer) {
            let key = PublicKey::from(*self.keys.get(&peer)?);
            let mut following = (1..).map(|step| self.last_index.wrapping_add(step) & (u32::MAX >> INDEX_SHIFT));
            let index = following.find(|index| !self.sessions.contains_key(index))?;
            let tunn = Tunn::new(self.secret.clone(), key, None, None, index, Some(self.unlimited.clone()));
            self.sessions.insert(index, Box::new(Session { peer, tunn }));
            self.indexes.insert(peer, index);
            self.last_index = index;
        }
        self.sessions.get_mut(self.indexes.get(&peer)?).map(Box::as_mut)
    }

    pub fn initiate<'a>(&mut self, peer: Id, buffer: &'a mut [u8]) -> Option<&'a [u8]> {
        match self.get_or_create(peer)?.prepare_handshake().format_handshake_initiation(buffer, true) {
            TunnResult::WriteToNetwork(message) => Some(message),
            _ => None,
        }
    }

    /// Runs WireGuard's timers, which expire old session keys, and passes their messages to `send`.
    pub fn each_second(&mut self, mut send: impl FnMut(Id, &[u8])) {
        self.initiations = 0;
        self.by_address.clear();
        self.limiter.reset_count();
        for session in self.sessions.values_mut().filter(|session| session.is_established()) {
            if let TunnResult::WriteToNetwork(message) = session.tunn.update_timers(&mut [0; HANDSHAKE_MAX]) {
                send(session.peer, message);
            }
        }
    }

    /// Authenticates a message. `buffer` is no shorter than the message.
    pub fn open<'a>(
        &mut self,
        message: &[u8],
        sender @ Sender { remote, source, .. }: Sender,
        now: Micros,
        buffer: &'a mut [u8],
    ) -> Result<Opened<'a>, Reason> {
        let parsed = Tunn::parse_incoming_packet(message).map_err(reason)?;
        let index = match &parsed {
            Packet::HandshakeInit(_) => return self.respond(message, sender, now, buffer),
            Packet::HandshakeResponse(response) => response.receiver_idx,
            Packet::PacketCookieReply(cookie) => cookie.receiver_idx,
            Packet::PacketData(data) => data.receiver_idx,
        };
        let Session { peer, tunn } = &mut **self.sessions.get_mut(&(index >> INDEX_SHIFT)).ok_or(Reason::Unknown)?;
        if source.is_some_and(|source| source != *peer) {
            return Err(Reason::Forged);
        }
        match (tunn.decapsulate(Some(remote), message, buffer), parsed) {
            (TunnResult::WriteToTunnelV4(packet, _), _) if packet.len() >= 20 => Ok(Opened::Packet(*peer, packet)),
            (TunnResult::Done, Packet::PacketData(_)) => Ok(Opened::Keepalive(*peer)),
            (TunnResult::Done, _) => Ok(Opened::Nothing),
            (TunnResult::WriteToNetwork(keepalive), _) => Ok(Opened::Response(*peer, keepalive)),
            (TunnResult::Err(error), _) => Err(reason(error)),
            _ => Err(Reason::Malformed),
        }
    }

    /// Counts an initiation, unless it exceeds a limit.
    fn admits(&mut self, sender: Sender) -> bool {
        if self.initiations >= if sender.is_stranger { INITIATIONS_MAX / 2 } else { INITIATIONS_MAX } {
            return false;
        }
        if sender.is_stranger && u64::from(self.initiations) >= COOKIES_ABOVE {
            let address = match sender.remote {
                IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
                address => address,
            };
            let count = self.by_address.entry(address).or_default();
            if *count >= INITIATIONS_PER_ADDRESS_MAX {
                return false;
            }
            *count += 1;
        }
        self.initiations += 1;
        true
    }

    fn respond<'a>(
        &mut self,
        message: &[u8],
        sender @ Sender { remote, source, .. }: Sender,
        now: Micros,
        buffer: &'a mut [u8],
    ) -> Result<Opened<'a>, Reason> {
        let mac1: [u8; 16] = std::array::from_fn(|at| message[message.len() - 32 + at]);
        while self.recent.front().is_some_and(|(_, at)| now >= at + COPIES_WITHIN || self.recent.len() >= RECENT_MAX) {
            self.recent.pop_front();
        }
        if self.recent.iter().any(|(recent, _)| *recent == mac1) {
            return Ok(Opened::Nothing);
        }
        let initiation = match self.limiter.verify_packet(Some(remote), message, buffer) {
            Ok(Packet::HandshakeInit(initiation)) if self.admits(sender) => initiation,
            Err(TunnResult::WriteToNetwork(cookie)) => {
                let length = cookie.len();
                return Ok(Opened::Refused(&buffer[..length]));
            }
            Err(TunnResult::Err(error)) => return Err(reason(error)),
            _ => return Err(Reason::RateLimited),
        };
        let key = parse_handshake_anon(&self.secret, &self.public, &initiation).map_err(reason)?.peer_static_public;
        let is_sender = |(peer, known): &(&Id, &Key)| **known == key && source.is_none_or(|source| source == **peer);
        let peer = *self.keys.iter().find(is_sender).ok_or(Reason::Unknown)?.0;
        let is_new = !self.indexes.contains_key(&peer);
        let tunn = self.get_or_create(peer).ok_or(Reason::Unknown)?.prepare_handshake();
        match tunn.decapsulate(Some(remote), message, buffer) {
            TunnResult::WriteToNetwork(response) => {
                self.recent.push_back((mac1, now));
                Ok(Opened::Initiation(peer, response))
            }
            TunnResult::Err(WireGuardError::WrongTai64nTimestamp) => Ok(Opened::Stale(peer)),
            _ => {
                if is_new {
                    self.close(peer);
                }
                Err(Reason::Forged)
            }
        }
    }
}

/// The length of the message that carries this packet.
pub(super) fn sealed_length(packet: &[u8]) -> usize {
    packet.len().next_multiple_of(PADDING) + OVERHEAD
}

/// Whether the bytes have the type and the length of one of WireGuard's messages.
pub(super) fn is_message(bytes: &[u8]) -> bool {
    Tunn::parse_incoming_packet(bytes).is_ok()
}

fn reason(error: WireGuardError) -> Reason {
    use WireGuardError::*;
    match error {
        InvalidMac | InvalidAeadTag | WrongKey => Reason::Forged,
        InvalidCounter | DuplicateCounter | UnexpectedPacket => Reason::Replayed,
        WrongIndex | NoCurrentSession => Reason::Unknown,
        _ => Reason::Malformed,
    }
}

fn random<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    // SAFETY: the array has room for the given number of bytes.
    let count = Errno::result(unsafe { libc::getrandom(bytes.as_mut_ptr().cast(), N, 0) })?;
    if count as usize == N { Ok(bytes) } else { Err(io::Error::other("the kernel gave too few random bytes")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FROM: Sender = Sender { remote: IpAddr::V6(Ipv6Addr::LOCALHOST), is_stranger: true, source: None };
    const PACKET: [u8; 20] = [0x45, 0, 0, 20, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

    /// The machines 1 and 2.
    fn pair() -> (Sessions, Sessions) {
        let (mut one, mut two) = (Sessions::new(None).unwrap(), Sessions::new(None).unwrap());
        one.set_keys([(2, two.key())].into());
        two.set_keys([(1, one.key())].into());
        (one, two)
    }

    fn open(sessions: &mut Sessions, message: &[u8], now: Micros) -> Result<(&'static str, Vec<u8>), Reason> {
        Ok(match sessions.open(message, FROM, now, &mut [0; 200])? {
            Opened::Packet(_, packet) => ("packet", packet.into()),
            Opened::Initiation(_, reply) => ("initiation", reply.into()),
            Opened::Response(_, reply) => ("response", reply.into()),
            Opened::Refused(cookie) => ("refused", cookie.into()),
            Opened::Keepalive(_) => ("keepalive", vec![]),
            Opened::Stale(_) => ("stale", vec![]),
            Opened::Nothing => ("nothing", vec![]),
        })
    }

    fn initiation(one: &mut Sessions) -> Vec<u8> {
        one.initiate(2, &mut [0; 200]).unwrap().into()
    }

    #[test]
    fn only_fresh_messages_of_members_are_accepted() {
        let (mut one, mut two) = pair();
        let first = initiation(&mut one);
        let (_, response) = open(&mut two, &first, 0).unwrap();
        assert!(two.established(1).is_none(), "an initiation may be a replay");
        let (_, keepalive) = open(&mut one, &response, 0).unwrap();
        assert_eq!(open(&mut two, &keepalive, 0).unwrap().0, "keepalive");
        assert_eq!(open(&mut two, &first, 1).unwrap().0, "nothing");
        assert_eq!(open(&mut two, &first, COPIES_WITHIN).unwrap().0, "stale");
        assert_eq!(open(&mut one, &response, 0), Err(Reason::Replayed));

        let [message, later] = [(); 2].map(|()| {
            let mut message = [0; 64];
            assert_eq!(sealed_length(&PACKET), message.len());
            one.established(2).unwrap().seal(&PACKET, &mut message);
            message
        });
        let mut changed = message;
        changed[20] ^= 1;
        assert_eq!(open(&mut two, &changed, 0), Err(Reason::Forged));
        assert!(matches!(
            two.open(&message, Sender { source: Some(3), ..FROM }, 0, &mut [0; 200]),
            Err(Reason::Forged)
        ));
        assert_eq!(open(&mut two, &message[..31], 0), Err(Reason::Malformed));
        assert_eq!(open(&mut two, &message, 0), Ok(("packet", PACKET.into())));
        assert_eq!(open(&mut two, &message, 0), Err(Reason::Replayed));

        two.set_keys(BTreeMap::new());
        assert_eq!(open(&mut two, &later, 0), Err(Reason::Unknown));
        assert_eq!(open(&mut two, &initiation(&mut one), 0), Err(Reason::Unknown));
        assert!(two.sessions.is_empty());
    }

    #[test]
    fn under_load_a_member_gets_through_with_a_cookie() {
        let (mut one, mut two) = pair();
        let first = initiation(&mut one);
        for _ in 0..COOKIES_ABOVE {
            assert!(two.limiter.verify_packet(Some(FROM.remote), &first, &mut [0; 200]).is_ok());
        }
        let (kind, cookie) = open(&mut two, &first, 0).unwrap();
        assert_eq!((kind, two.sessions.len()), ("refused", 0));
        assert_eq!(open(&mut one, &cookie, 0).unwrap().0, "nothing");
        assert_eq!(open(&mut two, &initiation(&mut one), 0).unwrap().0, "initiation");
        two.initiations = INITIATIONS_MAX;
        assert_eq!(open(&mut two, &initiation(&mut one), 0), Err(Reason::RateLimited));
    }

    #[test]
    fn strangers_cannot_use_up_the_handshakes_of_others() {
        let (mut sessions, _) = pair();
        let mut admitted = |is_stranger, address: fn(u128) -> u128| {
            let sender = |number| Sender { remote: Ipv6Addr::from_bits(address(number)).into(), is_stranger, ..FROM };
            (0..2_000).filter(|number| sessions.admits(sender(*number))).count()
        };
        assert_eq!(admitted(true, |host| host), 150);
        assert_eq!(admitted(true, |network| network << 64), 350);
        assert_eq!(admitted(false, |_| 1), 500);
    }
}
