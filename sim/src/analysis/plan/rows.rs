//! Formats a plan for the terminal and the page.

use serde::Serialize;

use super::{Plan, Times, Traffic};

/// One line of a plan's table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Row {
    /// What was measured.
    pub name: String,
    /// The cells, already formatted.
    pub numbers: Vec<String>,
    /// A remark for the end of the line; usually empty.
    pub note: String,
}

impl Plan {
    /// Columns: count, p50, p95, p99 and maximum, in milliseconds.
    #[must_use]
    pub fn times(&self) -> Vec<Row> {
        let row = |name: String, times: &Times, note: String| {
            let Times { count, p50, p95, p99, max } = *times;
            let shown = |time: f64| if count == 0 { "-".to_owned() } else { millis(time) };
            let numbers = std::iter::once(count.to_string()).chain([p50, p95, p99, max].map(shown)).collect();
            Row { name, numbers, note }
        };
        let mut rows = Vec::new();
        for convergence in &self.convergence {
            let never = if convergence.never > 0 { format!("{} never", convergence.never) } else { String::new() };
            let zone = &convergence.writer_zone;
            rows.push(row(format!("write in {zone} on most servers"), &convergence.most_ms, String::new()));
            rows.push(row(format!("write in {zone} on all servers"), &convergence.all_ms, never));
        }
        let detection = &self.detection;
        let back = detection.back_first;
        let note = if back > 0 { format!("{back} of {} restarted first", detection.crashes) } else { String::new() };
        rows.push(row("crash detected by the first server".to_owned(), &detection.first_ms, note));
        rows.push(row("crash detected by the last server".to_owned(), &detection.last_ms, String::new()));
        rows.push(row("settled after the last fault".to_owned(), &self.settled_ms, String::new()));
        rows
    }

    /// Columns: kB per run, mean and peak B/s, replication share.
    #[must_use]
    pub fn traffic(&self) -> Vec<Row> {
        let row = |name: String, traffic: &Traffic| {
            let documents = (traffic.document_bytes * 100).checked_div(traffic.bytes).unwrap_or_default();
            let [bytes, mean, peak] = [traffic.bytes.div_ceil(1_000), traffic.bytes_per_s, traffic.peak_bytes_per_s];
            let numbers = vec![bytes.to_string(), mean.to_string(), peak.to_string(), format!("{documents} %")];
            Row { name, numbers, note: String::new() }
        };
        let between = |zone: &Traffic| match zone.from == zone.to {
            true => format!("within {}", zone.from),
            false => format!("{} to {}", zone.from, zone.to),
        };
        let zones = self.zones.iter().map(|zone| row(between(zone), zone));
        let busiest = self.busiest.iter().map(|link| row(format!("busiest link: {} to {}", link.from, link.to), link));
        zones.chain(busiest).collect()
    }
}

/// About three significant digits.
fn millis(time: f64) -> String {
    if time < 10.0 {
        format!("{time:.2}")
    } else if time < 100.0 {
        format!("{time:.1}")
    } else {
        format!("{time:.0}")
    }
}
