//! The on-disk cache of the addresses at which members were last reached. It is the fallback when the ledger's
//! addresses are out of date and no other peer can supply new ones.
//!
//! The cache lists every member, so that a peer whose ledger is damaged knows where to find a copy.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use rialto_data::base::ids::PeerId;
use rialto_storage::state_file;

/// The name of the cache file in the data directory.
const FILE: &str = "peers.json";
/// Maximum number of addresses per peer.
const ADDRESSES_MAX: usize = 8;
/// Maximum number of peers.
const PEERS_MAX: usize = 16_384;
/// Maximum size of the file.
const BYTES_MAX: u64 = 16 << 20;

/// Addresses by peer: the confirmed ones, most recent first, and then an advertised one.
pub(super) struct AddressCache {
    path: PathBuf,
    peers: BTreeMap<PeerId, Vec<SocketAddr>>,
    changed: bool,
}

impl AddressCache {
    /// Loads the cache. An unreadable file yields an empty cache, because the contents are only hints.
    pub(super) fn open(data: &Path) -> Self {
        let path = data.join(FILE);
        let peers = match read(&path) {
            Ok(peers) => peers,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "cannot read the peer address cache; starting with an empty one");
                BTreeMap::new()
            }
        };
        Self { path, peers, changed: false }
    }

    pub(super) fn addresses(&self, peer: &PeerId) -> &[SocketAddr] {
        self.peers.get(peer).map_or(&[], Vec::as_slice)
    }

    /// Records that the peer was reached and authenticated at this address.
    pub(super) fn confirm(&mut self, peer: PeerId, address: SocketAddr) {
        if self.peers.len() >= PEERS_MAX && !self.peers.contains_key(&peer) {
            return;
        }
        let known = self.peers.entry(peer).or_default();
        if known.first() == Some(&address) {
            return;
        }
        known.retain(|one| *one != address);
        known.insert(0, address);
        known.truncate(ADDRESSES_MAX);
        self.changed = true;
    }

    /// Records the members, each with the first address that it advertises. Returns whether the cache needs writing.
    pub(super) fn add_members(&mut self, members: &[(PeerId, Vec<String>)]) -> bool {
        for (peer, advertised) in members {
            if self.peers.len() < PEERS_MAX && !self.peers.contains_key(peer) {
                self.peers.insert(*peer, Vec::new());
                self.changed = true;
            }
            let first = advertised.iter().find_map(|address| address.parse::<SocketAddr>().ok());
            if let Some((known, address)) = self.peers.get_mut(peer).zip(first)
                && !known.contains(&address)
            {
                known.truncate(ADDRESSES_MAX - 1);
                known.push(address);
                self.changed = true;
            }
        }
        self.changed
    }

    /// Removes an address at which a different peer responded.
    pub(super) fn refute(&mut self, peer: &PeerId, address: &SocketAddr) {
        if let Some(known) = self.peers.get_mut(peer) {
            let before = known.len();
            known.retain(|one| one != address);
            self.changed |= known.len() != before;
        }
    }

    /// Removes all non-members.
    pub(super) fn keep_only(&mut self, is_member: impl Fn(&PeerId) -> bool) {
        let before = self.peers.len();
        self.peers.retain(|peer, _| is_member(peer));
        self.changed |= self.peers.len() != before;
    }

    /// Returns the contents to write, if the cache has changed since the last call.
    pub(super) fn serialized(&mut self) -> Option<Serialized> {
        if !std::mem::take(&mut self.changed) {
            return None;
        }
        let by_name: BTreeMap<String, &Vec<SocketAddr>> =
            self.peers.iter().map(|(peer, addresses)| (peer.hex(), addresses)).collect();
        let bytes = serde_json::to_vec_pretty(&by_name).expect("strings and addresses serialize to JSON");
        Some(Serialized { path: self.path.clone(), bytes })
    }
}

/// Lists the peers in the address cache of a data directory.
pub fn cached_members(data: &Path) -> Vec<PeerId> {
    AddressCache::open(data).peers.into_keys().collect()
}

/// The serialized cache, ready to be written.
pub(super) struct Serialized {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl Serialized {
    /// Writes the file, blocking until it is durable.
    pub(super) fn write(self) {
        if let Err(error) = state_file::write(&self.path, &self.bytes) {
            tracing::warn!(path = %self.path.display(), %error, "cannot write the peer address cache");
        }
    }
}

fn read(path: &Path) -> io::Result<BTreeMap<PeerId, Vec<SocketAddr>>> {
    if std::fs::metadata(path)?.len() > BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the file exceeds the size limit"));
    }
    let by_name: BTreeMap<String, Vec<SocketAddr>> = serde_json::from_slice(&state_file::read_or_legacy(path)?)?;
    let peers = by_name.into_iter().filter_map(|(name, mut addresses)| {
        addresses.truncate(ADDRESSES_MAX);
        Some((PeerId::from_hex(&name)?, addresses))
    });
    Ok(peers.take(PEERS_MAX).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_recent_address_comes_first_and_is_persisted() {
        let data = tempfile::tempdir().unwrap();
        let peer = PeerId([7; 32]);
        let at = |port: u16| SocketAddr::from(([10, 0, 0, 1], port));
        let mut address_cache = AddressCache::open(data.path());
        (1..=20).for_each(|port| address_cache.confirm(peer, at(port)));
        address_cache.confirm(peer, at(15));
        address_cache.serialized().unwrap().write();
        assert!(address_cache.serialized().is_none(), "nothing has changed since");
        let mut address_cache = AddressCache::open(data.path());
        assert_eq!(address_cache.addresses(&peer)[..3], [at(15), at(20), at(19)]);
        assert_eq!(address_cache.addresses(&peer).len(), ADDRESSES_MAX);
        address_cache.refute(&peer, &at(15));
        assert_eq!(address_cache.addresses(&peer)[0], at(20));
        address_cache.keep_only(|_| false);
        assert!(address_cache.addresses(&peer).is_empty());
        assert!(address_cache.add_members(&[(peer, vec![at(30).to_string()]), (PeerId([8; 32]), Vec::new())]));
        address_cache.serialized().unwrap().write();
        assert_eq!(cached_members(data.path()), [peer, PeerId([8; 32])], "members that were never dialled are listed");
        assert_eq!(AddressCache::open(data.path()).addresses(&peer), [at(30)]);
        std::fs::write(data.path().join(FILE), b"{").unwrap();
        assert!(AddressCache::open(data.path()).addresses(&peer).is_empty(), "a corrupt file yields an empty cache");
    }
}
