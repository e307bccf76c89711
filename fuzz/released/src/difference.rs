//! What ends a history early: unequal results, or a panic.

use std::cell::Cell;
use std::fmt::Debug;
use std::panic::{self, AssertUnwindSafe};

/// The report shows this much of two results on each side of their first difference.
const CONTEXT_CHARS: usize = 600;

thread_local! {
    static LAST_PANIC: Cell<Option<Difference>> = const { Cell::new(None) };
}

pub(crate) struct Difference {
    /// The report shows one history of each kind.
    pub(crate) kind: String,
    pub(crate) details: String,
}

impl Difference {
    pub(crate) fn new(subject: &str, released: &str, current: &str) -> Self {
        Self { kind: format!("different {subject}"), details: format!("released: {released}\ncurrent:  {current}") }
    }
}

/// Returns the result on which both sides agree.
pub(crate) fn equal<T: PartialEq + Debug>(subject: &str, released: T, current: T) -> Result<T, Difference> {
    if released == current {
        return Ok(current);
    }

    let show = |result: T| format!("{result:?}").replace("\\\"", "\"");
    let [released, current] = [released, current].map(show);
    let common = released.chars().zip(current.chars()).take_while(|(one, other)| one == other).count();
    let excerpt = |text: &str| -> String {
        text.chars().take(common + CONTEXT_CHARS).skip(common.saturating_sub(CONTEXT_CHARS)).collect()
    };
    Err(Difference::new(subject, &excerpt(&released), &excerpt(&current)))
}

/// Keeps panics for [`catch_panic`] instead of printing them, because the engines catch some on purpose.
pub(crate) fn record_panics() {
    panic::set_hook(Box::new(|info| {
        let location = info.location().map(ToString::to_string).unwrap_or_default();
        let details = info.payload_as_str().unwrap_or_default().to_owned();
        LAST_PANIC.set(Some(Difference { kind: format!("panic at {location}"), details }));
    }));
}

pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, Difference> {
    panic::catch_unwind(AssertUnwindSafe(work)).map_err(|_| LAST_PANIC.take().expect("the hook records each panic"))
}
