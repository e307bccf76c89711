//! RFC 3339 timestamps.

use knot_engine::Wall;

/// Formats as `2026-11-21T09:30:00.000Z`, using Howard Hinnant's `civil_from_days`
/// (<https://howardhinnant.github.io/date_algorithms.html>).
pub fn rfc3339(wall: Wall) -> String {
    const DAY_MS: i64 = 86_400_000;

    // The algorithm counts days from 0000-03-01, so that a leap day is the last of its year. An era has 400 years.
    let days = wall.0.div_euclid(DAY_MS) + 719_468;
    let era = days.div_euclid(146_097);
    let day_of_era = days.rem_euclid(146_097);
    let year_of_era = (day_of_era - day_of_era / 1_460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);

    let month_from_march = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * month_from_march + 2) / 5 + 1;
    let month = if month_from_march < 10 { month_from_march + 3 } else { month_from_march - 9 };
    let year = year_of_era + era * 400 + i64::from(month <= 2);

    let ms = wall.0.rem_euclid(DAY_MS);
    let hour = ms / 3_600_000;
    let minute = ms / 60_000 % 60;
    let second = ms / 1_000 % 60;

    // A list has a time in each entry, and `format!` would take longer than all the rest of that entry.
    let mut text = String::with_capacity("2026-11-21T09:30:00.000Z".len());
    if (0..10_000).contains(&year) {
        push_digits::<4>(&mut text, year);
    } else {
        text += &format!("{year:04}");
    }
    for (separator, number) in [('-', month), ('-', day), ('T', hour), (':', minute), (':', second)] {
        text.push(separator);
        push_digits::<2>(&mut text, number);
    }
    text.push('.');
    push_digits::<3>(&mut text, ms);
    text.push('Z');
    text
}

/// Appends the last `DIGITS` decimal digits of a number that is not negative.
fn push_digits<const DIGITS: u32>(text: &mut String, number: i64) {
    for position in (0..DIGITS).rev() {
        let digit = (number.unsigned_abs() / 10_u64.pow(position) % 10) as u8;
        text.push(char::from(b'0' + digit));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_known_timestamps() {
        for (ms, text) in [
            (0, "1970-01-01T00:00:00.000Z"),
            (-1, "1969-12-31T23:59:59.999Z"),
            (951_782_400_000, "2000-02-29T00:00:00.000Z"),
            (1_795_253_400_123, "2026-11-21T09:30:00.123Z"),
            (4_102_444_799_000, "2099-12-31T23:59:59.000Z"),
            (253_402_300_800_007, "10000-01-01T00:00:00.007Z"),
        ] {
            assert_eq!(rfc3339(Wall(ms)), text);
        }
    }
}
