//! Measures the MTU of the plain paths, because a network may drop large packets without sending an ICMP error.
//!
//! The probe is an echo request of full size that must not be fragmented. If it gets no reply while a small one does, a
//! binary search finds the largest size that passes. That size becomes the MTU of the route, from which tasks learn it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use rialto_data::model::Subnet;
use rialto_node_runner::{Failure, Name, succeeded, supervise};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::ping::{Ping, RoundTrip};
use super::return_probe::PROBE_MARK;

/// The minimum MTU of IPv4 (RFC 791).
pub const PACKET_MIN: u32 = 576;
/// The least time for the replies of one round.
const ROUND: Duration = Duration::from_millis(60);
/// A size is too large after this many rounds without its reply.
const MISSES_MAX: u32 = 3;
/// The pause between measurements of all paths, and its least share for each path. The share bounds the traffic.
const INTERVAL: Duration = Duration::from_secs(10);
const INTERVAL_PER_PATH: Duration = Duration::from_millis(100);

/// A plain path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Target {
    pub is_direct: bool,
    /// The MTU that the interfaces and the settings allow.
    pub ceiling: u32,
}

type Targets = BTreeMap<Subnet, Target>;
/// The MTU of each path that is narrower than its ceiling.
type Limits = BTreeMap<Subnet, u32>;

/// The MTUs of the plain paths.
pub struct PathMtu {
    /// The paths of the present routes.
    pub paths: Targets,
    targets: watch::Sender<Targets>,
    limits: watch::Receiver<Limits>,
    _measuring: AbortOnDropHandle<()>,
}

impl PathMtu {
    /// Call it within a Tokio runtime. `changed` is called when the routes must change.
    pub fn new(round_trip: RoundTrip, changed: impl Fn() + Send + Sync + 'static) -> Self {
        let (targets, wanted) = watch::channel(Targets::new());
        let (results, limits) = watch::channel(Limits::new());
        let measurer = Measurer { targets: wanted, results, round_trip, changed: Box::new(changed) };
        let job = supervise(Name::PathMtu, &CancellationToken::new(), measurer, |measurer| Box::pin(measurer.run()));
        Self { paths: Targets::new(), targets, limits, _measuring: AbortOnDropHandle::new(job) }
    }

    /// Records the path to a machine, and returns its MTU.
    pub fn add(&mut self, subnet: Subnet, target: Target) -> u32 {
        self.paths.insert(subnet, target);
        self.limits.borrow().get(&subnet).map_or(target.ceiling, |limit| target.ceiling.min(*limit))
    }

    /// Measures the paths that answer small probes. Call it after their routes and the rules are loaded.
    pub fn probe(&self, is_answering: impl Fn(Subnet) -> bool) {
        let mut targets = self.paths.clone();
        targets.retain(|subnet, _| is_answering(*subnet));
        self.targets.send_if_modified(|before| std::mem::replace(before, targets) != *before);
    }
}

struct Measurer {
    targets: watch::Receiver<Targets>,
    results: watch::Sender<Limits>,
    round_trip: RoundTrip,
    changed: Box<dyn Fn() + Send + Sync>,
}

impl Measurer {
    async fn run(&mut self) -> Result<(), Failure> {
        let mut measured = Targets::new();
        let mut repeat_at = Instant::now();
        loop {
            succeeded();
            let targets = self.targets.borrow_and_update().clone();
            if Instant::now() >= repeat_at {
                measured.clear();
                repeat_at = Instant::now() + INTERVAL.max(INTERVAL_PER_PATH * targets.len() as u32);
            }
            let mut due = targets.clone();
            due.retain(|subnet, target| measured.get(subnet) != Some(target));
            if let Err(error) = self.measure(&due).await {
                tracing::debug!(%error, "cannot measure the MTU of the paths to other machines");
            }
            measured = targets;
            tokio::select! {
                () = sleep_until(repeat_at), if !measured.is_empty() => {}
                changed = self.targets.changed() => if changed.is_err() { return Ok(()) },
            }
        }
    }

    async fn measure(&self, targets: &Targets) -> io::Result<()> {
        let mut searches: BTreeMap<Subnet, Search> = BTreeMap::new();
        for (subnet, target) in targets {
            searches.insert(*subnet, Search::new(target.ceiling, self.results.borrow().get(subnet).copied()));
        }
        while !searches.is_empty() {
            let wait = self.round_trip.wait(ROUND, 2);
            let trials = searches.iter().map(|(subnet, search)| (*subnet, search.trial)).collect();
            let passed = round(targets, trials, wait).await?;
            let doubted = searches.keys().filter(|subnet| !passed.contains(subnet));
            let controls = doubted.map(|subnet| (*subnet, PACKET_MIN)).collect();
            let alive = round(targets, controls, wait).await?;
            // A path that is silent keeps its MTU.
            searches.retain(|subnet, search| {
                let result = search.record(passed.contains(subnet), alive.contains(subnet));
                if let Progress::Found(mtu) = result {
                    self.publish(*subnet, Some(mtu).filter(|mtu| *mtu < targets[subnet].ceiling));
                }
                result == Progress::Searching
            });
        }
        Ok(())
    }

    fn publish(&self, subnet: Subnet, limit: Option<u32>) {
        let has_changed = self.results.send_if_modified(|limits| match limit {
            Some(mtu) => limits.insert(subnet, mtu) != limit,
            None => limits.remove(&subnet).is_some(),
        });
        if has_changed {
            match limit {
                Some(mtu) => tracing::info!(%subnet, mtu, "the network drops larger packets; lowering the route's MTU"),
                None => tracing::info!(%subnet, "the network carries packets of full size again"),
            }
            (self.changed)();
        }
    }
}

/// Sends one probe of the given size on each path, and returns the paths that answer.
async fn round(targets: &Targets, sizes: Vec<(Subnet, u32)>, wait: Duration) -> io::Result<BTreeSet<Subnet>> {
    let mut answered = BTreeSet::new();
    if sizes.is_empty() {
        return Ok(answered);
    }
    let mut replied = |from: Ipv4Addr| _ = answered.insert(Subnet::of(from));
    let ping = Ping::open()?;
    ping.forbid_fragments()?;
    // These are the two kinds of probe that the rules of other machines admit.
    for (is_direct, mark) in [(true, PROBE_MARK), (false, 0)] {
        let address = |subnet: &Subnet| if is_direct { subnet.gateway() } else { subnet.base() };
        let of_kind = sizes.iter().filter(|(subnet, _)| targets[subnet].is_direct == is_direct);
        let probes: Vec<(Ipv4Addr, u32)> = of_kind.map(|(subnet, size)| (address(subnet), *size)).collect();
        ping.send_sized(&probes, mark, &mut replied).await?;
    }
    ping.receive(Instant::now() + wait, &mut replied).await?;
    Ok(answered)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Progress {
    Searching,
    Found(u32),
    Silent,
}

/// The search on one path. It tries the ceiling first, and then checks the earlier result, if there is one.
struct Search {
    /// The largest size that is known to pass, and the smallest that is known to fail.
    passes: u32,
    fails: u32,
    trial: u32,
    earlier: Option<u32>,
    /// The rounds in which only the small probe had a reply to this trial, and all rounds without any reply.
    misses: u32,
    silences: u32,
}

impl Search {
    fn new(ceiling: u32, earlier: Option<u32>) -> Self {
        Self { passes: PACKET_MIN, fails: ceiling + 1, trial: ceiling, earlier, misses: 0, silences: 0 }
    }

    /// Takes the result of a round: whether the trial had a reply, and otherwise whether a small probe had one.
    fn record(&mut self, has_passed: bool, is_alive: bool) -> Progress {
        if has_passed {
            self.passes = self.trial;
        } else if !is_alive {
            (self.misses, self.silences) = (0, self.silences + 1);
            return if self.silences < MISSES_MAX { Progress::Searching } else { Progress::Silent };
        } else if self.misses + 1 < MISSES_MAX {
            self.misses += 1;
            return Progress::Searching;
        } else {
            self.fails = self.trial;
        }
        let open = self.passes + 1..self.fails;
        let guess = self.earlier.into_iter().flat_map(|mtu| [mtu, mtu + 1]).find(|size| open.contains(size));
        (self.trial, self.misses) = (guess.unwrap_or(self.passes.midpoint(self.fails)), 0);
        if open.is_empty() { Progress::Found(self.passes) } else { Progress::Searching }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the result and the number of rounds. `is_lost` selects the rounds whose trial is lost by chance.
    fn search(mtu: u32, earlier: Option<u32>, is_lost: fn(u32) -> bool) -> (Progress, u32) {
        let mut search = Search::new(1_500, earlier);
        let mut rounds =
            (1..100).map(|round| (search.record(search.trial <= mtu && !is_lost(round), mtu >= PACKET_MIN), round));
        rounds.find(|(progress, _)| *progress != Progress::Searching).unwrap()
    }

    #[test]
    fn the_search_finds_the_exact_size_despite_loss() {
        for mtu in PACKET_MIN..=1_500 {
            for earlier in [None, Some(1_400)] {
                assert_eq!(search(mtu, earlier, |round| round % 3 != 0).0, Progress::Found(mtu));
            }
        }
    }

    #[test]
    fn a_wide_an_unchanged_and_a_silent_path_take_few_rounds() {
        assert_eq!(search(1_500, Some(1_400), |_| false), (Progress::Found(1_500), 1));
        assert_eq!(search(1_400, Some(1_400), |_| false), (Progress::Found(1_400), 2 * MISSES_MAX + 1));
        assert_eq!(search(0, None, |_| false), (Progress::Silent, MISSES_MAX));
    }
}
