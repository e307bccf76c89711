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
    /// The table of latencies. Its columns are the count, and then p50, p95, p99 and the maximum in milliseconds.
    #[must_use]
    pub fn times(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for convergence in &self.convergence {
            let never = if convergence.never > 0 { format!("{} never", convergence.never) } else { String::new() };
            let zone = &convergence.writer_zone;
            rows.push(times_row(format!("write in {zone} on most servers"), &convergence.most_ms, String::new()));
            rows.push(times_row(format!("write in {zone} on all servers"), &convergence.all_ms, never));
        }

        let detection = &self.detection;
        let note = match detection.back_first {
            0 => String::new(),
            restarted => format!("{restarted} of {} restarted first", detection.crashes),
        };
        rows.push(times_row("crash detected by the first server".to_owned(), &detection.first_ms, note));
        rows.push(times_row("crash detected by the last server".to_owned(), &detection.last_ms, String::new()));
        rows.push(times_row("settled after the last fault".to_owned(), &self.settled_ms, String::new()));
        rows
    }

    /// The table of traffic. Its columns are kB per run, mean and peak B/s, and the share of replication.
    #[must_use]
    pub fn traffic(&self) -> Vec<Row> {
        let mut rows = Vec::new();
        for traffic in &self.zones {
            let Traffic { from, to, .. } = traffic;
            let name = if from == to { format!("within {from}") } else { format!("{from} to {to}") };
            rows.push(traffic_row(name, traffic));
        }
        if let Some(link) = &self.busiest {
            rows.push(traffic_row(format!("busiest link: {} to {}", link.from, link.to), link));
        }
        rows
    }
}

fn times_row(name: String, times: &Times, note: String) -> Row {
    let mut numbers = vec![times.count.to_string()];
    for time in [times.p50, times.p95, times.p99, times.max] {
        numbers.push(if times.count == 0 { "-".to_owned() } else { millis(time) });
    }
    Row { name, numbers, note }
}

fn traffic_row(name: String, traffic: &Traffic) -> Row {
    let replication_percent = (traffic.document_bytes * 100).checked_div(traffic.bytes).unwrap_or_default();
    let numbers = vec![
        traffic.bytes.div_ceil(1_000).to_string(),
        traffic.bytes_per_s.to_string(),
        traffic.peak_bytes_per_s.to_string(),
        format!("{replication_percent} %"),
    ];
    Row { name, numbers, note: String::new() }
}

/// Formats a time with about three significant digits.
fn millis(time: f64) -> String {
    if time < 10.0 {
        format!("{time:.2}")
    } else if time < 100.0 {
        format!("{time:.1}")
    } else {
        format!("{time:.0}")
    }
}
