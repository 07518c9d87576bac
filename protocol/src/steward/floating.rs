//! Decides what one machine does about one floating address.
//!
//! The holder keeps the address until it dies, drains or falls ill. The machine that is next in line probes the address
//! with ARP all the time, and takes it when the answers end. It therefore acts sooner than the failure detector, and
//! never while the holder's kernel still answers. A machine that moves the address with a command cannot probe, and waits
//! until the holder is down. The terms in the reports resolve the conflicts that partitions leave.

use rialto_primitives::Backoff;

use crate::base::ids::PeerId;
use crate::base::injected_bug::FloatingBug;
use crate::model::floating::Report;

/// How long the kernel keeps an address that is not renewed, in ms.
pub const LIFETIME_MS: u64 = 30_000;
/// How long a probe waits for an answer, in ms.
pub const PROBE_MS: u64 = 150;
/// The number of consecutive unanswered probes after which an address is free.
const SILENCES: u32 = 10;
/// The interval between probes that are answered, in ms.
const WATCH_MS: u64 = 400;
/// An unanswered probe counts for this long, in ms.
const PROBE_AGE_MAX_MS: u64 = 2_000;
/// The interval at which the holder renews and announces the address, in ms.
const RENEW_MS: u64 = 3_000;
/// The longest time between two steps, in ms.
const IDLE_MS: u64 = 1_000;
/// The time for records to arrive before a command runs, after a start or a conflict, in ms.
const SETTLE_MS: u64 = 3_000;
/// The times after the loss of a machine at which the holder repeats its command, in ms. That machine may only be cut
/// off, and run its own command. The second time allows for a slow one.
const REPEATS_MS: [u64; 2] = [10_000, 50_000];
/// An ailment counts once it has lasted this long, in ms. A proxy that is still starting therefore moves nothing.
const AILING_MS: u64 = 5_000;
/// How long a holder counts as outnumbered after a partition has healed, in ms.
const OUTNUMBERED_MS: u64 = 30_000;
/// After this many failures, a machine gets the address only if no other can take it.
pub(crate) const FAILURES_MAX: u32 = 3;
/// The pause after a failure doubles from one second to this limit, in ms.
const PAUSE_MAX_MS: u64 = 300_000;
/// The maximum length of a message in a report, in characters.
const MESSAGE_CHARS_MAX: usize = 300;

/// What the daemon knows about its machine and the address.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Host {
    /// Whether the kernel has the address as a floating one.
    pub has_address: bool,
    /// Whether a command moves the address to this machine.
    pub uses_command: bool,
    /// Why the machine cannot hold the address.
    pub obstacle: Option<String>,
    /// Why the machine should hold the address only if no other can.
    pub ailment: Option<String>,
}

/// What a peer's ledger and failure detector say about the address.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    pub(crate) now_ms: u64,
    pub(crate) is_listed: bool,
    /// This machine's published report.
    pub(crate) own: Option<Report>,
    pub(crate) is_draining: bool,
    /// Whether this peer reaches fewer than half of the machines.
    pub(crate) is_outnumbered: bool,
    /// The number of machines that are down.
    pub(crate) down: usize,
    /// The highest term of the other machines.
    pub(crate) highest_term: u64,
    /// The strongest claim of another machine, which may be down.
    pub(crate) rival: Option<Rival>,
    /// The other machine that holds the address and is not down.
    pub(crate) holder: Option<PeerId>,
    /// Whether that machine's heartbeats have stopped, while this peer is not cut off itself.
    pub(crate) is_holder_missed: bool,
    /// How long the holder must have been missed before this machine takes the address, in ms.
    pub(crate) patience_ms: u64,
    /// Whether this machine is the first in line after the holder.
    pub(crate) is_next: bool,
    /// Whether another healthy machine could take the address.
    pub(crate) has_relief: bool,
}

/// Another machine's claim to hold the address.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rival {
    pub term: u64,
    /// Whether it wins if the terms are equal.
    pub wins_ties: bool,
    pub outnumbered: bool,
}

/// What the daemon must do next. Except after `Wait` and `End`, it then calls [`Keeper::done`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Wait this many ms, or until the cluster changes.
    Wait(u64),
    /// Send one ARP probe, and wait [`PROBE_MS`] for an answer.
    Probe,
    /// Give the kernel the address. Then announce it, or run the command.
    Take,
    /// Extend the address's lifetime. Without a command, probe it, and announce it if no other host answers.
    Renew,
    /// Remove the address from the kernel.
    Release,
    /// The address no longer belongs to the cluster.
    #[default]
    End,
}

/// One machine's state for one address.
#[derive(Debug, Default)]
pub struct Keeper {
    report: Report,
    has_started: bool,
    action: Action,
    /// The holder at the time of the last probe, and the last holder that answered.
    watched: Option<PeerId>,
    heard: Option<PeerId>,
    /// Since when the machine that claims the address has been silent or down.
    missed_ms: Option<u64>,
    silences: u32,
    probed_ms: u64,
    renew_ms: u64,
    /// The machine does not take the address before this time.
    retry_ms: u64,
    ailing_from_ms: Option<u64>,
    outnumbered_until_ms: u64,
    down: usize,
    /// The times at which the holder still has to repeat its command.
    repeats_ms: Vec<u64>,
    bug: Option<FloatingBug>,
}

impl Keeper {
    /// Injects a bug for the simulator.
    #[doc(hidden)]
    pub fn inject(&mut self, bug: Option<FloatingBug>) {
        self.bug = bug;
    }

    /// Whether this machine holds the address.
    pub fn holds(&self) -> bool {
        self.report.holds
    }

    /// The report that the daemon must publish before it performs the last step's action, if it differs from the
    /// published one. `Some(None)` deletes the report. Other machines learn of a release only after it has happened.
    pub fn news(&self, survey: &Survey) -> Option<Option<Report>> {
        let report = (self.action != Action::End).then_some(&self.report);
        (self.action != Action::Release && report != survey.own.as_ref()).then(|| report.cloned())
    }

    /// Decides the next action.
    pub fn step(&mut self, survey: &Survey, host: &Host) -> Action {
        if !std::mem::replace(&mut self.has_started, true) {
            self.resume(survey, host);
        }
        self.observe(survey, host);
        self.action = match (survey.is_listed, self.report.holds) {
            (true, true) => self.keep(survey, host),
            (true, false) => self.seek(survey, host),
            (false, _) => {
                self.report.holds = false;
                if host.has_address { Action::Release } else { Action::End }
            }
        };
        if self.action == Action::Take {
            self.repeats_ms.retain(|at_ms| *at_ms > survey.now_ms);
        }
        self.action
    }

    /// Records the result of the last action: the MAC address of a host that answered a probe, or a message for users.
    pub fn done(&mut self, now_ms: u64, result: Result<Option<String>, String>) {
        match (self.action, result) {
            (_, Err(message)) => {
                self.retry_ms = now_ms + Backoff::from_ms(1_000, PAUSE_MAX_MS).delay_ms(self.report.failures);
                self.report.failures = self.report.failures.saturating_add(1);
                self.report.failure = Some(message.chars().take(MESSAGE_CHARS_MAX).collect());
            }
            (Action::Probe, Ok(None)) => (self.probed_ms, self.silences) = (now_ms, self.silences.saturating_add(1)),
            (Action::Probe, Ok(answer)) => {
                (self.probed_ms, self.silences, self.heard) = (now_ms, 0, self.watched);
                self.report.answered_by = answer.filter(|_| self.watched.is_none());
            }
            (Action::Take, Ok(_)) => {
                self.report = build!(Report { term: self.report.term, holds: true, ..Report::default() });
                // The first announcement may get lost.
                (self.renew_ms, self.silences, self.heard) = (now_ms + IDLE_MS, 0, None);
            }
            (Action::Renew, Ok(answer)) => self.report.answered_by = answer,
            _ => {}
        }
    }

    /// Continues where the daemon's previous run ended.
    fn resume(&mut self, survey: &Survey, host: &Host) {
        let own = survey.own.clone().unwrap_or_default();
        // With a command, the kernel of a former holder may still have the address.
        self.report = build!(Report { term: own.term, holds: own.holds || !host.uses_command, ..Report::default() });
        if own.holds {
            (self.report.failures, self.report.failure) = (own.failures, own.failure);
        }
        self.ailing_from_ms = own.ailment.map(|_| survey.now_ms);
        self.down = survey.down;
        self.outnumbered_until_ms = if own.outnumbered { survey.now_ms + OUTNUMBERED_MS } else { 0 };
        self.retry_ms = if host.uses_command { survey.now_ms + SETTLE_MS } else { 0 };
    }

    fn observe(&mut self, survey: &Survey, host: &Host) {
        let now_ms = survey.now_ms;
        if survey.is_outnumbered {
            self.outnumbered_until_ms = now_ms + OUTNUMBERED_MS;
        }
        if std::mem::replace(&mut self.down, survey.down) < survey.down && host.uses_command {
            self.repeats_ms = REPEATS_MS.map(|ms| now_ms + ms).into();
        }
        if now_ms >= self.retry_ms + PAUSE_MAX_MS {
            (self.report.failures, self.report.failure) = (0, None);
        }
        self.report.holds &= host.has_address;
        if self.action == Action::Take && !self.report.holds {
            // A command that has failed may still have moved the address.
            self.raise_term(survey);
        }
        self.ailing_from_ms = host.ailment.as_ref().map(|_| self.ailing_from_ms.unwrap_or(now_ms + AILING_MS));
        self.report.ailment = host.ailment.clone().filter(|_| self.ailing_from_ms <= Some(now_ms));
        self.report.obstacle.clone_from(&host.obstacle);
        self.report.outnumbered = self.report.holds && now_ms < self.outnumbered_until_ms;
    }

    /// The holder's step.
    fn keep(&mut self, survey: &Survey, host: &Host) -> Action {
        let (now_ms, report) = (survey.now_ms, &self.report);
        // A machine that took the address while it was cut off does not displace the holder that served the others.
        let is_superseded = survey.rival.is_some_and(|rival| {
            (rival.term, rival.wins_ties) > (report.term, false) && (report.outnumbered || !rival.outnumbered)
        });
        if is_superseded || report.outnumbered && report.answered_by.is_some() {
            if self.bug == Some(FloatingBug::NeverGiveWay) {
                return Action::Renew;
            }
            // The other holder then draws the traffic back.
            self.raise_term(survey);
            self.retry_ms = self.retry_ms.max(now_ms + SETTLE_MS);
            return self.give_up(host);
        }
        let is_unfit = survey.is_draining || report.ailment.is_some() || report.failures >= FAILURES_MAX;
        if report.obstacle.is_some() || is_unfit && survey.has_relief {
            return self.give_up(host);
        }
        let is_overtaken = survey.highest_term >= report.term && report.term < u64::MAX;
        let must_repeat = !survey.is_outnumbered && self.repeats_ms.first().is_some_and(|at_ms| *at_ms <= now_ms);
        if (is_overtaken || must_repeat || report.failures > 0) && now_ms >= self.retry_ms {
            self.raise_term(survey);
            return Action::Take;
        }
        if now_ms < self.renew_ms {
            return Action::Wait(IDLE_MS.min(self.renew_ms - now_ms));
        }
        self.renew_ms = now_ms + RENEW_MS;
        Action::Renew
    }

    /// A provider sends the traffic here until the next holder's command has run, so the address then expires by itself.
    fn give_up(&mut self, host: &Host) -> Action {
        (self.report.holds, self.report.outnumbered, self.report.answered_by) = (false, false, None);
        if host.uses_command { Action::Wait(IDLE_MS) } else { Action::Release }
    }

    /// The step of any other machine.
    fn seek(&mut self, survey: &Survey, host: &Host) -> Action {
        let now_ms = survey.now_ms;
        if host.has_address && !host.uses_command {
            return Action::Release;
        }
        let is_ready = survey.is_next && host.obstacle.is_none() && now_ms >= self.retry_ms;
        if !is_ready || now_ms > self.probed_ms + PROBE_AGE_MAX_MS {
            (self.silences, self.heard) = (0, self.heard.filter(|_| is_ready));
        }
        if !is_ready || survey.holder.is_some() {
            self.report.answered_by = None;
        }
        let is_missed = survey.rival.is_some() && (survey.holder.is_none() || survey.is_holder_missed);
        self.missed_ms = is_missed.then(|| self.missed_ms.unwrap_or(now_ms));
        let is_tolerated = self.missed_ms.is_some_and(|missed_ms| now_ms < missed_ms + survey.patience_ms);
        if !is_ready || host.uses_command && (survey.holder.is_some() || is_tolerated) {
            return Action::Wait(IDLE_MS);
        }
        let is_handed_over = self.heard.is_some() && survey.rival.is_none();
        let is_free = match survey.holder {
            None => host.uses_command || self.silences >= if is_handed_over { 1 } else { SILENCES },
            // A holder that has never answered may be on another segment.
            Some(_) => self.heard == survey.holder && self.silences >= SILENCES && survey.is_holder_missed,
        };
        if is_free && !is_tolerated {
            self.raise_term(survey);
            return Action::Take;
        }
        let is_urgent = is_handed_over || (1..SILENCES).contains(&self.silences);
        if !is_urgent && now_ms < self.probed_ms + WATCH_MS {
            return Action::Wait(self.probed_ms + WATCH_MS - now_ms);
        }
        self.watched = survey.holder;
        Action::Probe
    }

    fn raise_term(&mut self, survey: &Survey) {
        self.report.term = self.report.term.max(survey.highest_term).saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OTHER: PeerId = PeerId([2; 32]);

    fn survey() -> Survey {
        Survey { now_ms: 10_000, is_listed: true, is_next: true, ..Survey::default() }
    }

    /// Runs a keeper for `ms`, with the same result for every action. Returns the times at which it took the address.
    fn takes(
        keeper: &mut Keeper,
        survey: &mut Survey,
        host: &Host,
        ms: u64,
        result: Result<Option<&str>, &str>,
    ) -> Vec<u64> {
        let (until_ms, mut times) = (survey.now_ms + ms, Vec::new());
        while survey.now_ms < until_ms && !keeper.holds() {
            match keeper.step(survey, host) {
                Action::Wait(ms) => survey.now_ms += ms,
                action => {
                    times.extend((action == Action::Take).then_some(survey.now_ms));
                    survey.now_ms += PROBE_MS;
                    keeper.done(survey.now_ms, result.map(|mac| mac.map(Into::into)).map_err(Into::into));
                }
            }
        }
        times
    }

    #[test]
    fn only_a_holder_that_has_answered_and_is_missed_loses_the_address_before_it_is_down() {
        let rival = Some(Rival { term: 1, wins_ties: false, outnumbered: false });
        for (has_answered, is_holder_missed) in [(true, true), (true, false), (false, true)] {
            let (mut keeper, host) = (Keeper::default(), Host::default());
            let mut survey = Survey { holder: Some(OTHER), rival, highest_term: 1, is_holder_missed, ..survey() };
            assert!(takes(&mut keeper, &mut survey, &host, 5_000, Ok(has_answered.then_some("mac"))).is_empty());
            takes(&mut keeper, &mut survey, &host, 2_500, Ok(None));
            assert_eq!(keeper.holds(), has_answered && is_holder_missed);
        }
    }

    #[test]
    fn a_failing_command_is_repeated_ever_more_rarely() {
        let (mut keeper, host) = (Keeper::default(), Host { uses_command: true, ..Host::default() });
        let times = takes(&mut keeper, &mut survey(), &host, 3_600_000, Err("no credentials"));
        let pauses: Vec<u64> = times.windows(2).map(|pair| (pair[1] - pair[0]) / 1_000).collect();
        assert_eq!(pauses[..11], [1, 2, 4, 8, 16, 32, 64, 128, 256, 300, 300]);
        assert_eq!(keeper.report.failure.as_deref(), Some("no credentials"));
    }

    #[test]
    fn an_ailing_holder_releases_the_address_before_it_says_so_and_only_to_a_healthy_machine() {
        let mut host = Host { has_address: true, ailment: Some("no proxy".into()), ..Host::default() };
        let own = Some(build!(Report { term: 1, holds: true, ..Report::default() }));
        let (mut keeper, mut survey) = (Keeper::default(), Survey { own, has_relief: true, ..survey() });
        assert_eq!((keeper.step(&survey, &host), keeper.news(&survey)), (Action::Renew, None));
        (survey.now_ms, survey.has_relief) = (survey.now_ms + AILING_MS, false);
        assert_eq!(keeper.step(&survey, &host), Action::Renew);
        (survey.has_relief, survey.is_next) = (true, false);
        assert_eq!((keeper.step(&survey, &host), keeper.news(&survey)), (Action::Release, None));
        host.has_address = false;
        keeper.step(&survey, &host);
        assert!(keeper.news(&survey).flatten().is_some_and(|report| !report.holds));
    }
}
