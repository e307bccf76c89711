//! Campaign progress: a live line on a terminal, periodic lines otherwise.

use std::fmt::Write as _;
use std::io::{IsTerminal, Write as _};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use knot_engine::marks::MARKS;

use crate::search::campaign::Progress;

const PLAIN_EVERY: Duration = Duration::from_secs(10);
const LIVE_EVERY: Duration = Duration::from_millis(100);
const CLEAR_LINE: &str = "\r\x1b[2K";

/// Writes the progress of a campaign to stderr.
#[derive(Debug)]
pub(super) struct ProgressLine {
    /// Whether stderr is a terminal, on which each update overwrites the previous one.
    is_live: bool,
    /// When the progress was last written. The lock also keeps other lines out of an update.
    shown_at: Mutex<Option<Instant>>,
}

impl ProgressLine {
    pub(super) fn new() -> Self {
        Self { is_live: std::io::stderr().is_terminal(), shown_at: Mutex::new(None) }
    }

    /// Writes the progress, unless the previous update is too recent. The last of a known number of runs is always
    /// shown.
    pub(super) fn show(&self, progress: &Progress) {
        self.show_text(progress.of == Some(progress.runs), || text(progress));
    }

    /// Like [`Self::show`], with any line.
    pub(super) fn show_text(&self, is_last: bool, line: impl FnOnce() -> String) {
        let mut shown_at = self.shown_at.lock().unwrap_or_else(PoisonError::into_inner);
        let every = if self.is_live { LIVE_EVERY } else { PLAIN_EVERY };
        // Delay the first plain line by one interval.
        let last = *shown_at.get_or_insert_with(|| if self.is_live { Instant::now() - every } else { Instant::now() });
        if last.elapsed() < every && !is_last {
            return;
        }
        *shown_at = Some(Instant::now());

        let line = line();
        let mut stderr = std::io::stderr().lock();
        // A closed stderr must not stop the campaign.
        let _ = if self.is_live {
            write!(stderr, "{CLEAR_LINE}{line}").and_then(|()| stderr.flush())
        } else {
            writeln!(stderr, "{line}")
        };
    }

    /// Writes lines above the progress.
    pub(super) fn print_above(&self, lines: &str) {
        let _guard = self.shown_at.lock().unwrap_or_else(PoisonError::into_inner);
        self.clear();
        eprintln!("{lines}");
    }

    pub(super) fn clear(&self) {
        if self.is_live {
            eprint!("{CLEAR_LINE}");
        }
    }
}

fn text(progress: &Progress) -> String {
    let mut line = match (progress.of, progress.lasting) {
        (Some(of), _) => format!("{} of {of} seeds", progress.runs),
        (None, Some(lasting)) => {
            format!("{} seeds in {} of {}", progress.runs, time(progress.elapsed), time(lasting))
        }
        (None, None) => format!("{} seeds", progress.runs),
    };

    let per_second = progress.simulated.as_secs_f64() / progress.elapsed.as_secs_f64().max(0.001);
    // Writing to a string does not fail.
    let _ = write!(line, " | {} simulated, {per_second:.0}x", time(progress.simulated));
    let _ = write!(line, " | {} faults | {} of {} marks", progress.faults, progress.marks, MARKS.len());
    let _ = write!(line, " | {} failed", progress.failures);
    line
}

/// Formats the two largest units.
pub(super) fn time(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..60 => format!("{seconds} s"),
        seconds @ 60..3_600 => format!("{} min {:02} s", seconds / 60, seconds % 60),
        seconds => format!("{} h {:02} min", seconds / 3_600, seconds / 60 % 60),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_progress() {
        let progress = Progress {
            runs: 12,
            of: Some(100),
            elapsed: Duration::from_secs(4),
            lasting: None,
            simulated: Duration::from_secs(7_500),
            faults: 40,
            marks: 0,
            failures: 1,
        };
        let expected = format!(
            "12 of 100 seeds | 2 h 05 min simulated, 1875x | 40 faults | 0 of {} marks | 1 failed",
            MARKS.len()
        );
        assert_eq!(text(&progress), expected);
        let by_time = Progress { of: None, lasting: Some(Duration::from_secs(90)), ..progress };
        assert!(text(&by_time).starts_with("12 seeds in 4 s of 1 min 30 s | "), "{}", text(&by_time));
    }
}
