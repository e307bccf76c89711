//! Warns the person at a terminal of a coming auto-stop.

use crate::spaces::{AutoStop, StopCause};

/// A terminal gets a warning whenever the remaining time falls below one of these.
const THRESHOLDS_S: [u64; 3] = [15 * 60, 5 * 60, 60];
/// An idle stop gets its only warning below this time.
const IDLE_THRESHOLD_S: u64 = 40;

/// The warnings that one stream has had.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// How many thresholds had been passed at the last call.
    passed: usize,
}

impl Warnings {
    /// The warning that is due, if any. A stop that is postponed gets its warnings again.
    pub(super) fn advance(&mut self, stop: Option<AutoStop>) -> Option<String> {
        // A short idle timeout is always within the earlier thresholds, also while the user types.
        let stop = stop.filter(|stop| stop.cause != StopCause::Idle || stop.remaining.as_secs() < IDLE_THRESHOLD_S);
        let passed = stop
            .map_or(0, |stop| THRESHOLDS_S.iter().filter(|threshold| stop.remaining.as_secs() < **threshold).count());
        let passed_before = std::mem::replace(&mut self.passed, passed);
        if passed <= passed_before {
            return None;
        }

        let stop = stop?;
        let time = match stop.remaining.as_secs() {
            0..60 => "less than a minute".to_owned(),
            60..90 => "a minute".to_owned(),
            seconds => format!("{} minutes", (seconds + 30) / 60),
        };
        let advice = if stop.cause == StopCause::Idle { "press a key to keep it" } else { "save your work" };
        Some(format!("this space stops in {time} because of {}; {advice}", stop.cause.words()))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use knot_spaces::auto_stop::StopCause;

    use super::*;

    #[test]
    fn each_mark_warns_once() {
        let mut warnings = Warnings::default();
        for (seconds, expected) in [
            (900, None),
            (899, Some("15 minutes")),
            (300, None),
            (299, Some("5 minutes")),
            (59, Some("less than a minute")),
            (0, None),
            (3_600, None),
            (80, Some("in a minute")),
        ] {
            let stop = AutoStop { at: 0, remaining: Duration::from_secs(seconds), cause: StopCause::Schedule };
            let warning = warnings.advance(Some(stop));
            assert_eq!(warning.is_some(), expected.is_some(), "{seconds}");
            assert!(warning.unwrap_or_default().contains(expected.unwrap_or_default()), "{seconds}");
        }
    }
}
