//! Turns a panic in a run into a violation that names its server, file and line.
//!
//! An unwinding panic carries only its message, and tokio reports one in a task only on join. A run has one thread, so
//! a panic hook records the rest in thread-local state. It prints nothing during a run, unless `RUST_BACKTRACE` is set.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, set_hook, take_hook};
use std::path::Path;
use std::sync::Once;

use knot_engine::{Instant, marks};

use crate::checker::{Invariant, Violation};
use crate::results::report::Report;
use crate::scenario::Scenario;

thread_local! {
    /// Is set during [`caught`].
    static PANICS: RefCell<Option<Panics>> = const { RefCell::new(None) };
    /// The server whose code runs, as [`Blame`] has declared.
    static SERVER: Cell<Option<usize>> = const { Cell::new(None) };
    /// The time of the latest [`Blame`].
    static NOW: Cell<Instant> = const { Cell::new(Instant::ZERO) };
}

/// What the hook knows of the run on this thread.
#[derive(Debug, Default)]
struct Panics {
    /// Replaces [`SERVER`].
    find_server: Option<fn() -> Option<usize>>,
    first: Option<Panic>,
    /// The first one in this workspace, rather than in a library.
    first_own: Option<Panic>,
    latest: Option<Panic>,
}

#[derive(Clone, Debug)]
struct Panic {
    server: Option<usize>,
    at: Instant,
    /// The message, the file, the line and the column.
    text: String,
}

/// Runs a scenario, converting a panic into a violation.
pub(crate) fn caught(scenario: Scenario, run: impl FnOnce(Scenario) -> Report) -> Report {
    let seed = scenario.seed;
    let nodes = scenario.nodes.len();
    install_hook();

    // Discard the coverage marks from this thread's previous run.
    let _ = marks::take();
    NOW.set(Instant::ZERO);
    PANICS.set(Some(Panics::default()));
    let result = catch_unwind(AssertUnwindSafe(|| run(scenario)));
    let panics = PANICS.take().unwrap_or_default();

    let report = match result {
        Ok(report) => panics.explain_caught(report),
        Err(payload) => panics.explain_uncaught(Report::panicked(seed, nodes, payload.as_ref())),
    };
    let hits = marks::take();
    Report { marks: hits.iter().map(|(mark, _)| mark).collect(), ..report }
}

/// Calls `run`, which has no servers. Returns the message and the place of its panic, if it has one.
#[cfg(feature = "l2")]
pub(crate) fn caught_as_text<T>(run: impl FnOnce() -> T) -> Result<T, String> {
    install_hook();
    PANICS.set(Some(Panics::default()));
    let result = catch_unwind(AssertUnwindSafe(run));
    let first = PANICS.take().and_then(|panics| panics.first);
    result.map_err(|_| first.map(|panic| panic.text).unwrap_or_default())
}

/// Declares which server's code runs, until it is dropped. A level without tasks uses this.
#[derive(Debug)]
pub(crate) struct Blame {
    outer: Option<usize>,
}

impl Blame {
    pub(crate) fn new(server: Option<usize>, now: Instant) -> Self {
        NOW.set(now);
        Self { outer: SERVER.replace(server) }
    }
}

impl Drop for Blame {
    fn drop(&mut self) {
        SERVER.set(self.outer);
    }
}

/// For the rest of this run, the hook asks `find` which server's task has panicked.
#[cfg(feature = "l2")]
pub(crate) fn find_server_with(find: fn() -> Option<usize>) {
    PANICS.with_borrow_mut(|panics| panics.as_mut().expect("the run is caught").find_server = Some(find));
}

/// The first panic of this run so far, even if a task has caught it. With `ignores_libraries`, only those in this
/// workspace count. The caller sets the time.
#[cfg(feature = "l2")]
pub(crate) fn first(ignores_libraries: bool) -> Option<Violation> {
    PANICS.with_borrow(|panics| {
        let panics = panics.as_ref()?;
        let first = if ignores_libraries { &panics.first_own } else { &panics.first };
        first.as_ref().map(Panic::to_violation)
    })
}

impl Panics {
    /// Completes the report of a run that a panic has ended.
    fn explain_uncaught(self, report: Report) -> Report {
        // Where tasks run, a panic in one can cause further ones. Otherwise the engine has handled the earlier ones.
        let cause = if self.find_server.is_some() { self.first_own.or(self.latest) } else { self.latest };
        let Some(cause) = cause else { return report };
        Report { violations: vec![cause.to_violation()], simulated_us: cause.at.as_micros(), ..report }
    }

    /// Adds the place to the violations of checkers that have learnt of a panic from the server that caught it.
    fn explain_caught(self, mut report: Report) -> Report {
        let mut is_reported = false;
        for violation in report.violations.iter_mut().filter(|violation| violation.invariant == Invariant::NoPanic) {
            is_reported = true;
            let mut known = [&self.first_own, &self.latest].into_iter().flatten();
            if let Some(panic) = known.find(|panic| panic.server == Some(violation.node))
                && !violation.detail.contains(", at ")
            {
                violation.detail = format!("{}: {}", violation.detail, panic.text);
            }
        }

        // Libraries do panic on forged changes and corrupt disks, and the servers expect that.
        if !is_reported && let Some(panic) = &self.first_own {
            eprintln!("seed {} has caught a panic: {}", report.seed, panic.text);
        }
        report
    }

    fn record(&mut self, info: &PanicHookInfo<'_>) {
        let message = info.payload_as_str().unwrap_or("panic without a message");
        let place = info.location().map(|location| format!(", at {location}")).unwrap_or_default();
        let server = self.find_server.map_or(SERVER.get(), |find| find());
        let panic = Panic { server, at: NOW.get(), text: format!("{message}{place}") };

        // Cargo uses relative paths for workspace files.
        if info.location().is_none_or(|location| Path::new(location.file()).is_relative()) {
            self.first_own.get_or_insert_with(|| panic.clone());
        }
        self.first.get_or_insert_with(|| panic.clone());
        self.latest = Some(panic);
    }
}

impl Panic {
    fn to_violation(&self) -> Violation {
        let detail = match self.server {
            Some(_) => self.text.clone(),
            None => format!("{}{}", Violation::ON_NO_SERVER, self.text),
        };
        let node = self.server.unwrap_or_default();
        Violation { invariant: Invariant::NoPanic, at_us: self.at.as_micros(), node, detail }
    }
}

fn install_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let wants_backtraces = std::env::var_os("RUST_BACKTRACE").is_some_and(|value| value != "0");
        let print = take_hook();
        set_hook(Box::new(move |info| {
            let is_recorded = record(info);
            // Automerge panics on forged changes, which the engine catches.
            let is_expected = info.location().is_some_and(|location| location.file().contains("/automerge-"));
            if !is_expected && (wants_backtraces || !is_recorded) {
                print(info);
            }
        }));
    });
}

/// Returns whether a run has recorded the panic. It runs in the hook, so it must not panic itself.
fn record(info: &PanicHookInfo<'_>) -> bool {
    // The access fails while the thread ends.
    let is_recorded = PANICS.try_with(|panics| {
        let Ok(mut panics) = panics.try_borrow_mut() else { return false };
        let Some(panics) = panics.as_mut() else { return false };
        panics.record(info);
        true
    });
    is_recorded.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The violations of a run that calls `run`, and reports what that returns.
    fn violations(run: impl FnOnce() -> Option<Violation>) -> Vec<String> {
        let scenario = Scenario::parse("quiet_at_ms = 1\nnodes = []").unwrap();
        let report = caught(scenario, |_| Report { violations: Vec::from_iter(run()), ..Report::panicked(0, 0, &"") });
        report.violations.iter().map(Violation::to_string).collect()
    }

    fn catch(panic: fn()) {
        assert!(catch_unwind(panic).is_err());
    }

    #[test]
    fn a_panic_names_its_server_time_and_place() {
        let found = violations(|| {
            catch(|| panic!("handled"));
            let _blame = Blame::new(Some(3), Instant::from_micros(2_000_000));
            drop(Blame::new(Some(1), Instant::from_micros(2_000_000)));
            panic!("broken")
        });
        assert!(found[0].contains("at 2.000000s on n3: broken, at sim/src/results/panics.rs:"), "{found:?}");
    }

    #[test]
    fn a_panic_of_the_simulator_blames_no_server() {
        let found = violations(|| panic!("broken"));
        assert!(found[0].contains("outside the servers: broken") && !found[0].contains("n0"), "{found:?}");
    }

    #[test]
    fn a_panic_that_a_server_has_caught_gets_its_place() {
        let found = violations(|| {
            let _blame = Blame::new(Some(2), Instant::ZERO);
            catch(|| panic!("broken"));
            Some(Violation { invariant: Invariant::NoPanic, at_us: 0, node: 2, detail: "caught".to_owned() })
        });
        assert!(found[0].contains("on n2: caught: broken, at sim/src/results/panics.rs:"), "{found:?}");
    }

    #[cfg(feature = "l2")]
    #[test]
    fn the_first_panic_of_this_thread_counts_and_libraries_can_be_ignored() {
        for (ignores_libraries, expected) in [(true, "on n4: ours"), (false, "on n4: range end out of bounds")] {
            let found = violations(|| {
                find_server_with(|| Some(4));
                assert!(std::thread::spawn(|| panic!("elsewhere")).join().is_err());
                catch(|| drop(bytes::Bytes::from_static(b"short").slice(..9)));
                catch(|| panic!("ours"));
                catch(|| panic!("another"));
                first(ignores_libraries)
            });
            assert!(found[0].contains(expected), "{found:?}");
        }
    }
}
