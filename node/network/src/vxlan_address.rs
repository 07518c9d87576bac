//! Finds the address at which VXLAN reaches a machine that has several, none of them on this machine's segments.
//!
//! The first address is a guess. It is wrong if, for example, only a VPN connects two private networks. Silence alone
//! changes nothing, because the machine may ignore probes. Its peer must also be unreachable at the present address,
//! and accept a connection at another.
//!
//! The result counts only for a pair for which the brain has proved no address, as beside an older peer.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use rialto_data::base::ids::PeerId;
use rialto_data::model::desired_network::MachineNet;
use rialto_data::model::place::is_inner;
use rialto_node_base::background;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::Network;
use super::netlink::Address;
use super::path::{Path, is_on_segment};
use super::report::Way;

/// The wait for a connection. It covers one lost SYN.
const CONNECTING_MAX: Duration = Duration::from_millis(1_500);
/// The pause between two searches.
const INTERVAL: Duration = Duration::from_secs(20);
/// The number of machines that are tried at once.
const BATCH: usize = 16;

/// Runs one search at a time.
#[derive(Default)]
pub struct AddressSearch(Option<(Instant, AbortOnDropHandle<()>)>);

impl AddressSearch {
    /// Starts a search for the machines that answer no probes, if one is due.
    pub fn update<'a>(&mut self, network: &Network, own: &[Address], silent: impl Iterator<Item = &'a MachineNet>) {
        if self.0.as_ref().is_some_and(|(start, job)| start.elapsed() < INTERVAL || !job.is_finished()) {
            return;
        }
        let doubt = |machine: &MachineNet| {
            let Some(Way::Plain(Path::Tunnel(at))) = network.0.hops.way(machine.subnet) else { return None };
            let mut theirs: Vec<SocketAddr> = machine.addresses.iter().filter_map(|text| text.parse().ok()).collect();
            let present = theirs.iter().find(|address| address.ip() == at && !is_on_segment(own, at)).copied()?;
            theirs.retain(|other| may_replace(at, other.ip()) && !is_on_segment(own, other.ip()));
            (!theirs.is_empty()).then_some((machine.peer, present, theirs))
        };
        let doubts: Vec<_> = silent.filter_map(doubt).collect();
        if !doubts.is_empty() {
            self.0 = Some((Instant::now(), AbortOnDropHandle::new(background::spawn(search(network.clone(), doubts)))));
        }
    }
}

async fn search(network: Network, doubts: Vec<(PeerId, SocketAddr, Vec<SocketAddr>)>) {
    let patience = CONNECTING_MAX + network.0.round_trip.wait(Duration::ZERO, 2);
    for batch in doubts.chunks(BATCH) {
        let found = join_all(batch.iter().map(|(_, present, others)| compare(*present, others, patience))).await;
        for ((peer, present, _), address) in batch.iter().zip(found) {
            let Some(address) = address else { continue };
            tracing::info!(%peer, "a machine is unreachable at {}; using {address} for VXLAN", present.ip());
            network.0.findings.send_modify(|findings| _ = findings.addresses.insert(*peer, address));
        }
    }
}

/// Connects to all addresses of a machine, and returns a better one than `present`.
async fn compare(present: SocketAddr, others: &[SocketAddr], patience: Duration) -> Option<IpAddr> {
    let connect = |address: SocketAddr| async move {
        let connected = timeout(patience, TcpStream::connect(address)).await.map_err(|_| ErrorKind::TimedOut)?;
        connected.map(|_| address.ip()).map_err(|error| error.kind())
    };
    let (present, others) = tokio::join!(connect(present), join_all(others.iter().copied().map(connect)));
    better(present, &others)
}

/// Returns the first of `others` that has accepted a connection, unless a host has responded at `present`.
fn better(present: Result<IpAddr, ErrorKind>, others: &[Result<IpAddr, ErrorKind>]) -> Option<IpAddr> {
    match present {
        Ok(_) | Err(ErrorKind::ConnectionRefused) => None,
        Err(_) => others.iter().find_map(|other| other.ok()),
    }
}

/// An outage of a private network must not move plain traffic to the internet. One VXLAN interface serves one family.
fn may_replace(present: IpAddr, other: IpAddr) -> bool {
    other != present && other.is_ipv4() == present.is_ipv4() && (is_inner(other) || !is_inner(present))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_address_never_replaces_a_private_one() {
        for (present, other, expected) in [
            ("192.168.1.5", "100.101.0.2", true),
            ("203.0.113.5", "10.0.0.2", true),
            ("203.0.113.5", "198.51.100.2", true),
            ("100.101.0.2", "203.0.113.5", false),
            ("192.168.1.5", "fd00::2", false),
        ] {
            assert_eq!(may_replace(present.parse().unwrap(), other.parse().unwrap()), expected, "{present} {other}");
        }
    }

    #[test]
    fn only_an_unreachable_address_is_replaced() {
        let (open, silent, closed) =
            (Ok([10, 0, 0, 2].into()), Err(ErrorKind::TimedOut), Err(ErrorKind::ConnectionRefused));
        assert_eq!(better(silent, &[closed, open]), open.ok());
        assert_eq!(better(silent, &[closed, silent]), None);
        assert_eq!(better(closed, &[open]), None, "the peer may be restarting");
    }
}
