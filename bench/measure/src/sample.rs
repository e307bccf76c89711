//! The size of a randomized test.

use std::ops::{Add, Div};

/// A tenth of `count`, rounded up. With `KNOT_TEST_CASES=all`, which `.ci/run full` sets, it is all of `count`.
///
/// A randomized test passes its number of cases through this function, and also each count that it expects of them:
/// "of `sampled(5_000)` forgeries, more than `sampled(40)` are accepted".
#[must_use]
pub fn sampled<N: From<u8> + Add<Output = N> + Div<Output = N>>(count: N) -> N {
    if std::env::var_os("KNOT_TEST_CASES").is_some_and(|cases| cases == "all") {
        return count;
    }

    (count + N::from(9)) / N::from(10)
}
