//! Tells which machine's code is running, and what time it is there.
//!
//! All machines of a run share one thread, and take turns.

use std::cell::Cell;

use knot_engine::Instant;

thread_local! {
    static TURN: Cell<Option<Turn>> = const { Cell::new(None) };
}

/// The part of a tick in which one runtime runs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Turn {
    /// It is `None` for the clients.
    pub(super) machine: Option<usize>,
    pub(super) began: Instant,
    /// What the runtime's own clock shows at that time.
    pub(super) began_locally: tokio::time::Instant,
}

impl Turn {
    /// Calls `run` as this turn.
    pub(super) fn during<T>(self, run: impl FnOnce() -> T) -> T {
        /// Ends the turn after a panic too.
        struct End;
        impl Drop for End {
            fn drop(&mut self) {
                TURN.set(None);
            }
        }

        TURN.set(Some(self));
        let _end = End;
        run()
    }
}

/// The machine of the calling task. It is `None` for the clients, and between two ticks.
pub(super) fn machine() -> Option<usize> {
    TURN.get()?.machine
}

/// The simulated time of the calling task. It is `None` between two ticks.
pub(super) fn time() -> Option<Instant> {
    let turn = TURN.get()?;
    Some(turn.began + turn.began_locally.elapsed())
}
