//! Finds the machines that send the replies to forwarded connections back through this one.
//!
//! The probe is an ICMP echo request to a machine's gateway address. The rules give it a source address to which no
//! route leads, so only the return path of `client_address` can carry the reply. A machine does not answer if it runs
//! an older version, or if the network drops or rewrites such packets.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use rialto_data::model::Subnet;
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use rialto_primitives::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::ping::{Ping, RoundTrip};
use super::report::Hops;

/// The packet mark by which the rules recognise a probe.
pub const PROBE_MARK: u32 = 0x5400_0000;
/// The first and the longest interval between probes. It doubles after each round.
const INTERVAL_MIN: Duration = Duration::from_millis(100);
const INTERVAL_MAX: Duration = Duration::from_secs(5);
/// A machine that has not answered for this long no longer counts as answering.
const EXPIRY: Duration = Duration::from_secs(20);

/// Probes the subnets in `targets` until that channel closes, and publishes those that answer.
pub fn start(
    targets: watch::Receiver<BTreeSet<Subnet>>,
    answering: watch::Sender<BTreeSet<Subnet>>,
    hops: Hops,
    round_trip: RoundTrip,
) {
    let prober = Prober { answered: BTreeMap::new(), answering, hops };
    let state = (prober, targets, round_trip);
    supervise(Name::ReturnPaths, &CancellationToken::new(), state, |(prober, targets, round_trip)| {
        Box::pin(probe(prober, targets, round_trip))
    });
}

async fn probe(
    prober: &mut Prober,
    targets: &mut watch::Receiver<BTreeSet<Subnet>>,
    round_trip: &RoundTrip,
) -> Result<(), Failure> {
    let mut intervals = Backoff::new(INTERVAL_MIN, INTERVAL_MAX);
    loop {
        succeeded();
        let interval = intervals.fail();
        let subnets = targets.borrow_and_update().clone();
        prober.answered.retain(|subnet, at| subnets.contains(subnet) && at.elapsed() < EXPIRY);
        prober.publish();
        let round = async {
            if subnets.is_empty() {
                std::future::pending::<()>().await;
            }
            if let Err(error) = prober.round(&subnets, Instant::now() + round_trip.wait(interval, 2)).await {
                tracing::debug!(%error, "cannot probe the return paths of other machines");
                sleep(INTERVAL_MAX).await;
            }
        };
        tokio::select! {
            () = round => {}
            changed = targets.changed() => if changed.is_ok() { intervals.reset() } else { return Ok(()) },
        }
    }
}

struct Prober {
    /// When each machine last answered.
    answered: BTreeMap<Subnet, Instant>,
    answering: watch::Sender<BTreeSet<Subnet>>,
    hops: Hops,
}

impl Prober {
    /// Sends the probes that are due, and receives the replies until `end`.
    async fn round(&mut self, subnets: &BTreeSet<Subnet>, end: Instant) -> io::Result<()> {
        let is_due = |subnet: &&Subnet| self.answered.get(*subnet).is_none_or(|at| at.elapsed() >= INTERVAL_MAX / 2);
        let due: Vec<Subnet> = subnets.iter().filter(is_due).copied().collect();
        let (ping, known) = (Ping::open()?, self.answering.borrow().clone());
        let mut replied = |from: Ipv4Addr| {
            self.hops.record(&ping, from);
            let subnet = Subnet::of(from);
            let is_target = from == subnet.gateway() && subnets.contains(&subnet);
            if is_target && self.answered.insert(subnet, Instant::now()).is_none() {
                self.answering.send_modify(|answering| {
                    answering.insert(subnet);
                });
            }
        };
        self.hops.probe(&ping, &due, |subnet| !known.contains(subnet), &mut replied).await?;
        ping.receive(end, &mut replied).await?;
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
