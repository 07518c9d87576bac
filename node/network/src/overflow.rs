//! This machine's side of the overflow range: the check for conflicts, and the ranges that the network covers.

use std::io;
use std::sync::{MutexGuard, PoisonError};

use rialto_data::model::Ranges;
use rialto_data::model::network::{Block, HostNetworks, OverflowRange, OverflowSetting};

use super::netlink::Netlink;
use super::{Network, is_peers_link};

#[derive(Default)]
pub(super) struct Overflow {
    /// The configured range, unless it overlaps a network of this machine.
    free: Option<OverflowRange>,
    /// The range, once a machine has a subnet in it.
    in_use: Option<OverflowRange>,
}

impl Network {
    /// Treats clients in `range` as unknown tasks until the first reconciliation. Call it before any server starts:
    /// the tasks of an earlier run may have addresses there, and must not pass as other hosts.
    #[doc(hidden)]
    pub fn expect_overflow(&self, range: Option<OverflowRange>) {
        self.0.sources.set_ranges(Ranges::new(self.range(), range));
    }

    /// Compares the configured range with this machine's networks and routes.
    #[doc(hidden)]
    pub async fn check_overflow(&self, range: Option<OverflowRange>) -> OverflowSetting {
        let mut conflict = None;
        if let Some(range) = range {
            match self.0.netlink.foreign_networks(is_peers_link).await {
                Ok(networks) => conflict = networks.conflict(range.block()),
                Err(error) => tracing::warn!(%error, "cannot compare the overflow range with this machine's routes"),
            }
        }
        self.overflow().free = range.filter(|_| conflict.is_none());
        OverflowSetting::new(range, conflict)
    }

    /// Returns the ranges that the rules cover.
    #[doc(hidden)]
    pub fn ranges(&self) -> Ranges {
        Ranges::new(self.range(), self.overflow().in_use)
    }

    /// Returns the ranges in which a task that starts now may find other tasks during its life.
    pub(super) fn future_ranges(&self) -> Ranges {
        let overflow = self.overflow();
        Ranges::new(self.range(), overflow.in_use.or(overflow.free))
    }

    pub(super) fn set_ranges(&self, ranges: Ranges) {
        self.overflow().in_use = ranges.overflow();
        self.0.sources.set_ranges(ranges);
    }

    fn overflow(&self) -> MutexGuard<'_, Overflow> {
        self.0.overflow.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the networks that other programs have configured on this machine. It needs no privileges.
#[doc(hidden)]
pub async fn host_networks() -> io::Result<HostNetworks> {
    Netlink::open()?.foreign_networks(is_peers_link).await
}

/// Returns the nftables expression that matches the addresses of these blocks.
pub(super) fn any_of(blocks: impl Iterator<Item = Block>) -> String {
    match &blocks.map(|block| block.to_string()).collect::<Vec<_>>()[..] {
        [one] => one.clone(),
        all => format!("{{ {} }}", all.join(", ")),
    }
}
