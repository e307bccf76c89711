//! Formats the write statistics of `run` and `replay`.

use crate::checker::Account;
use crate::primitives::histogram::{Class, Histogram};
use crate::scenario::words::millis;

const BAR_CHARACTERS: u64 = 40;

/// Reports what became of the acknowledged writes, and how fast they spread. Labels are padded to `width`.
pub(super) fn lines(account: &Account, width: usize) -> Vec<String> {
    let Account { acknowledged, kept, lost, never_read, excused, stale, stalest_us, everywhere } = account;
    let line = |name: &str, text: String| format!("{name:<width$} {text}");

    let mut lines = vec![line(
        "writes",
        format!(
            "{acknowledged} acknowledged: {kept} kept, {lost} lost, {never_read} never read, {excused} on a disk that \
             was lost"
        ),
    )];
    if *stale > 0 {
        let longest = micros(*stalest_us);
        lines.push(line("stale", format!("{stale} of them missing from an earlier read, for {longest} at most")));
    }

    let times = [50, 95, 100].map(|percent| everywhere.percentile_us(percent).map(micros));
    if let [Some(half), Some(most), Some(all)] = times {
        let text = format!("to all replicas: 50 % within {half}, 95 % within {most}, all within {all}");
        lines.push(line("spread", text));
        for bar in bars(everywhere) {
            lines.push(line("", bar));
        }
    }
    lines
}

/// Draws one bar for each bucket, without the empty buckets at either end.
fn bars(times: &Histogram) -> Vec<String> {
    let classes: Vec<Class> = times.classes().collect();
    let count_max = classes.iter().map(|class| class.count).max().unwrap_or_default().max(1);
    let first = classes.iter().position(|class| class.count > 0).unwrap_or_default();
    let last = classes.iter().rposition(|class| class.count > 0).unwrap_or_default();
    classes[first..=last].iter().map(|class| bar(class, count_max)).collect()
}

/// Draws one bucket. A count of `count_max` gets the full width.
fn bar(class: &Class, count_max: u64) -> String {
    let label = class.up_to_us.map_or("more".to_owned(), |end| format!("to {}", micros(end)));
    let length = (class.count * BAR_CHARACTERS).div_ceil(count_max);
    let bar = "#".repeat(usize::try_from(length).unwrap_or_default());
    format!("{label:>10} {:>8} {bar}", class.count).trim_end().to_owned()
}

fn micros(micros: u64) -> String {
    millis(micros.div_ceil(1_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_write_statistics() {
        let mut account = Account { acknowledged: 3, kept: 3, stale: 1, stalest_us: 1_250_000, ..Account::default() };
        for micros in [900, 1_000, 4_000] {
            account.everywhere.add(micros);
        }
        let lines = lines(&account, 10);
        assert_eq!(
            lines,
            [
                "writes     3 acknowledged: 3 kept, 0 lost, 0 never read, 0 on a disk that was lost",
                "stale      1 of them missing from an earlier read, for 1.25 s at most",
                "spread     to all replicas: 50 % within 1 ms, 95 % within 4 ms, all within 4 ms",
                "              to 1 ms        2 ########################################",
                "              to 2 ms        0",
                "              to 5 ms        1 ####################",
            ]
        );
        assert_eq!(super::lines(&Account::default(), 10).len(), 1);
    }
}
