//! Reduces samples to figures, and formats them.

use std::time::Duration;

/// The smallest sample that `percent` of the samples do not exceed: the nearest rank. Sorts the samples.
///
/// # Panics
///
/// If a sample is NaN.
pub fn percentile<T: Copy + PartialOrd>(samples: &mut [T], percent: usize) -> Option<T> {
    samples.sort_unstable_by(|one, other| one.partial_cmp(other).expect("no sample is NaN"));
    let rank = (samples.len() * percent).div_ceil(100);
    samples.get(rank.saturating_sub(1)).copied()
}

/// The middle value, or the mean of the two middle values.
pub fn median(values: &[f64]) -> Option<f64> {
    if values.is_empty() {
        return None;
    }

    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let lower = sorted[(sorted.len() - 1) / 2];
    let upper = sorted[sorted.len() / 2];
    Some(f64::midpoint(lower, upper))
}

/// A time in milliseconds.
pub fn millis(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

/// Rounds to three digits or to a whole number, and groups thousands.
pub fn number(value: f64) -> String {
    match value {
        ..9.995 => format!("{value:.2}"),
        9.995..99.95 => format!("{value:.1}"),
        _ => {
            let mut digits = format!("{value:.0}");
            // Inserting from the right leaves the remaining positions valid.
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
    fn percentiles_use_the_nearest_rank() {
        let mut samples: Vec<u64> = (1..=200).rev().collect();
        assert_eq!([50, 99, 100].map(|percent| percentile(&mut samples, percent)), [100, 198, 200].map(Some));
        assert_eq!(percentile(&mut samples[..10], 99), Some(10));
        assert_eq!(percentile(&mut [7.5], 50), Some(7.5));
        assert_eq!(percentile::<u64>(&mut [], 50), None);
    }

    #[test]
    fn the_median_of_an_even_count_is_between_the_middle_values() {
        assert_eq!(median(&[4.0, 1.0, 100.0, 2.0]), Some(3.0));
        assert_eq!(median(&[]), None);
    }

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let numbers = [0.123, 9.996, 99.96, 999.6, 123_456.0, 5e6].map(number);
        assert_eq!(numbers, ["0.12", "10.0", "100", "1,000", "123,456", "5,000,000"]);
    }
}
