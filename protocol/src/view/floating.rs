//! Queries about floating addresses: their holders, the order of succession and their problems.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use super::{Reach, View};
use crate::api::{FloatingAddressRow, FloatingAddresses, listed};
use crate::base::ids::{PeerId, rendezvous};
use crate::brain::Duty;
use crate::membership::State;
use crate::model::floating::Report;
use crate::model::tolerance::Tolerance;
use crate::steward::floating::{FAILURES_MAX, Rival, Survey};

/// A peer that has sent no heartbeat for this long has missed one, in ms.
const MISSED_MS: u64 = 1_250;
/// The most problems that are shown for one address.
const PROBLEMS_MAX: usize = 5;

impl View<'_> {
    /// The cluster's floating addresses.
    pub fn floating_addresses(&self) -> Vec<Ipv4Addr> {
        self.brain.index().floating.addresses().collect()
    }

    /// The addresses that this machine needs a [keeper](crate::steward::floating::Keeper) for: those of the cluster, and
    /// removed ones about which it still has a report.
    pub fn floating_duties(&self) -> BTreeSet<Ipv4Addr> {
        let (all, me) = (&self.brain.index().floating, self.brain.me());
        let reported = all.reports.keys().copied().filter(|address| all.report(*address, &me).is_some());
        all.addresses().filter(|_| !self.has_departed(&me)).chain(reported).collect()
    }

    /// The machine that holds an address and is not down.
    pub fn floating_holder(&self, address: Ipv4Addr) -> Option<PeerId> {
        strongest(self.floating_reports(address).filter(|(peer, _)| self.is_up_now(peer))).map(|(peer, _)| peer)
    }

    /// The input of this machine's keeper.
    pub fn floating_survey(&self, address: Ipv4Addr) -> Survey {
        let (all, members, me) = (&self.brain.index().floating, self.brain.members(), self.brain.me());
        let others = || self.floating_reports(address).filter(move |(peer, _)| *peer != me);
        let holder = strongest(others().filter(|(peer, _)| self.is_up_now(peer))).map(|(peer, _)| peer);
        let rank = |(peer, report): &(PeerId, &Report)| {
            let weight = Reverse(rendezvous(address.to_bits().into(), peer.ring()));
            (report.failures >= FAILURES_MAX, !self.is_fit(peer, report), report.failures, weight)
        };
        let next = self.floating_candidates(address).filter(|(peer, _)| Some(*peer) != holder).min_by_key(rank);
        let env = &self.brain.env;
        let is_next = env.acts_as(next.map(|(peer, _)| peer), self.now.ms) && !env.doubts_identity();
        let tolerance_ms = env.tolerance().floating_address_ms;
        Survey {
            now_ms: self.now.ms,
            is_listed: all.is_listed(address) && !self.has_departed(&me),
            own: all.report(address, &me).cloned(),
            is_draining: self.is_machine_draining(&me),
            is_outnumbered: 2 * members.live_count() < members.known_count(),
            down: members.known_count().saturating_sub(members.live_count()),
            highest_term: others().map(|(_, report)| report.term).max().unwrap_or(0),
            rival: strongest(others()).map(|(peer, report)| Rival {
                term: report.term,
                wins_ties: peer > me,
                outnumbered: report.outnumbered,
            }),
            holder,
            is_holder_missed: is_next && holder.is_some_and(|holder| self.misses_only(holder)),
            // The probes alone take the shortest tolerance.
            patience_ms: if tolerance_ms > Tolerance::FLOATING_ADDRESS_MS_MIN { tolerance_ms } else { 0 },
            is_next,
            has_relief: self.floating_standby(address, Some(me)) > 0,
        }
    }

    /// The addresses with their holders and problems.
    pub fn floating_rows(&self) -> FloatingAddresses {
        let row = |address: Ipv4Addr| {
            let holder = self.floating_holder(address);
            let standby = self.floating_standby(address, holder);
            let (machine, problems) =
                (holder.map(|peer| self.name_of(&peer)), self.floating_problems(address, holder, standby));
            build!(FloatingAddressRow { address: address.to_string(), machine, standby, problems })
        };
        build!(FloatingAddresses { addresses: self.brain.index().floating.addresses().map(row).collect() })
    }

    /// The warnings for a cluster administrator.
    pub(super) fn floating_warnings(&self, reach: Reach) -> Vec<String> {
        let rows = if self.only(reach).is_none() { self.floating_rows().addresses } else { Vec::new() };
        let of_row = |FloatingAddressRow { address, machine, mut problems, .. }: FloatingAddressRow| {
            if machine.is_none() && problems.is_empty() {
                problems.push("no machine holds it yet".into());
            }
            problems.into_iter().map(move |problem| format!("floating address {address}: {problem}"))
        };
        rows.into_iter().flat_map(of_row).collect()
    }

    fn floating_problems(&self, address: Ipv4Addr, holder: Option<PeerId>, standby: u32) -> Vec<String> {
        let (mut problems, mut obstacles) = (Vec::new(), BTreeMap::<&str, Vec<String>>::new());
        for (peer, report) in self.floating_reports(address).filter(|(peer, _)| self.is_up_now(peer)) {
            let name = || self.name_of(&peer);
            match (&report.answered_by, holder) {
                (Some(mac), Some(holder)) if holder == peer => {
                    problems.push(format!("{} holds it, but the host {mac} answers for it too", name()));
                }
                (Some(mac), None) => {
                    let former = strongest(self.floating_reports(address)).map(|(former, _)| self.name_of(&former));
                    let former = former.map(|name| format!("; that may be {name}, whose peer is down"));
                    let former = former.unwrap_or_default();
                    problems
                        .push(format!("{} does not take it, because the host {mac} answers for it{former}", name()));
                }
                _ => {}
            }
            problems.extend(report.failure.iter().map(|failure| format!("{} failed to take it: {failure}", name())));
            if holder == Some(peer) && standby == 0 {
                let ailment = self.is_machine_draining(&peer).then_some("it is draining").or(report.ailment.as_deref());
                problems.extend(
                    ailment.map(|why| format!("no healthy machine can take it from {}, although {why}", name())),
                );
            }
            if let Some(obstacle) = report.obstacle.as_deref().filter(|_| holder.is_none()) {
                obstacles.entry(obstacle).or_default().push(name());
            }
        }
        if obstacles.values().map(Vec::len).sum::<usize>() >= self.brain.members().live_count() {
            problems.extend(obstacles.into_iter().map(|(why, mut names)| {
                names.sort();
                format!("{} cannot hold it: {why}", listed(names))
            }));
        }
        problems.truncate(PROBLEMS_MAX);
        problems
    }

    /// The reports of the members, including those that are down.
    fn floating_reports(&self, address: Ipv4Addr) -> impl Iterator<Item = (PeerId, &Report)> {
        let all = self.brain.index().floating.reports.get(&address).into_iter().flatten();
        all.filter(|(peer, _)| !self.has_departed(peer)).map(|(peer, report)| (*peer, report))
    }

    /// The machines that could take an address now.
    pub(super) fn floating_candidates(&self, address: Ipv4Addr) -> impl Iterator<Item = (PeerId, &Report)> {
        self.floating_reports(address).filter(|(peer, report)| {
            let machine = self.brain.index().machines.get(peer);
            let is_running = machine.is_some_and(|one| one.restarting_until.is_none() && !one.switched_off);
            // An address moves sooner than a suspicion is decided.
            let is_suspect = self.brain.members().state(peer) == State::Suspect;
            self.brain.env.is_eligible_for(Duty::Floating, peer)
                && is_running
                && !is_suspect
                && report.obstacle.is_none()
        })
    }

    /// The number of healthy candidates other than `holder`.
    fn floating_standby(&self, address: Ipv4Addr, holder: Option<PeerId>) -> u32 {
        let others = self.floating_candidates(address).filter(|(peer, _)| Some(*peer) != holder);
        others.filter(|(peer, report)| self.is_fit(peer, report)).count() as u32
    }

    fn is_fit(&self, peer: &PeerId, report: &Report) -> bool {
        !self.is_machine_draining(peer) && report.ailment.is_none() && report.failures < FAILURES_MAX
    }

    fn is_machine_draining(&self, peer: &PeerId) -> bool {
        self.brain.index().machines.get(peer).is_some_and(|machine| machine.draining)
    }

    /// Whether the heartbeats of `holder` have stopped, and those of a third machine have not, if there is one.
    fn misses_only(&self, holder: PeerId) -> bool {
        let members = self.brain.members();
        let is_heard =
            |peer: &PeerId| members.last_seen_ms(peer) + self.brain.env.wait_for_ms(peer, MISSED_MS, 12) > self.now.ms;
        let mut third = members.live().filter(|peer| ![holder, self.brain.me()].contains(peer)).peekable();
        !is_heard(&holder) && (third.peek().is_none() || third.any(|peer| is_heard(&peer)))
    }
}

/// The holder with the highest term.
fn strongest<'a>(reports: impl Iterator<Item = (PeerId, &'a Report)>) -> Option<(PeerId, &'a Report)> {
    reports.filter(|(_, report)| report.holds).max_by_key(|(peer, report)| (report.term, *peer))
}
