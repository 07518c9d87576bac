//! Identifier types and rendezvous hashing. Each identifier is a separate type, so they cannot be mixed up.

use std::cmp::Ordering;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::base::table::PackedKey;

/// A peer's identity: its 32-byte ed25519 public key. The key is created with the data directory and is lost with it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PeerId(#[serde(with = "serde_bytes")] pub [u8; 32]);

/// Compares the bytes as two 128-bit integers. This avoids a `memcmp` call in every lookup of a map keyed by peer.
impl Ord for PeerId {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let first = |id: &Self| id.0.first_chunk().map_or(0, |half| u128::from_be_bytes(*half));
        let last = |id: &Self| id.0.last_chunk().map_or(0, |half| u128::from_be_bytes(*half));
        first(self).cmp(&first(other)).then_with(|| last(self).cmp(&last(other)))
    }
}

impl PartialOrd for PeerId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PeerId {
    /// The peer's position on the rendezvous ring.
    pub fn ring(&self) -> u64 {
        ring(&self.0)
    }

    /// All 32 bytes in lower-case hexadecimal.
    pub fn hex(&self) -> String {
        hex(&self.0)
    }

    /// Parses the output of [`PeerId::hex`].
    pub fn from_hex(text: &str) -> Option<Self> {
        unhex(text)?.try_into().ok().map(Self)
    }
}

impl fmt::Display for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex(&self.0[..6]))
    }
}

impl fmt::Debug for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "peer:{self}")
    }
}

/// A dense index for a peer. It is local to one process and is never sent or stored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PeerIx(pub u32);

impl PeerIx {
    /// The index as a position in a vector.
    pub fn at(self) -> usize {
        self.0 as usize
    }
}

macro_rules! bytes16 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(#[serde(with = "serde_bytes")] pub [u8; 16]);

        impl $name {
            /// All 16 bytes in lower-case hexadecimal.
            pub fn hex(&self) -> String {
                hex(&self.0)
            }

            /// Parses the output of `hex`.
            pub fn from_hex(text: &str) -> Option<Self> {
                unhex(text)?.try_into().ok().map(Self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.hex())
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", &self.hex()[..8])
            }
        }
    };
}

bytes16! {
    /// Identifies a cluster: the hash of its founder's key and a nonce (see [`ClusterId::of_founder`]).
    ClusterId
}
bytes16! {
    /// Identifies a change to a document. The client chooses it, which makes retries idempotent.
    ChangeId
}
bytes16! {
    /// Identifies a claim and its container. It is never reused.
    ClaimId
}
bytes16! {
    /// Identifies one machine's bid in one auction.
    BidId
}
bytes16! {
    /// Identifies one volume on one machine. It is never reused.
    VolumeId
}
bytes16! {
    /// Identifies one move of volumes between two machines.
    MoveId
}
bytes16! {
    /// Identifies a key that encrypts secrets.
    KeyId
}
bytes16! {
    /// Identifies a user's API token. It is not secret.
    TokenId
}
bytes16! {
    /// Identifies an invitation to join. Only the inviting peer can check the invitation's secret.
    InvitationId
}

impl ClusterId {
    /// The ID of the cluster that `founder` creates with `nonce`. Any peer can use this to verify the founder.
    pub fn of_founder(founder: &PeerId, nonce: &[u8; 16]) -> Self {
        let mut hash = blake3::Hasher::new_derive_key("rialto cluster id 1");
        hash.update(&founder.0);
        hash.update(nonce);
        let mut id = [0; 16];
        id.copy_from_slice(&hash.finalize().as_bytes()[..16]);
        Self(id)
    }
}

/// Identifies an app and its document. Removing an app ends its generation; deploying it again starts the next.
#[derive(Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AppId {
    pub namespace: String,
    /// The app's name.
    pub name: String,
    /// Counts from 1. A single run has a large pseudo-random generation instead.
    pub generation: u32,
}

impl AppId {
    /// Packs an ID whose namespace and name have at most 34 bytes together.
    #[doc(hidden)]
    pub fn packed(&self) -> Option<PackedKey> {
        let (namespace, name) = (self.namespace.as_bytes(), self.name.as_bytes());
        let mut bytes = [0; size_of::<PackedKey>()];
        let (head, rest) = bytes.split_at_mut(6);
        let (first, rest) = rest.split_at_mut_checked(namespace.len())?;
        rest.get_mut(..name.len())?.copy_from_slice(name);
        first.copy_from_slice(namespace);
        head[..4].copy_from_slice(&self.generation.to_le_bytes());
        head[4..].copy_from_slice(&[namespace.len() as u8, name.len() as u8]);
        Some(std::array::from_fn(|at| u64::from_le_bytes(bytes.as_chunks().0[at])))
    }
}

/// The order of the fields. Names are short and compared very often, so a loop is faster than a call to `memcmp`.
impl Ord for AppId {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        let compare = |one: &str, other: &str| one.bytes().cmp(other.bytes());
        compare(&self.namespace, &other.namespace)
            .then_with(|| compare(&self.name, &other.name))
            .then(self.generation.cmp(&other.generation))
    }
}

impl PartialOrd for AppId {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// The lowest pseudo-random generation. A single run is garbage-collected completely, so no peer remembers which
/// generations its name has used. Each run therefore gets a generation that will not recur.
const DRAWN: u32 = 1 << 20;

/// The generation that marks a framework. No app reaches it.
const FRAMEWORK: u32 = u32::MAX;

impl AppId {
    /// The ID under which a framework's tasks run.
    pub fn of_framework(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.into(), name: name.into(), generation: FRAMEWORK }
    }

    /// Whether this is the ID of a framework.
    pub fn is_framework(&self) -> bool {
        self.generation == FRAMEWORK
    }

    /// Derives the generation of a single run from its change ID, so that a retried request gets the same generation.
    pub fn draw_generation(change: &ChangeId) -> u32 {
        let [a, b, c, d, ..] = *blake3::hash(&change.0).as_bytes();
        DRAWN + (u32::from_le_bytes([a, b, c, d]) >> 1)
    }

    /// Whether the generation is pseudo-random, and so stays unique after the app is garbage-collected.
    pub fn is_drawn(&self) -> bool {
        self.generation >= DRAWN
    }

    /// Parses the [`fmt::Display`] form.
    pub fn from_text(text: &str) -> Option<Self> {
        let (path, generation) = text.rsplit_once('#')?;
        let (namespace, name) = path.split_once('/')?;
        Some(Self { namespace: namespace.into(), name: name.into(), generation: generation.parse().ok()? })
    }

    /// The app's position on the rendezvous ring.
    pub fn ring(&self) -> u64 {
        let mut hash = blake3::Hasher::new();
        hash.update(self.namespace.as_bytes());
        hash.update(b"/");
        hash.update(self.name.as_bytes());
        hash.update(&self.generation.to_le_bytes());
        ring(hash.finalize().as_bytes())
    }
}

impl fmt::Display for AppId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}#{}", self.namespace, self.name, self.generation)
    }
}

impl fmt::Debug for AppId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// Identifies a task: one slot of one service of one generation of an app.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TaskId {
    pub app: AppId,
    pub service: String,
    /// The replica number (`1`, `2`, …), the index in a job array, or the scheduled time of a cron run.
    pub slot: String,
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.app.name, self.service, self.slot)
    }
}

impl fmt::Debug for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self}")
    }
}

/// The weight of `node` for `key` in rendezvous (highest-random-weight) hashing: the node with
/// the highest weight has rank 0 (Thaler and Ravishankar, 1998). The mixer is splitmix64's.
pub fn rendezvous(key: u64, node: u64) -> u64 {
    let mut x = key ^ node.rotate_left(32) ^ 0x9e37_79b9_7f4a_7c15;
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[doc(hidden)]
pub fn ring(bytes: &[u8]) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&blake3::hash(bytes).as_bytes()[..8]);
    u64::from_le_bytes(first)
}

/// Encodes bytes as lower-case hexadecimal.
pub fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 15]);
    let mut text = String::with_capacity(2 * bytes.len());
    text.extend(digits.map(|digit| char::from(b"0123456789abcdef"[usize::from(digit)])));
    text
}

/// Decodes hexadecimal of either case. Returns `None` for any other input.
pub fn unhex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes();
    if !digits.len().is_multiple_of(2) {
        return None;
    }
    let value = |digit: u8| (digit as char).to_digit(16).map(|v| v as u8);
    digits.chunks(2).map(|pair| Some(value(pair[0])? << 4 | value(pair[1])?)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hexadecimal_round_trips() {
        let peer = PeerId([0xa7; 32]);
        assert_eq!(PeerId::from_hex(&peer.hex()), Some(peer));
        for bad in ["", "abc", "zz", "é1"] {
            assert_eq!(PeerId::from_hex(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn apps_are_ordered_by_their_fields() {
        let words = ["", "a", "a-b", "ab", "b", "é"];
        let fields = words.iter().flat_map(|one| words.iter().flat_map(move |two| [(*one, *two, 1), (one, two, 2)]));
        let app = |(namespace, name, generation): (&str, &str, u32)| AppId {
            namespace: namespace.into(),
            name: name.into(),
            generation,
        };
        for (one, other) in fields.clone().flat_map(|one| fields.clone().map(move |other| (one, other))) {
            assert_eq!(app(one).cmp(&app(other)), one.cmp(&other));
        }
    }

    #[test]
    fn rendezvous_moves_only_the_keys_of_a_node_that_leaves() {
        let nodes: Vec<u64> = (0..10).map(|n| PeerId([n; 32]).ring()).collect();
        let winner = |key: u64, nodes: &[u64]| *nodes.iter().max_by_key(|n| rendezvous(key, **n)).unwrap();
        let mut moved = 0;
        for key in 0..10_000u64 {
            let key = rendezvous(key, 7);
            let before = winner(key, &nodes);
            let after = winner(key, &nodes[1..]);
            if before == nodes[0] {
                moved += 1;
            } else {
                assert_eq!(before, after);
            }
        }
        assert!((800..1200).contains(&moved), "each node owns about a tenth of the keys: {moved}");
    }

    #[test]
    fn different_app_ids_are_packed_differently() {
        let long = "n".repeat(33);
        let names = [("a", "bc"), ("ab", "c"), ("a", "bc\0"), ("", "abc"), ("a", &long), (&long, "a")];
        let id = |(namespace, name): (&str, &str), generation| AppId {
            namespace: namespace.into(),
            name: name.into(),
            generation,
        };
        let ids = names.into_iter().flat_map(|name| [id(name, 1), id(name, u32::MAX)]);
        let packed: std::collections::BTreeSet<_> = ids.map(|id| id.packed().unwrap()).collect();
        assert_eq!(packed.len(), 2 * names.len());
        assert_eq!((id(("ab", &long), 1).packed(), id((&long.repeat(2), ""), 1).packed()), (None, None));
    }
}
