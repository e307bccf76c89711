//! Time formatting for pages.

use std::time::Duration;

use knot_engine::Wall;
use knot_formats::timestamp::rfc3339;

/// A point in time, in the three forms that a `<time>` element uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Moment {
    /// The time in RFC 3339 form.
    pub(crate) iso: String,
    /// The time for people, such as "2026-11-21 09:30:00 UTC".
    pub(crate) text: String,
    /// The distance from now, such as "1 min ago" or "in 1 d".
    pub(crate) ago: String,
}

impl Moment {
    /// Both arguments are Unix milliseconds.
    pub(crate) fn new(at: i64, now: i64) -> Self {
        let iso = rfc3339(Wall(at));
        let text = iso.get(.."YYYY-MM-DDThh:mm:ss".len()).unwrap_or(&iso).replace('T', " ");

        let distance = Duration::from_millis(now.abs_diff(at));
        let ago = if distance < Duration::from_secs(1) {
            "just now".to_owned()
        } else if at > now {
            format!("in {}", format_duration(distance))
        } else {
            format!("{} ago", format_duration(distance))
        };
        Self { iso, text: format!("{text} UTC"), ago }
    }
}

/// Rounds down to the largest unit.
pub(crate) fn format_duration(duration: Duration) -> String {
    const UNITS: [(u64, &str); 4] = [(86_400, "d"), (3_600, "h"), (60, "min"), (1, "s")];
    let seconds = duration.as_secs();
    match UNITS.into_iter().find(|(unit, _)| seconds >= *unit) {
        Some((unit, name)) => format!("{} {name}", seconds / unit),
        None => "0 s".to_owned(),
    }
}

pub(crate) fn milliseconds(duration: Duration) -> String {
    let ms = duration.as_secs_f64() * 1_000.0;
    if ms < 10.0 { format!("{ms:.1} ms") } else { format!("{ms:.0} ms") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_relative_times() {
        let at = Moment::new(1_795_253_400_123, 1_795_253_400_500);
        assert_eq!((at.text.as_str(), at.ago.as_str()), ("2026-11-21 09:30:00 UTC", "just now"));
        assert_eq!(Moment::new(0, 90_000).ago, "1 min ago");
        assert_eq!(Moment::new(90_000_000, 0).ago, "in 1 d");
        assert_eq!(format_duration(Duration::ZERO), "0 s");
        assert_eq!(milliseconds(Duration::from_micros(1_234)), "1.2 ms");
        assert_eq!(milliseconds(Duration::from_millis(120)), "120 ms");
    }
}
