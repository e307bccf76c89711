//! Collects the figures of repetitions, and prints their medians as a Markdown table.

use std::fmt;
use std::time::Duration;

use crate::system::System;

/// The unit of a row. More is better for a rate, and less for all others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    PerSecond,
    Seconds,
    Millis,
    Micros,
    Kilobytes,
    Megabytes,
    Times,
}

/// The rows of one section, in the order of their first figures.
#[derive(Debug)]
pub(crate) struct Table {
    title: String,
    verbose: bool,
    rows: Vec<Row>,
}

#[derive(Debug)]
struct Row {
    name: String,
    unit: Unit,
    knot: Vec<f64>,
    etcd: Vec<f64>,
}

impl Table {
    pub(crate) fn new(title: String, verbose: bool) -> Self {
        Self { title, verbose, rows: Vec::new() }
    }

    /// Tells the user what is being measured.
    pub(crate) fn progress(&self, step: &str) {
        eprintln!("... {}: {step}", self.title);
    }

    /// Adds the figure of one repetition.
    pub(crate) fn record(&mut self, system: System, name: &str, value: f64, unit: Unit) {
        if self.verbose {
            eprintln!("    {system}: {name}: {}", unit.format(value));
        }
        let at = self.rows.iter().position(|row| row.name == name).unwrap_or_else(|| {
            self.rows.push(Row { name: name.to_owned(), unit, knot: Vec::new(), etcd: Vec::new() });
            self.rows.len() - 1
        });
        match system {
            System::Knot => self.rows[at].knot.push(value),
            System::Etcd => self.rows[at].etcd.push(value),
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "### {}\n\n| Measurement | knot | etcd | Ratio | Runs |\n|---|--:|--:|--:|--:|", self.title)?;
        for Row { name, unit, knot, etcd } in &self.rows {
            let (runs, knot, etcd) = (knot.len(), median(knot), median(etcd));
            let cell = |value: Option<f64>| value.map_or("-".to_owned(), |value| unit.format(value));
            let ratio = knot.zip(etcd).and_then(|(knot, etcd)| unit.ratio(knot, etcd));
            let ratio = ratio.map_or("-".to_owned(), number);
            writeln!(out, "| {name} | {} | {} | {ratio} | {runs} |", cell(knot), cell(etcd))?;
        }
        Ok(())
    }
}

impl Unit {
    fn format(self, value: f64) -> String {
        let suffix = match self {
            Self::PerSecond => "/s",
            Self::Seconds => " s",
            Self::Millis => " ms",
            Self::Micros => " µs",
            Self::Kilobytes => " kB",
            Self::Megabytes => " MB",
            Self::Times => " x",
        };
        if value.is_finite() { number(value) + suffix } else { "-".to_owned() }
    }

    /// How many times better knot is. A figure of zero is below the resolution of its counter, and has no ratio.
    fn ratio(self, knot: f64, etcd: f64) -> Option<f64> {
        let ratio = if self == Self::PerSecond { knot / etcd } else { etcd / knot };
        ratio.is_normal().then_some(ratio)
    }
}

pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    Some(f64::midpoint(*sorted.get(sorted.len().checked_sub(1)? / 2)?, sorted[sorted.len() / 2]))
}

/// The smallest sample that `percent` of the samples do not exceed, or zero without samples.
pub(crate) fn percentile(samples: &mut [Duration], percent: usize) -> Duration {
    samples.sort_unstable();
    samples.get((samples.len() * percent).div_ceil(100).saturating_sub(1)).copied().unwrap_or_default()
}

pub(crate) fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

#[expect(clippy::cast_precision_loss, reason = "counts stay far below 2^52")]
pub(crate) fn float(count: u64) -> f64 {
    count as f64
}

/// Rounds to three digits or to a whole number, and groups thousands.
pub(crate) fn number(value: f64) -> String {
    match value {
        ..9.995 => format!("{value:.2}"),
        9.995..99.95 => format!("{value:.1}"),
        _ => {
            let mut digits = format!("{value:.0}");
            for at in (1..digits.len()).rev().skip(2).step_by(3) {
                digits.insert(at, ',');
            }
            digits
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_medians_and_ratios_that_favour_knot_above_one() {
        let mut table = Table::new("Title".to_owned(), false);
        for (knot, etcd) in [(9_000.0, 1_000.0), (3_000.0, 1.0), (10.0, 2_000.0)] {
            table.record(System::Knot, "rate", knot, Unit::PerSecond);
            table.record(System::Etcd, "rate", etcd, Unit::PerSecond);
        }
        table.record(System::Knot, "time", 2.0, Unit::Millis);
        table.record(System::Etcd, "time", 25.0, Unit::Millis);
        table.record(System::Knot, "zero", 0.0, Unit::Kilobytes);
        table.record(System::Etcd, "zero", 1.0, Unit::Kilobytes);
        table.record(System::Knot, "alone", 300.0, Unit::Megabytes);
        let expected = "\
### Title

| Measurement | knot | etcd | Ratio | Runs |
|---|--:|--:|--:|--:|
| rate | 3,000/s | 1,000/s | 3.00 | 3 |
| time | 2.00 ms | 25.0 ms | 12.5 | 1 |
| zero | 0.00 kB | 1.00 kB | - | 1 |
| alone | 300 MB | - | - | 1 |
";
        assert_eq!(table.to_string(), expected);
    }

    #[test]
    fn the_median_of_an_even_count_is_between_the_middle_values() {
        assert_eq!(median(&[4.0, 1.0, 100.0, 2.0]), Some(3.0));
        assert_eq!(median(&[]), None);
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let mut samples: Vec<Duration> = (1..=200).rev().map(Duration::from_millis).collect();
        assert_eq!([50, 99, 100].map(|percent| percentile(&mut samples, percent).as_millis()), [100, 198, 200]);
        assert_eq!(percentile(&mut samples[..10], 99), Duration::from_millis(10));
    }

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let numbers = [0.123, 9.996, 99.96, 999.6, 123_456.0, 5e6].map(number);
        assert_eq!(numbers, ["0.12", "10.0", "100", "1,000", "123,456", "5,000,000"]);
    }
}
