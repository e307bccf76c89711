//! Reads and writes durations such as `1h30m`.

use std::time::Duration;

/// Each unit with its milliseconds, largest first.
const UNITS: [(&str, u64); 5] = [("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];

/// Parses durations such as `1h30m`, with units `ms`, `s`, `m`, `h` and `d`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("`{text}` is not a duration such as \"72h\", \"1h30m\" or \"30s\"");
    let mut total = Duration::ZERO;
    let mut rest = text;
    loop {
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        let (number, tail) = rest.split_at(digits);
        let unit_bytes = tail.bytes().take_while(u8::is_ascii_alphabetic).count();
        let (unit, tail) = tail.split_at(unit_bytes);

        let (_, unit_ms) = UNITS.into_iter().find(|(name, _)| *name == unit).ok_or_else(invalid)?;
        let number: u64 = number.parse().map_err(|_| invalid())?;
        let part = number.checked_mul(unit_ms).ok_or_else(invalid)?;
        total = total.checked_add(Duration::from_millis(part)).ok_or_else(invalid)?;

        if tail.is_empty() {
            return Ok(total);
        }
        rest = tail;
    }
}

/// The shortest text that [`parse_duration`] reads as `duration`, to the millisecond.
#[must_use]
pub fn duration_text(duration: Duration) -> String {
    let mut left_ms = duration.as_millis();
    if left_ms == 0 {
        return "0ms".to_owned();
    }

    let mut text = String::new();
    for (unit, unit_ms) in UNITS {
        let count = left_ms / u128::from(unit_ms);
        if count > 0 {
            text.extend([count.to_string().as_str(), unit]);
        }
        left_ms %= u128::from(unit_ms);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_written_duration_is_read_back() {
        for text in ["0ms", "30s", "1h30m", "2d1s5ms"] {
            assert_eq!(duration_text(parse_duration(text).unwrap()), text);
        }
    }

    #[test]
    fn durations_are_read_with_their_units() {
        let seconds = |text| parse_duration(text).map(|d| d.as_secs());
        assert_eq!(seconds("72h"), Ok(72 * 3600));
        assert_eq!(seconds("1h30m"), Ok(5400));
        assert_eq!(seconds("3d"), Ok(3 * 86400));
        assert_eq!(parse_duration("500ms"), Ok(Duration::from_millis(500)));
        for wrong in ["", "72", "h", "1x", "-1h", "1h30", "1.5h", "99999999999999999999h", "18446744073709551615d"] {
            assert!(parse_duration(wrong).is_err(), "{wrong} was read");
        }
    }
}
