//! Benchmark results.

use std::fmt::Write as _;
use std::time::Duration;

use knot_measure::millis;
use serde_json::{Value, json};

/// A target, or a lower bound measured in the same run.
pub(crate) type Against = (&'static str, f64);

#[derive(Debug)]
struct Figure {
    part: &'static str,
    name: String,
    value: f64,
    unit: &'static str,
    against: Vec<Against>,
}

impl Figure {
    /// How many times smaller than `other` this is.
    fn ratio(&self, other: f64) -> f64 {
        other / self.value
    }
}

#[derive(Debug, Default)]
pub(crate) struct Report {
    figures: Vec<Figure>,
}

impl Report {
    pub(crate) fn new() -> Self {
        Self::default()
    }

    pub(crate) fn progress(text: &str) {
        eprintln!("... {text}");
    }

    pub(crate) fn add(
        &mut self,
        part: &'static str,
        name: impl Into<String>,
        value: f64,
        unit: &'static str,
        against: &[Against],
    ) {
        self.figures.push(Figure { part, name: name.into(), value, unit, against: against.to_vec() });
    }

    pub(crate) fn time(&mut self, part: &'static str, name: impl Into<String>, value: Duration, against: &[Against]) {
        self.add(part, name, millis(value), "ms", against);
    }

    pub(crate) fn table(&self) -> String {
        let mut text = "part      figure                                        measured  against: times better, so above 1 beats it\n".to_owned();
        for figure in &self.figures {
            let Figure { part, name, value, unit, .. } = figure;
            let measured = format!("{} {unit}", number(*value));
            let _ = write!(text, "{part:<9} {name:<38} {measured:>16}");
            for (other, theirs) in &figure.against {
                let _ = write!(text, "  {other} {}: {:.2}x", number(*theirs), figure.ratio(*theirs));
            }
            text.push('\n');
        }
        text
    }

    pub(crate) fn json(&self) -> Value {
        let against = |figure: &Figure| -> Vec<Value> {
            let one = |(name, value): &Against| json!({"name": name, "value": value, "ratio": figure.ratio(*value)});
            figure.against.iter().map(one).collect()
        };
        let one = |figure: &Figure| {
            json!({
                "part": figure.part,
                "figure": figure.name,
                "value": figure.value,
                "unit": figure.unit,
                "against": against(figure),
            })
        };
        self.figures.iter().map(one).collect()
    }
}

/// A small request takes less than 0.1 ms, so small values get a third decimal.
fn number(value: f64) -> String {
    if value < 10.0 { format!("{value:.3}") } else { knot_measure::number(value) }
}
