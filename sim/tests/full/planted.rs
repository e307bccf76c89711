//! Checks every row of `planted.toml` with and without its bug, and records new seeds on request.

use std::time::{Duration, Instant};

use crate::seeds::{Row, TABLE_PATH, assert_none_stale, rows};

/// The search for one bug gives up after this time.
const SEARCH_TIME_MAX: Duration = Duration::from_secs(180);

#[test]
fn each_recorded_seed_finds_its_bug() {
    let _processors = crate::share_processors();
    let may_reseed = std::env::var("KNOT_RESEED").is_ok_and(|value| value == "1");
    assert_none_stale(rows().iter().map(|(bug, row)| match check(bug, row) {
        Err(_) if may_reseed => reseed(bug, &row.options),
        checked => checked,
    }));
}

/// The error says why the row does not find the bug.
fn check(bug: &str, row: &Row) -> Result<(), String> {
    row.check_fails_with(bug)?;
    row.check_passes()
}

/// Records the lowest seed that finds the bug with these options.
fn reseed(bug: &str, options: &str) -> Result<(), String> {
    let begun = Instant::now();
    let mut seed = 0;
    while check(bug, &Row { seed, options: options.to_owned() }).is_err() {
        seed += 1;
        if begun.elapsed() >= SEARCH_TIME_MAX {
            return Err(format!("{bug}: seeds 0..{seed} of `{options}` do not find it; give its row other options"));
        }
    }

    let text = std::fs::read_to_string(TABLE_PATH).expect("the table is readable");
    let mut table: toml_edit::DocumentMut = text.parse().expect("the table is TOML");
    table["seeds"][bug]["seed"] = toml_edit::value(i64::try_from(seed).expect("a search tries few seeds"));
    std::fs::write(TABLE_PATH, table.to_string()).expect("the table is writable");
    Ok(())
}
