//! Collects benchmark results and prints their medians, percentiles and targets.

use comfy_table::{CellAlignment, Table};

/// The target for a result.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    AtMost(f64),
    AtLeast(f64),
    /// A limit on the 99th percentile instead of the median.
    NearlyAllAtMost(f64),
    /// No target: the result is shown for comparison.
    None,
}

/// One row of the table: the samples of a result, in its unit.
struct Measurement {
    what: String,
    unit: &'static str,
    samples: Vec<f64>,
    target: Target,
}

/// All results, in the order of measurement.
#[derive(Default)]
pub struct Results(Vec<Measurement>);

impl Results {
    /// Adds a result and prints it at once, because a full run takes a long time.
    pub fn add(&mut self, what: impl Into<String>, unit: &'static str, mut samples: Vec<f64>, target: Target) {
        samples.sort_by(f64::total_cmp);
        let measurement = Measurement { what: what.into(), unit, samples, target };
        println!(
            "{}: {} (99 %: {})",
            measurement.what,
            measurement.median(),
            short(quantile(&measurement.samples, 0.99))
        );
        self.0.push(measurement);
    }

    /// Prints the table.
    pub fn print(&self) {
        let mut table = Table::new();
        table.load_preset(comfy_table::presets::ASCII_MARKDOWN);
        table.set_header(["", "median", "10 % … 90 %", "99 %", "min … max", "n", "target", ""]);
        for measurement in &self.0 {
            let (target, kept) = measurement.verdict();
            table.add_row([
                measurement.what.clone(),
                measurement.median(),
                format!(
                    "{} … {}",
                    short(quantile(&measurement.samples, 0.1)),
                    short(quantile(&measurement.samples, 0.9))
                ),
                short(quantile(&measurement.samples, 0.99)),
                format!(
                    "{} … {}",
                    short(quantile(&measurement.samples, 0.0)),
                    short(quantile(&measurement.samples, 1.0))
                ),
                measurement.samples.len().to_string(),
                target,
                kept.into(),
            ]);
        }
        for column in 1..=5 {
            if let Some(column) = table.column_mut(column) {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
        println!("\n{table}");
    }
}

impl Measurement {
    fn median(&self) -> String {
        format!("{} {}", short(quantile(&self.samples, 0.5)), self.unit)
    }

    fn verdict(&self) -> (String, &'static str) {
        let (median, nearly_all) = (quantile(&self.samples, 0.5), quantile(&self.samples, 0.99));
        let (sign, limit, kept) = match self.target {
            Target::AtMost(limit) => ("≤", limit, median <= limit),
            Target::AtLeast(limit) => ("≥", limit, median >= limit),
            Target::NearlyAllAtMost(limit) => ("99 % ≤", limit, nearly_all <= limit),
            Target::None => return (String::new(), ""),
        };
        (format!("{sign} {} {}", short(limit), self.unit), if kept { "met" } else { "MISSED" })
    }
}

/// The median of samples in any order, as the table shows it.
pub fn median(samples: &[f64]) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    quantile(&sorted, 0.5)
}

/// The nearest-rank quantile. It is NaN without samples.
fn quantile(sorted: &[f64], share: f64) -> f64 {
    let rank = (share * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.clamp(1, sorted.len().max(1)) - 1).copied().unwrap_or(f64::NAN)
}

/// Formats a value with three significant digits.
fn short(value: f64) -> String {
    match value.abs() {
        large if large >= 100.0 => format!("{value:.0}"),
        middle if middle >= 10.0 => format!("{value:.1}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_samples() {
        let samples: Vec<f64> = (1..=20).map(f64::from).collect();
        assert_eq!(quantile(&samples, 0.5), 10.0);
        assert_eq!(quantile(&samples, 0.0), 1.0);
        assert_eq!(quantile(&samples, 0.9), 18.0);
        assert_eq!(quantile(&samples, 1.0), 20.0);
        assert!(quantile(&[], 0.5).is_nan());
    }
}
