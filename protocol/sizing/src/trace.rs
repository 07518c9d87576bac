//! Scores the recommendation on recorded use, with the code that machines and stewards run.
//!
//! A trace has one row for each job and resource: the job's ID, `cpu` or `memory`, and the mean use in each five
//! minutes, as a percentage of the job's reservation. From the third day on, a recommendation is computed each hour from
//! earlier samples only.

use std::collections::BTreeSet;
use std::fmt;

use serde::Serialize;

use crate::{DAY_MS, HOUR_MS, MINUTE_MS, Meter, Reporter, Summary};

const SAMPLE_MS: u64 = 5 * MINUTE_MS;
const PER_HOUR: usize = (HOUR_MS / SAMPLE_MS) as usize;
const PER_DAY: usize = (DAY_MS / SAMPLE_MS) as usize;
/// The number of samples before the first recommendation that is scored.
const UNSCORED: usize = 2 * PER_DAY;
/// 100 % stands for 16 cores or 16 GiB, so that the smallest recommendations are below the resolution of a trace.
const MILLIS_PER_PERCENT: f64 = 160.0;
const BYTES_PER_PERCENT: f64 = (16u64 << 30) as f64 / 100.0;
const PERCENT_MAX: f64 = 1e6;

/// The scores of a trace. A resource without rows has none.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Scores {
    pub jobs: usize,
    pub cpu: Option<Score>,
    pub memory: Option<Score>,
}

/// The score of one resource, as fractions.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Score {
    /// The unused part of the recommendation, averaged over jobs and hours.
    pub slack: f64,
    /// The share of job-days with a sample above the recommendation.
    pub overrun: f64,
    /// The slack of the jobs' own reservations.
    pub reserved_slack: f64,
}

/// The reason why a trace cannot be scored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TraceError(String);

impl fmt::Display for TraceError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for TraceError {}

/// The sums from which a [`Score`] is computed.
#[derive(Default)]
struct Tally {
    hours: f64,
    slack: f64,
    reserved_slack: f64,
    days: f64,
    overrun_days: f64,
}

impl Tally {
    /// Replays one row as the only task of a service.
    fn replay(&mut self, is_cpu: bool, percents: &[f64]) {
        let unit = if is_cpu { MILLIS_PER_PERCENT } else { BYTES_PER_PERCENT };
        let (mut meter, mut reporter, mut summary) = (Meter::new(0), Reporter::new(0), Summary::default());
        let mut now_ms = 0;
        for (day, samples) in percents.chunks(PER_DAY).enumerate() {
            let (is_scored, mut has_overrun) = (day * PER_DAY >= UNSCORED, false);
            for hour in samples.chunks(PER_HOUR) {
                if let Some(advice) = summary.recommend(now_ms).filter(|_| is_scored) {
                    let recommended = if is_cpu { advice.cpu_millis } else { advice.memory_bytes } as f64 / unit;
                    let mean = hour.iter().sum::<f64>() / hour.len() as f64;
                    self.hours += 1.0;
                    self.slack += (1.0 - mean / recommended).max(0.0);
                    self.reserved_slack += (1.0 - mean / 100.0).max(0.0);
                    has_overrun |= hour.iter().any(|percent| *percent > recommended);
                }
                for percent in hour {
                    now_ms += SAMPLE_MS;
                    let amount = (percent * unit).ceil() as u64;
                    let (cpu, memory) = if is_cpu { (amount, 0) } else { (0, amount) };
                    // A running task always has some memory.
                    reporter.observe(now_ms, meter.sample(now_ms, cpu), Some(memory.max(1)));
                    if let Some(report) = reporter.report(now_ms, now_ms, || summary.clone()) {
                        summary.merge(&report);
                    }
                }
            }
            self.days += f64::from(u8::from(is_scored));
            self.overrun_days += f64::from(u8::from(has_overrun));
        }
    }

    fn score(&self) -> Option<Score> {
        (self.hours > 0.0).then(|| Score {
            slack: self.slack / self.hours,
            overrun: self.overrun_days / self.days,
            reserved_slack: self.reserved_slack / self.hours,
        })
    }
}

/// Scores the text of a trace.
///
/// # Errors
///
/// Fails if a row is malformed or covers two days or less, or if there is no row.
pub fn score(text: &str) -> Result<Scores, TraceError> {
    let (mut cpu, mut memory, mut jobs) = (Tally::default(), Tally::default(), BTreeSet::new());
    for (index, line) in text.lines().enumerate().filter(|(_, line)| !line.trim().is_empty()) {
        let (job, is_cpu, percents) =
            parse(line).map_err(|fault| TraceError(format!("line {}: {fault}", index + 1)))?;
        jobs.insert(job);
        if is_cpu { &mut cpu } else { &mut memory }.replay(is_cpu, &percents);
    }
    if jobs.is_empty() {
        return Err(TraceError("the trace has no rows".into()));
    }
    Ok(Scores { jobs: jobs.len(), cpu: cpu.score(), memory: memory.score() })
}

/// Returns a row's job, whether its resource is CPU, and its samples.
fn parse(line: &str) -> Result<(&str, bool, Vec<f64>), String> {
    let mut fields = line.split(',').map(str::trim);
    let (Some(job), Some(resource @ ("cpu" | "memory"))) = (fields.next(), fields.next()) else {
        return Err("expected a job's ID, then cpu or memory, then the samples, all separated by commas".into());
    };
    let sample = |(index, field): (usize, &str)| {
        let percent = field.parse().ok().filter(|percent| (0.0..=PERCENT_MAX).contains(percent));
        percent.ok_or_else(|| format!("sample {} is not a percentage from 0 to {PERCENT_MAX}", index + 1))
    };
    let percents = fields.enumerate().map(sample).collect::<Result<Vec<f64>, _>>()?;
    if percents.len() <= UNSCORED {
        let count = percents.len();
        return Err(format!(
            "scoring starts on the third day, so a row needs over {UNSCORED} samples, but has {count}"
        ));
    }
    Ok((job, resource == "cpu", percents))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Four days of one job.
    fn row(resource: &str, percent: impl Fn(usize) -> f64) -> String {
        (0..4 * PER_DAY).fold(format!("job,{resource}"), |row, at| format!("{row},{}", percent(at))) + "\r\n"
    }

    #[test]
    fn steady_use_has_the_slack_of_its_margin() {
        let scores = score(&(row("memory", |_| 25.0) + "\n" + &row("cpu", |_| 0.0))).unwrap();
        let memory = scores.memory.unwrap();
        assert!((memory.slack - (1.0 - 1.0 / 1.05)).abs() < 0.001, "{memory:?}");
        assert_eq!((scores.jobs, memory.overrun, memory.reserved_slack), (1, 0.0, 0.75));
        assert_eq!(scores.cpu.map(|cpu| (cpu.slack, cpu.overrun)), Some((1.0, 0.0)));
    }

    #[test]
    fn a_recommendation_does_not_see_its_own_hour() {
        for spike in [3 * PER_DAY, 4 * PER_DAY - 1] {
            let scores = score(&row("memory", |at| if at == spike { 50.0 } else { 25.0 })).unwrap();
            assert_eq!((scores.memory.unwrap().overrun, scores.cpu), (0.5, None));
        }
    }

    #[test]
    fn errors_name_the_line() {
        for (text, expected) in [
            ("\n", "the trace has no rows"),
            ("\n7,disk,1", "line 2: expected a job's ID"),
            ("7,cpu,1,NaN", "line 1: sample 2 is not a percentage"),
            ("7,cpu,-1", "line 1: sample 1 is not a percentage"),
            ("7,cpu,1,2", "line 1: scoring starts on the third day"),
        ] {
            let error = score(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
