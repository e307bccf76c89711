//! Collects the figures of repetitions, and prints their medians as a Markdown table.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use knot_measure::{median, millis, number, percentile};

use crate::system::System;

pub(crate) const KNOT: Column = Column::Server(System::Knot);

/// What a figure belongs to: a server, or a library of the section `merges`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Column {
    Server(System),
    Automerge,
    Loro,
}

/// How many times better knot is than one rival in one row.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ratio<'a> {
    pub(crate) table: &'a str,
    pub(crate) row: &'a str,
    pub(crate) rival: Column,
    pub(crate) value: f64,
    /// Whether the row is a rate or the duration of a whole step, as opposed to a latency or a cost.
    pub(crate) is_speed: bool,
}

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
    Count,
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
    figures: BTreeMap<Column, Vec<f64>>,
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
    pub(crate) fn record(&mut self, column: impl Into<Column>, name: &str, value: f64, unit: Unit) {
        let column = column.into();
        if self.verbose {
            eprintln!("    {column}: {name}: {}", unit.format(value));
        }

        let at = self.rows.iter().position(|row| row.name == name).unwrap_or_else(|| {
            self.rows.push(Row { name: name.to_owned(), unit, figures: BTreeMap::new() });
            self.rows.len() - 1
        });
        self.rows[at].figures.entry(column).or_default().push(value);
    }

    /// The ratios of the medians, row by row.
    pub(crate) fn ratios(&self) -> Vec<Ratio<'_>> {
        let mut ratios = Vec::new();
        for row in &self.rows {
            let is_speed = matches!(row.unit, Unit::PerSecond | Unit::Seconds);
            for rival in row.rivals() {
                if let Some(value) = row.ratio(rival) {
                    ratios.push(Ratio { table: &self.title, row: &row.name, rival, value, is_speed });
                }
            }
        }
        ratios
    }
}

impl From<System> for Column {
    fn from(system: System) -> Self {
        Self::Server(system)
    }
}

impl fmt::Display for Column {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(system) => system.fmt(out),
            Self::Automerge => out.write_str("Automerge"),
            Self::Loro => out.write_str("Loro"),
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rivals: BTreeSet<Column> = self.rows.iter().flat_map(Row::rivals).collect();

        write!(out, "### {}\n\n| Measurement | knot |", self.title)?;
        for rival in &rivals {
            write!(out, " {rival} | Ratio |")?;
        }
        writeln!(out, " Runs |\n|---|{}", "--:|".repeat(2 + 2 * rivals.len()))?;

        for row in &self.rows {
            row.write(out, &rivals)?;
        }
        Ok(())
    }
}

impl Row {
    /// Writes knot's median, each rival's median and ratio, and the number of knot's repetitions.
    fn write(&self, out: &mut fmt::Formatter<'_>, rivals: &BTreeSet<Column>) -> fmt::Result {
        write!(out, "| {} | {} |", self.name, self.cell(median(self.figures(KNOT))))?;

        for rival in rivals {
            let ratio = self.ratio(*rival).map_or("-".to_owned(), number);
            write!(out, " {} | {ratio} |", self.cell(median(self.figures(*rival))))?;
        }
        writeln!(out, " {} |", self.figures(KNOT).len())
    }

    fn rivals(&self) -> impl Iterator<Item = Column> {
        self.figures.keys().copied().filter(|column| *column != KNOT)
    }

    fn ratio(&self, rival: Column) -> Option<f64> {
        self.unit.ratio(median(self.figures(KNOT))?, median(self.figures(rival))?)
    }

    fn figures(&self, column: Column) -> &[f64] {
        self.figures.get(&column).map(Vec::as_slice).unwrap_or_default()
    }

    fn cell(&self, value: Option<f64>) -> String {
        value.map_or("-".to_owned(), |value| self.unit.format(value))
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
            Self::Count => return format!("{value:.0}"),
        };
        if value.is_finite() { number(value) + suffix } else { "-".to_owned() }
    }

    /// How many times better knot is. A figure of zero is below the resolution of its counter, and has no ratio.
    fn ratio(self, knot: f64, rival: f64) -> Option<f64> {
        let ratio = if self == Self::PerSecond { knot / rival } else { rival / knot };
        ratio.is_normal().then_some(ratio)
    }
}

/// A percentile of `samples` in milliseconds, or zero if there are none. Sorts the samples.
pub(crate) fn percentile_ms(samples: &mut [Duration], percent: usize) -> f64 {
    millis(percentile(samples, percent).unwrap_or_default())
}

#[expect(clippy::cast_precision_loss, reason = "counts stay far below 2^52")]
pub(crate) fn float(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_has_medians_and_ratios_that_favour_knot_above_one() {
        let mut table = Table::new("Title".to_owned(), false);
        for (knot, etcd) in [(9_000.0, 1_000.0), (3_000.0, 1.0), (10.0, 2_000.0)] {
            table.record(System::Knot, "rate", knot, Unit::PerSecond);
            table.record(System::EtcdGrpc, "rate", etcd, Unit::PerSecond);
        }
        table.record(System::Knot, "time", 2.0, Unit::Millis);
        table.record(System::EtcdGrpc, "time", 25.0, Unit::Millis);
        table.record(System::Redis, "time", 1.0, Unit::Millis);
        table.record(System::Knot, "zero", 0.0, Unit::Kilobytes);
        table.record(System::EtcdGrpc, "zero", 1.0, Unit::Kilobytes);
        table.record(System::Knot, "alone", 300.0, Unit::Megabytes);
        let expected = "\
### Title

| Measurement | knot | etcd gRPC | Ratio | Redis | Ratio | Runs |
|---|--:|--:|--:|--:|--:|--:|
| rate | 3,000/s | 1,000/s | 3.00 | - | - | 3 |
| time | 2.00 ms | 25.0 ms | 12.5 | 1.00 ms | 0.50 | 1 |
| zero | 0.00 kB | 1.00 kB | - | - | - | 1 |
| alone | 300 MB | - | - | - | - | 1 |
";
        assert_eq!(table.to_string(), expected);
    }
}
