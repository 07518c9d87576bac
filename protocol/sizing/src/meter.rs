//! A machine's side: turns the samples of its tasks into peaks, and decides when to report them.

use crate::{HOUR_MS, MINUTE_MS, Summary};

/// CPU use is averaged over this time, in ms.
const WINDOW_MS: u64 = 5 * MINUTE_MS;
/// The memory of a new service is first reported after this time, in ms. A program has loaded little before that.
const LOADING_MS: u64 = 20_000;
/// The shortest interval between a machine's reports of a peak that raises the recommendation, in ms.
const URGENT_MS: u64 = 30_000;
/// The interval at which it reports the other peaks of periods that are over, in ms.
const ROUTINE_MS: u64 = HOUR_MS;

/// Averages the CPU use of one task. Times are monotonic, in ms.
#[derive(Clone, Copy, Debug)]
pub struct Meter {
    begun_ms: u64,
    sampled_ms: u64,
    /// The sum of millicores times ms in the current window.
    work: u64,
    /// The mean of the previous window, if there was one.
    previous: Option<u64>,
}

impl Meter {
    /// Starts at a task's first sample, whose CPU use covers an unknown time.
    pub fn new(now_ms: u64) -> Self {
        Self { begun_ms: now_ms, sampled_ms: now_ms, work: 0, previous: None }
    }

    /// Adds the mean use since the previous sample. Returns the mean of the window if this sample completes it.
    pub fn sample(&mut self, now_ms: u64, cpu_millis: u64) -> Option<u64> {
        self.work = self.work.saturating_add(cpu_millis.saturating_mul(now_ms.saturating_sub(self.sampled_ms)));
        self.sampled_ms = self.sampled_ms.max(now_ms);
        let length_ms = self.sampled_ms - self.begun_ms;
        if length_ms < WINDOW_MS {
            return None;
        }
        let mean = self.work / length_ms;
        *self = Self { previous: Some(mean), ..Self::new(self.sampled_ms) };
        Some(mean)
    }

    /// Whether a window has been completed.
    pub fn has_full_window(&self) -> bool {
        self.previous.is_some()
    }

    /// Continues an ended task's window at the first sample of another task. The time between them does not count.
    pub fn resume(self, now_ms: u64) -> Self {
        let length_ms = self.sampled_ms - self.begun_ms;
        Self { begun_ms: now_ms.saturating_sub(length_ms), sampled_ms: now_ms, ..self }
    }

    /// The mean of an ended task's last five minutes, or of its whole life if that was shorter.
    pub fn finish(self) -> Option<u64> {
        let length_ms = self.sampled_ms - self.begun_ms;
        let Some(previous) = self.previous else { return self.work.checked_div(length_ms) };

        // The previous window fills the rest, so that a short burst at the end does not stand for five minutes.
        let earlier_work = previous.saturating_mul(WINDOW_MS - length_ms);
        Some(self.work.saturating_add(earlier_work) / WINDOW_MS)
    }
}

/// Collects the peaks of one service on one machine, until the cluster's summary has them.
///
/// A report needs no acknowledgement: it is repeated until the summary covers it. Steady use therefore causes one report
/// for each period, or none if another machine was first.
#[derive(Clone, Debug)]
pub struct Reporter {
    own: Summary,
    /// Whether `own` may hold a peak that the cluster's summary lacks.
    has_news: bool,
    /// Whether such a peak may raise the recommendation.
    is_urgent: bool,
    /// The monotonic times from which the next urgent and routine reports may be sent, in ms.
    urgent_ms: u64,
    routine_ms: u64,
    /// The monotonic time from which memory is reported without any CPU use, in ms.
    loaded_ms: u64,
}

impl Reporter {
    pub fn new(now_ms: u64) -> Self {
        Self {
            own: Summary::default(),
            has_news: false,
            is_urgent: false,
            urgent_ms: now_ms,
            routine_ms: now_ms,
            loaded_ms: now_ms + LOADING_MS,
        }
    }

    /// Adds a measurement of one task, as [`Summary::observe`] does.
    pub fn observe(&mut self, wall_ms: u64, cpu_millis: Option<u64>, memory_bytes: Option<u64>) {
        if self.own.observe(wall_ms, cpu_millis, memory_bytes) {
            (self.has_news, self.is_urgent) = (true, true);
        }
    }

    /// Adds a kill of a task that had this much memory.
    pub fn observe_kill(&mut self, wall_ms: u64, memory_bytes: u64) {
        if self.own.observe_kill(wall_ms, memory_bytes) {
            self.has_news = true;
            self.is_urgent = true;
            // The report is due at once, because a machine whose last task has ended takes no more samples.
            self.urgent_ms = 0;
            self.loaded_ms = 0;
        }
    }

    /// Whether some peak still has to reach the cluster's summary.
    pub fn has_news(&self) -> bool {
        self.has_news
    }

    /// Returns the report that is due, if any. `recorded` provides the cluster's summary.
    pub fn report(&mut self, now_ms: u64, wall_ms: u64, recorded: impl FnOnce() -> Summary) -> Option<Summary> {
        // The routine keeps the phase of the first task's start, so that services do not all report when a period begins.
        let is_routine = now_ms >= self.routine_ms;
        if is_routine {
            self.routine_ms = now_ms + ROUTINE_MS;
        }
        if !self.has_news || !(is_routine || self.is_urgent && now_ms >= self.urgent_ms) {
            return None;
        }
        let recorded = recorded();
        self.own = self.own.until(wall_ms);
        if recorded.covers(&self.own) {
            self.has_news = false;
            return None;
        }
        if now_ms < self.loaded_ms && self.own.peak().cpu_millis == 0 && recorded.peak().cpu_millis == 0 {
            return None;
        }
        let news = self.own.beyond(&recorded);
        self.is_urgent = news.killed_with().is_some() || recorded.used().is_none_or(|used| !used.covers(news.peak()));
        if self.is_urgent {
            self.urgent_ms = now_ms + URGENT_MS;
            return Some(news);
        }
        Some(news.finished(wall_ms)).filter(|finished| is_routine && !recorded.covers(finished))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DAY_MS, MIB};

    /// The seconds at which a machine reports during a day, given the MiB in use at each time and which reports are lost.
    fn reports(mib: impl Fn(u64) -> u64, is_lost: impl Fn(u64) -> bool) -> Vec<u64> {
        let (mut meter, mut reporter, mut recorded) = (Meter::new(0), Reporter::new(0), Summary::default());
        let mut times = Vec::new();
        for now_ms in (0..DAY_MS).step_by(10_000) {
            let second = now_ms / 1_000;
            reporter.observe(now_ms, meter.sample(now_ms, 200), Some(mib(second) * MIB));
            if let Some(report) = reporter.report(now_ms, now_ms, || recorded.clone()) {
                times.push(second);
                if !is_lost(second) {
                    recorded.merge(&report);
                }
            }
        }
        times
    }

    #[test]
    fn steady_use_is_reported_once_for_each_period() {
        assert_eq!(reports(|second| 100 - second % 7, |_| false), [20, 300, 43_200, 64_800]);
    }

    #[test]
    fn a_new_peak_is_repeated_until_the_summary_has_it() {
        let times =
            reports(|second| if second == 1_000 { 200 } else { 100 }, |second| (1_000..1_050).contains(&second));
        assert_eq!(times[..6], [20, 300, 1_000, 1_030, 1_060, 43_200]);
    }

    #[test]
    fn a_kill_is_reported_at_once_and_until_the_summary_has_it() {
        let mut reporter = Reporter::new(0);
        reporter.observe(0, Some(100), Some(40 * MIB));
        let mut recorded = reporter.report(0, 0, Summary::default).unwrap();

        reporter.observe_kill(1_000, 200 * MIB);
        assert!(reporter.report(1_000, 1_000, || recorded.clone()).is_some());
        let repeated = reporter.report(31_000, 31_000, || recorded.clone()).unwrap();
        assert!(repeated.is_valid());

        recorded.merge(&repeated);
        assert_eq!(recorded.recommend(31_000).unwrap().killed_with, Some(200 * MIB));
        assert_eq!(reporter.report(61_000, 61_000, || recorded.clone()), None);
    }

    #[test]
    fn cpu_is_weighted_by_time_and_a_short_task_counts() {
        let mut meter = Meter::new(0);
        assert_eq!((meter.finish(), meter.sample(2_000, 1_000), meter.finish()), (None, None, Some(1_000)));
        assert_eq!((meter.sample(20_000, 0), meter.finish()), (None, Some(100)));
    }

    #[test]
    fn a_burst_at_either_end_of_a_task_is_averaged_over_five_minutes() {
        let mut meter = Meter::new(0);
        assert_eq!(meter.sample(30_000, 1_000), None);
        assert_eq!(meter.sample(300_000, 0), Some(100));

        assert_eq!(meter.sample(330_000, 1_000), None);
        assert_eq!(meter.finish(), Some(190));
    }

    #[test]
    fn short_tasks_fill_a_window_together() {
        let mut first = Meter::new(0);
        assert_eq!(first.sample(100_000, 900), None);
        assert!(!first.has_full_window());

        let mut second = first.resume(HOUR_MS);
        assert_eq!(second.sample(HOUR_MS + 190_000, 300), None);
        assert_eq!(second.sample(HOUR_MS + 200_000, 300), Some(500));
        assert!(second.has_full_window());
    }
}
