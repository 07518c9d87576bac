//! Moves a machine from its direct route to the tunnel if the network drops the packets of tasks.
//!
//! A reply to `return_probe` proves that a direct route works, so a healthy cluster sends no further packets. A machine
//! that stays silent is a *suspect*. It gets a host route through the tunnel to its tunnel address, which carries only
//! probes. Each probe needs both directions, so the other machine suspects this one too and adds the matching route.
//!
//! Silence alone changes nothing: the machine may run an older version, or a firewall may drop ICMP. The route moves
//! only after the tunnel has answered repeatedly while the direct route has not. It moves back only if the tunnel stops
//! answering or the machine goes down. If only one machine of a pair has moved, it ignores the other's direct probes,
//! so the other follows.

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
use tokio_util::task::AbortOnDropHandle;

use super::Names;
use super::netlink::Route;
use super::ping::{Ping, RoundTrip};
use super::return_probe::PROBE_MARK;

/// How long a machine must be silent to become a suspect.
pub const SUSPECT_AFTER: Duration = Duration::from_secs(3);
/// The prefix length of the route that carries the probes.
pub const PROBE_PREFIX: u8 = 32;
/// The least time for the replies of one round.
const ROUND: Duration = Duration::from_millis(100);
/// The tunnel must answer in this many rounds, out of at most `ROUNDS_MAX`, and the direct route in none.
const REPLIES_NEEDED: u32 = 8;
const ROUNDS_MAX: u32 = 24;
/// The pauses between trials while the suspects stay the same.
const PAUSES: Backoff = Backoff::new(ROUND, Duration::from_secs(5));
/// A machine returns to its direct route after the tunnel has been silent for this long.
const TUNNEL_EXPIRY: Duration = Duration::from_secs(30);

/// Returns the script that lets other machines probe the tunnel.
pub fn table(names: &Names, subnet: Subnet) -> String {
    let (Names { table, tunnel, .. }, base) = (names, subnet.base());
    let is_probe = format!("ip saddr @machines ip daddr {base} icmp type echo-request");
    format!("insert rule ip {table} input iifname \"{tunnel}\" {is_probe} accept\n")
}

/// The choice of path for the machines on this machine's segments.
pub struct Fallback {
    /// The machines that a direct route could reach.
    near: BTreeSet<Subnet>,
    suspects: BTreeSet<Subnet>,
    /// The machines that use the tunnel instead, as of the last [`Fallback::update`].
    tunnelled: BTreeSet<Subnet>,
    targets: watch::Sender<BTreeSet<Subnet>>,
    /// The current value of `tunnelled`, which the probing task changes.
    decided: watch::Sender<BTreeSet<Subnet>>,
    _probing: AbortOnDropHandle<()>,
}

impl Fallback {
    /// Call it within a Tokio runtime.
    pub fn new(round_trip: RoundTrip) -> Self {
        let (targets, decided) = (watch::Sender::new(BTreeSet::new()), watch::Sender::new(BTreeSet::new()));
        let state = (targets.subscribe(), decided.clone(), round_trip);
        let probing =
            supervise(Name::VxlanFallback, &CancellationToken::new(), state, |(targets, decided, round_trip)| {
                Box::pin(probe(targets, decided, round_trip))
            });
        let (near, suspects, tunnelled) = Default::default();
        Self { near, suspects, tunnelled, targets, decided, _probing: AbortOnDropHandle::new(probing) }
    }

    /// Returns a channel that changes when a machine needs another path.
    pub fn changes(&self) -> watch::Receiver<BTreeSet<Subnet>> {
        self.decided.subscribe()
    }

    /// Keeps the decisions of an earlier run, so that a restart of the peer does not return to a broken route.
    pub fn adopt(&mut self, left: &BTreeSet<Route>) {
        // Such a machine has two routes through its tunnel address: one for probes and one for its tasks.
        let through_tunnel = left.iter().filter(|route| route.via == Some(route.to));
        let (probes, tasks): (Vec<&Route>, Vec<&Route>) =
            through_tunnel.partition(|route| route.prefix == PROBE_PREFIX);
        let probed: BTreeSet<Ipv4Addr> = probes.iter().map(|route| route.to).collect();
        let adopted = tasks.iter().filter(|route| probed.contains(&route.to));
        self.tunnelled = adopted.map(|route| Subnet::of(route.to)).collect();
        self.decided.send_replace(self.tunnelled.clone());
    }

    /// Records the machines that a direct route could reach, and drops the decisions about all others.
    pub fn set_near(&mut self, near: BTreeSet<Subnet>) {
        self.decided.send_if_modified(|decided| {
            let before = decided.len();
            decided.retain(|subnet| near.contains(subnet));
            decided.len() != before
        });
        self.near = near;
    }

    /// Takes the machines that have been silent for [`SUSPECT_AFTER`]. Returns whether the routes must change.
    pub fn update(&mut self, silent: &BTreeSet<Subnet>) -> bool {
        let suspects: BTreeSet<Subnet> = silent.intersection(&self.near).copied().collect();
        let tunnelled = self.decided.borrow().clone();
        let has_changed = suspects != self.suspects || tunnelled != self.tunnelled;
        (self.suspects, self.tunnelled) = (suspects, tunnelled);
        has_changed
    }

    /// Whether the machine's tasks are reached through the tunnel.
    pub fn is_tunnelled(&self, subnet: Subnet) -> bool {
        self.tunnelled.contains(&subnet)
    }

    /// Whether the machine answers no probes on its current path.
    pub fn is_suspect(&self, subnet: Subnet) -> bool {
        self.suspects.contains(&subnet)
    }

    /// Probes the suspects. Call it after their routes and the rules are loaded.
    pub fn probe(&self) {
        self.targets.send_if_modified(|targets| std::mem::replace(targets, self.suspects.clone()) != *targets);
    }
}

/// Runs trials of the suspects in `targets`, and adds those that need the tunnel to `decided`.
async fn probe(
    targets: &mut watch::Receiver<BTreeSet<Subnet>>,
    decided: &watch::Sender<BTreeSet<Subnet>>,
    round_trip: &RoundTrip,
) -> Result<(), Failure> {
    // When each suspect last answered through the tunnel, or became a suspect.
    let mut answered: BTreeMap<Subnet, Instant> = BTreeMap::new();
    let mut pauses = PAUSES;
    loop {
        succeeded();
        let suspects = targets.borrow_and_update().clone();
        answered.retain(|subnet, _| suspects.contains(subnet));
        for subnet in &suspects {
            answered.entry(*subnet).or_insert_with(Instant::now);
        }
        if !suspects.is_empty()
            && let Err(error) = decide(&mut answered, decided, round_trip.wait(ROUND, 2)).await
        {
            tracing::debug!(%error, "cannot probe the tunnel to other machines");
        }
        tokio::select! {
            () = sleep(pauses.fail()), if !suspects.is_empty() => {}
            changed = targets.changed() => if changed.is_ok() { pauses.reset() } else { return Ok(()) },
        }
    }
}

/// Probes the tunnel to each suspect once, and compares both paths for those that answer.
async fn decide(
    answered: &mut BTreeMap<Subnet, Instant>,
    decided: &watch::Sender<BTreeSet<Subnet>>,
    wait: Duration,
) -> io::Result<()> {
    let suspects: Vec<Subnet> = answered.keys().copied().collect();
    let reached = round(&suspects, &[], wait).await?.tunnel;
    answered.iter_mut().filter(|(subnet, _)| reached.contains(*subnet)).for_each(|(_, at)| *at = Instant::now());
    let mut trial = Trial::of(reached.difference(&decided.borrow()).copied());
    for _ in 0..ROUNDS_MAX {
        let open = trial.open();
        if open.is_empty() {
            break;
        }
        trial.record(&round(&open, &open, wait).await?);
    }
    decided.send_if_modified(|decided| {
        let before = decided.clone();
        decided.retain(|subnet| answered.get(subnet).is_none_or(|at| at.elapsed() < TUNNEL_EXPIRY));
        decided.extend(trial.passed());
        for subnet in decided.difference(&before) {
            tracing::info!(%subnet, "the network drops directly routed packets of tasks; using VXLAN for this subnet");
        }
        for subnet in before.difference(decided) {
            tracing::warn!(%subnet, "VXLAN no longer reaches this subnet; returning to the direct route");
        }
        *decided != before
    });
    Ok(())
}

/// The machines that answered on each path.
#[derive(Default)]
struct Replies {
    tunnel: BTreeSet<Subnet>,
    direct: BTreeSet<Subnet>,
}

/// Sends one probe on each of the given paths.
async fn round(tunnel: &[Subnet], direct: &[Subnet], wait: Duration) -> io::Result<Replies> {
    let mut replies = Replies::default();
    let mut replied = |from: Ipv4Addr| {
        let subnet = Subnet::of(from);
        if from == subnet.base() {
            replies.tunnel.insert(subnet);
        } else if from == subnet.gateway() {
            replies.direct.insert(subnet);
        }
    };
    let bases: Vec<Ipv4Addr> = tunnel.iter().map(|subnet| subnet.base()).collect();
    let gateways: Vec<Ipv4Addr> = direct.iter().map(|subnet| subnet.gateway()).collect();
    let ping = Ping::open()?;
    // The direct probes go first, so that a late reply or a full buffer never favours the tunnel.
    ping.send(&gateways, PROBE_MARK, &mut replied).await?;
    ping.send(&bases, 0, &mut replied).await?;
    ping.receive(Instant::now() + wait, &mut replied).await?;
    Ok(replies)
}

/// The number of replies through the tunnel of each machine whose direct route has not answered.
struct Trial(BTreeMap<Subnet, u32>);

impl Trial {
    fn of(suspects: impl Iterator<Item = Subnet>) -> Self {
        Self(suspects.map(|subnet| (subnet, 0)).collect())
    }

    fn record(&mut self, replies: &Replies) {
        self.0.retain(|subnet, count| {
            *count += u32::from(replies.tunnel.contains(subnet));
            !replies.direct.contains(subnet)
        });
    }

    /// The machines that need more rounds.
    fn open(&self) -> Vec<Subnet> {
        self.0.iter().filter(|(_, count)| **count < REPLIES_NEEDED).map(|(subnet, _)| *subnet).collect()
    }

    /// The machines that only the tunnel reaches.
    fn passed(&self) -> Vec<Subnet> {
        self.0.iter().filter(|(_, count)| **count >= REPLIES_NEEDED).map(|(subnet, _)| *subnet).collect()
    }
}

#[cfg(test)]
mod tests {
    use rialto_data::model::Range;

    use super::*;

    #[test]
    fn only_a_machine_that_answers_through_the_tunnel_alone_passes() {
        let [filtered, lossy, silent] = [1, 2, 3].map(|number| Range::DEFAULT.subnet(number));
        let mut trial = Trial::of([filtered, lossy, silent].into_iter());
        for number in 1..=REPLIES_NEEDED {
            assert!(trial.passed().is_empty(), "before round {number}");
            let direct = (number == REPLIES_NEEDED).then_some(lossy).into_iter().collect();
            trial.record(&Replies { tunnel: [filtered, lossy].into(), direct });
        }
        assert_eq!((trial.passed(), trial.open()), (vec![filtered], vec![silent]));
    }
}
