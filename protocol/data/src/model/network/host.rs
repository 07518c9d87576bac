//! Compares address ranges with the networks that a host uses, and picks a task range for a new cluster.

use std::net::Ipv4Addr;

use super::{Block, Range};

/// The task ranges from which a new cluster picks, in order. They avoid the defaults of Kubernetes. The last two are
/// for a host that routes all of `10.0.0.0/8`.
const CANDIDATES: [Range; 8] = [
    Range::DEFAULT,
    range([10, 112, 0, 0], 12),
    range([10, 80, 0, 0], 12),
    range([10, 48, 0, 0], 12),
    range([10, 176, 0, 0], 12),
    range([10, 16, 0, 0], 12),
    range([172, 24, 0, 0], 13),
    range([198, 18, 0, 0], 15),
];
/// Google's default network spreads its regions over this block. A host sees only its own address in it.
const GOOGLE: Block = Block::new(Ipv4Addr::new(10, 128, 0, 0), 9);
/// A shorter prefix is a default route, or one of the halves with which a VPN overrides that.
const PREFIX_MIN: u8 = 8;

const fn range(base: [u8; 4], prefix: u8) -> Range {
    Range { base: u32::from_be_bytes(base), prefix }
}

/// The IPv4 networks of a host, without those of Rialto.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct HostNetworks {
    /// The addresses and prefixes of its interfaces.
    pub attached: Vec<Block>,
    /// The destinations of its other routes.
    pub routed: Vec<Block>,
}

impl HostNetworks {
    /// The widest network that the host would lose to `block`. A route that is wider than the block does not count,
    /// because little of it may be in use.
    pub fn conflict(&self, block: Block) -> Option<Block> {
        let attached = self.attached.iter().filter(|own| own.prefix > 0);
        let used = attached.chain(self.routed.iter().filter(|route| route.prefix >= block.prefix));
        used.copied().filter(|used| used.overlaps(block)).min_by_key(|used| used.prefix)
    }

    /// A task range without a conflict. If possible, it also lies outside of the networks that the host may use.
    pub fn free_range(&self) -> Option<Range> {
        let is_at_google = self.attached.iter().any(|own| own.prefix == 32 && own.overlaps(GOOGLE));
        let wide = self.routed.iter().copied().filter(|route| route.prefix >= PREFIX_MIN);
        let doubtful: Vec<Block> = wide.chain(is_at_google.then_some(GOOGLE)).collect();
        let free = CANDIDATES.into_iter().filter(|range| self.conflict((*range).into()).is_none());
        free.min_by_key(|range| doubtful.iter().any(|block| block.overlaps((*range).into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocks(text: &str) -> Vec<Block> {
        let pairs = text.split_whitespace().map(|block| block.split_once('/').unwrap());
        pairs.map(|(base, prefix)| Block::new(base.parse().unwrap(), prefix.parse().unwrap())).collect()
    }

    #[test]
    fn a_new_cluster_avoids_the_networks_of_its_host() {
        for (attached, routed, conflict, expected) in [
            ("192.168.1.0/24", "0.0.0.0/0 0.0.0.0/1", "", Some("10.208.0.0/12")),
            ("10.214.0.2/32", "0.0.0.0/0", "10.214.0.2/32", Some("10.112.0.0/12")),
            ("10.132.0.2/32", "0.0.0.0/0", "", Some("10.112.0.0/12")),
            ("10.0.0.2/32", "10.0.0.0/16", "", Some("10.208.0.0/12")),
            ("10.0.0.2/32", "10.0.0.0/8", "", Some("172.24.0.0/13")),
            ("10.112.0.0/24", "10.220.0.0/16 10.220.0.1/32", "10.220.0.0/16", Some("10.80.0.0/12")),
            ("172.31.0.0/20 198.18.0.1/32", "10.0.0.0/8", "", Some("10.208.0.0/12")),
            ("10.0.0.0/8 172.16.0.0/12 198.18.0.0/16", "", "10.0.0.0/8", None),
        ] {
            let host = HostNetworks { attached: blocks(attached), routed: blocks(routed) };
            assert_eq!(host.conflict(Range::DEFAULT.into()), blocks(conflict).pop(), "{attached} {routed}");
            assert_eq!(host.free_range().map(|range| range.to_string()).as_deref(), expected, "{attached} {routed}");
        }
        assert!(CANDIDATES.iter().all(|range| range.to_string().parse() == Ok(*range)));
    }
}
