//! Finds the machines that send the replies to forwarded connections back through this one.
//!
//! The probe is an ICMP echo request to a machine's gateway address. The rules give it a source address to which no
//! route leads, so only the return path of `client_address` can carry the reply. A machine does not answer if it runs
//! an older version, or if the network drops or rewrites such packets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, setsockopt, socket, sockopt};
use rialto_protocol::model::Subnet;
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::packets;

/// The packet mark by which the rules recognise a probe.
pub const PROBE_MARK: u32 = 0x5400_0000;
/// The first and the longest interval between probes. It doubles after each round.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MAX: Duration = Duration::from_secs(5);
/// A machine that has not answered for this long no longer counts as answering.
const EXPIRY: Duration = Duration::from_secs(20);

/// Probes the subnets in `targets` until that channel closes, and publishes those that answer.
pub async fn probe(mut targets: watch::Receiver<BTreeSet<Subnet>>, answering: watch::Sender<BTreeSet<Subnet>>) {
    let mut prober = Prober { answered: BTreeMap::new(), answering, id: 0 };
    let mut interval = INTERVAL_MIN;
    loop {
        let subnets = targets.borrow_and_update().clone();
        prober.answered.retain(|subnet, at| subnets.contains(subnet) && at.elapsed() < EXPIRY);
        prober.publish();
        let round = async {
            if subnets.is_empty() {
                std::future::pending::<()>().await;
            }
            if let Err(error) = prober.round(&subnets, Instant::now() + interval).await {
                tracing::debug!(%error, "cannot probe the return paths of other machines");
                sleep(INTERVAL_MAX).await;
            }
        };
        interval = tokio::select! {
            () = round => (2 * interval).min(INTERVAL_MAX),
            changed = targets.changed() => if changed.is_ok() { INTERVAL_MIN } else { return },
        };
    }
}

struct Prober {
    /// When each machine last answered.
    answered: BTreeMap<Subnet, Instant>,
    answering: watch::Sender<BTreeSet<Subnet>>,
    /// The ID of the current round. A new ID gets a new conntrack entry, to which the current rules apply.
    id: u16,
}

impl Prober {
    /// Sends the probes that are due, and receives the replies until `end`.
    async fn round(&mut self, subnets: &BTreeSet<Subnet>, end: Instant) -> io::Result<()> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let raw = socket(AddressFamily::Inet, SockType::Raw, flags, SockProtocol::Icmp)?;
        setsockopt(&raw, sockopt::Mark, &PROBE_MARK)?;
        // A raw socket sends and receives with the same calls as a UDP socket.
        let raw = UdpSocket::from_std(raw.into())?;
        self.id = self.id.wrapping_add(1);
        for subnet in subnets {
            if self.answered.get(subnet).is_none_or(|at| at.elapsed() >= INTERVAL_MAX / 2) {
                // A missing route counts as a missing reply.
                let _ = raw.send_to(&packets::echo_request(self.id), (subnet.gateway(), 0)).await;
            }
        }
        let mut packet = [0; 128];
        while let Ok(received) = timeout_at(end, raw.recv_from(&mut packet)).await {
            let (length, from) = received?;
            let from = if let IpAddr::V4(from) = from.ip() { from } else { Ipv4Addr::UNSPECIFIED };
            let subnet = Subnet::of(from);
            let is_reply = from == subnet.gateway() && packets::echo_reply_id(&packet[..length]) == Some(self.id);
            if is_reply && subnets.contains(&subnet) && self.answered.insert(subnet, Instant::now()).is_none() {
                self.publish();
            }
        }
        if self.answered.len() < subnets.len() {
            // The probes have made the kernel resolve these machines. The reconciler may be waiting for the result.
            self.answering.send_modify(|_| {});
        }
        Ok(())
    }

    fn publish(&self) {
        let now: BTreeSet<Subnet> = self.answered.keys().copied().collect();
        self.answering.send_if_modified(|before| std::mem::replace(before, now) != *before);
    }
}
