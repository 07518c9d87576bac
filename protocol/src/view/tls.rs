//! Queries about the cluster's TLS roots and listeners.

use std::net::SocketAddr;

use crate::api::TlsInfo;
use crate::base::order::OrderBy;
use crate::brain::{TlsRoots, cluster};
use crate::model::place::is_private;
use crate::view::View;

/// The maximum number of addresses that a client is given.
const ADDRESSES_MAX: usize = 8;

impl View<'_> {
    /// The cluster's TLS roots, and what this peer must do about them.
    pub fn tls_roots(&self) -> TlsRoots {
        // With this peer's clock alone, a wrong date could delete roots that clients still use.
        let wall = self.now.wall.saturating_add_signed(self.brain.majority_offset_ms(self.now));
        cluster::tls_roots(&self.brain.env, wall)
    }

    /// The addresses of the TLS listeners. The caller adds the root, which the brain cannot decrypt.
    pub fn tls_addresses(&self) -> TlsInfo {
        let mut ranked = Vec::new();
        for (peer, is_up, listener) in cluster::tls_listeners(&self.brain.env) {
            let addresses = listener.addresses.iter().filter_map(|address| address.parse::<SocketAddr>().ok());
            for (place, address) in addresses.take(ADDRESSES_MAX).enumerate() {
                // Every machine's first address comes before any machine's second.
                // A client that reaches this machine hardly reaches the private addresses of another site.
                let is_hidden = self.is_far(&peer) && is_private(address.ip());
                ranked.push(((is_hidden, !is_up, place, peer != self.brain.me()), listener.custom, address));
            }
        }
        ranked.order_by_key(|(rank, ..)| *rank);
        let of = |wanted: bool| -> Vec<String> {
            let chosen = ranked.iter().filter(|(_, custom, _)| *custom == wanted).take(ADDRESSES_MAX);
            chosen.map(|(.., address)| format!("https://{address}")).collect()
        };
        build!(TlsInfo { addresses: of(false), custom_addresses: of(true), ..TlsInfo::default() })
    }
}
