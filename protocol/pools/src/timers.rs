//! Backoff, and amounts that must last before they count. All times are monotonic, in ms.

use rialto_primitives::Backoff;

const DELAY: Backoff = Backoff::from_ms(5_000, 600_000);

/// Delays an action after failures.
#[derive(Clone, Debug, Default)]
pub(crate) struct Retry {
    failures: u32,
    until_ms: u64,
    /// The message of the last failure.
    pub error: Option<String>,
}

impl Retry {
    /// Failures within one delay count once, because they come from concurrent calls.
    pub fn fail(&mut self, now_ms: u64, error: String) {
        if self.is_due(now_ms) {
            self.until_ms = now_ms + DELAY.delay_ms(self.failures);
            self.failures = self.failures.saturating_add(1);
        }
        self.error = Some(error);
    }

    pub fn is_due(&self, now_ms: u64) -> bool {
        now_ms >= self.until_ms
    }
}

/// Counts the rounds in which a pool paid for machines that never ran a task, although tasks waited.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waste {
    rounds: u32,
    last_ms: u64,
}

impl Waste {
    /// After this many rounds in a row, each further one causes a pause.
    const ROUNDS_MAX: u32 = 8;
    const PAUSE_MS: u64 = 6 * 3_600_000;

    /// Counts such a machine. Those within `round_ms` count once, because they were rented together.
    pub fn count(&mut self, now_ms: u64, round_ms: u64) {
        if self.rounds == 0 || now_ms >= self.last_ms + round_ms {
            *self = Self { rounds: self.rounds + 1, last_ms: now_ms };
        }
    }

    pub fn pauses(&self, now_ms: u64) -> bool {
        self.rounds >= Self::ROUNDS_MAX && now_ms < self.last_ms + Self::PAUSE_MS
    }
}

/// For each unit of a changing amount, the time since which the amount has included it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sustained(Vec<u64>);

impl Sustained {
    /// Records the present amount. Returns its minimum over the last `period_ms`.
    pub fn update(&mut self, now_ms: u64, amount: usize, period_ms: u64) -> usize {
        self.0.resize(amount, now_ms);
        self.0.partition_point(|since_ms| since_ms + period_ms <= now_ms)
    }

    /// Forgets the oldest units, which have been acted on.
    pub fn consume(&mut self, amount: usize) {
        self.0.drain(..amount.min(self.0.len()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eight_rounds_of_useless_machines_pause_the_pool() {
        let mut waste = Waste::default();
        for round in 0..8 {
            assert!(!waste.pauses(round * 1_000));
            (0..20).for_each(|machine| waste.count(round * 1_000 + machine, 1_000));
        }
        assert!(waste.pauses(8_000) && !waste.pauses(8_000 + Waste::PAUSE_MS));
    }

    #[test]
    fn only_the_part_that_has_lasted_counts() {
        let mut surplus = Sustained::default();
        let samples = [(0, 3), (5, 1), (6, 4), (10, 4), (16, 4)];
        assert_eq!(samples.map(|(now_ms, amount)| surplus.update(now_ms, amount, 10)), [0, 0, 0, 1, 4]);
        surplus.consume(3);
        assert_eq!(surplus.update(17, 2, 10), 1);
    }

    #[test]
    fn the_delay_doubles_up_to_a_limit() {
        let (mut backoff, mut now_ms, mut delays) = (Retry::default(), 0, Vec::new());
        for _ in 0..40 {
            backoff.fail(now_ms, "full".into());
            backoff.fail(now_ms + 1, "also full".into());
            delays.push(backoff.until_ms - now_ms);
            now_ms = backoff.until_ms;
        }
        assert_eq!((delays[0], delays[1], delays[39]), (5_000, 10_000, 600_000));
    }
}
