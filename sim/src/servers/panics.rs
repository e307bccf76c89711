//! Detects panics in any task of a run.
//!
//! tokio reports a panic only on join, and turmoil only with `tokio_unstable`. A run is single-threaded, so a panic
//! hook with thread-local state works instead. Caught panics count too, except in libraries that read a corrupt disk.

use std::cell::RefCell;
use std::panic::{PanicHookInfo, set_hook, take_hook};
use std::path::Path;
use std::sync::Once;

thread_local! {
    static PANICS: RefCell<Option<Panics>> = const { RefCell::new(None) };
}

/// What the hook knows of the run on this thread.
#[derive(Debug, Default)]
struct Panics {
    ignores_libraries: bool,
    first: Option<String>,
}

/// Records this thread's first panic until dropped.
#[derive(Debug)]
pub(super) struct PanicWatch(());

impl PanicWatch {
    /// Starts to record. With `ignores_libraries`, it ignores the panics outside this workspace.
    pub(super) fn begin(ignores_libraries: bool) -> Self {
        static HOOKED: Once = Once::new();
        HOOKED.call_once(|| {
            // Concurrent installations would lose a hook.
            crate::results::panics::hush_automerge();
            let usual = take_hook();
            set_hook(Box::new(move |info| {
                record(info);
                usual(info);
            }));
        });

        PANICS.set(Some(Panics { ignores_libraries, first: None }));
        Self(())
    }

    /// The message and the location of the first panic so far.
    #[expect(clippy::unused_self, reason = "the guard proves that the hook is active")]
    pub(super) fn recorded(&self) -> Option<String> {
        PANICS.with_borrow(|recorded| recorded.as_ref()?.first.clone())
    }
}

impl Drop for PanicWatch {
    fn drop(&mut self) {
        PANICS.set(None);
    }
}

/// Records a panic. It runs in the panic hook, so it must not panic itself.
fn record(info: &PanicHookInfo<'_>) {
    // Cargo uses relative paths for workspace files.
    let is_ours = info.location().is_none_or(|location| Path::new(location.file()).is_relative());

    // The access fails while the thread ends.
    let _ = PANICS.try_with(|recorded| {
        if let Ok(mut recorded) = recorded.try_borrow_mut()
            && let Some(panics) = recorded.as_mut()
            && (is_ours || !panics.ignores_libraries)
        {
            let message = info.payload_as_str().unwrap_or("panic without a message");
            let place = info.location().map(|location| format!(", at {location}")).unwrap_or_default();
            panics.first.get_or_insert_with(|| format!("{message}{place}"));
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn panic_in_task(panic: fn()) {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        runtime.block_on(async {
            tokio::spawn(async move { panic() });
            tokio::task::yield_now().await;
        });
    }

    #[test]
    fn a_detached_task_is_covered() {
        let watch = PanicWatch::begin(false);
        assert_eq!(watch.recorded(), None);
        panic_in_task(|| panic!("a task is lost"));
        panic_in_task(|| panic!("another"));
        let recorded = watch.recorded().unwrap();
        assert!(recorded.starts_with("a task is lost, at ") && recorded.contains("panics.rs"), "{recorded}");
        drop(watch);
        assert_eq!(PanicWatch::begin(false).recorded(), None, "another run");
    }

    #[test]
    fn other_threads_are_ignored() {
        let watch = PanicWatch::begin(false);
        assert!(std::thread::spawn(|| panic!("elsewhere")).join().is_err());
        assert_eq!(watch.recorded(), None);
    }

    #[test]
    fn library_panics_can_be_ignored() {
        let in_library = || drop(bytes::Bytes::from_static(b"short").slice(..9));
        for (spares, recorded) in [(true, false), (false, true)] {
            let watch = PanicWatch::begin(spares);
            panic_in_task(in_library);
            assert_eq!(watch.recorded().is_some(), recorded, "{:?}", watch.recorded());
            panic_in_task(|| panic!("ours"));
            assert!(watch.recorded().is_some());
        }
    }
}
