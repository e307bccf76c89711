//! File descriptors reserved for peer streams, so that clients cannot exhaust them.

use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use rustix::io::Errno;
use rustix::process::{Resource, getrlimit};

const RESERVED_MAX: u64 = 64;
/// The reserve takes at most this part of the process's limit.
const LIMIT_DIVISOR: u64 = 8;

#[derive(Clone, Debug, Default)]
pub(super) struct Reserve(Arc<Mutex<Descriptors>>);

#[derive(Debug, Default)]
struct Descriptors {
    held: Vec<File>,
    wanted: usize,
    has_logged: bool,
}

impl Reserve {
    pub(super) fn take() -> Self {
        let limit = getrlimit(Resource::Nofile).current;
        let wanted = limit.map_or(RESERVED_MAX, |limit| (limit / LIMIT_DIVISOR).min(RESERVED_MAX));
        let wanted = usize::try_from(wanted).unwrap_or_default();

        let reserve = Self(Arc::new(Mutex::new(Descriptors { wanted, ..Descriptors::default() })));
        reserve.refill();
        reserve
    }

    /// Frees a descriptor if `error` reports exhaustion. Returns whether to retry.
    pub(super) fn release_for(&self, error: &io::Error) -> bool {
        let is_exhausted =
            [Errno::MFILE, Errno::NFILE].iter().any(|known| error.raw_os_error() == Some(known.raw_os_error()));
        if !is_exhausted {
            return false;
        }

        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !std::mem::replace(&mut state.has_logged, true) {
            let limit = getrlimit(Resource::Nofile).current;
            tracing::error!(
                limit,
                "out of file descriptors: streams of other servers use the reserve; raise the limit (LimitNOFILE= in the systemd unit, or `ulimit -n`), or have clients open fewer connections"
            );
        }
        state.held.pop().is_some()
    }

    pub(super) fn refill(&self) {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        while state.held.len() < state.wanted {
            let Ok(file) = File::open("/dev/null") else { return };
            state.held.push(file);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lack_of_descriptors_uses_the_reserve() {
        let reserve = Reserve::take();
        let none_left = io::Error::from_raw_os_error(Errno::MFILE.raw_os_error());
        assert!(!reserve.release_for(&io::Error::from(io::ErrorKind::ConnectionAborted)));
        let held = reserve.0.lock().unwrap().held.len();
        assert!(held > 0 && (0..held).all(|_| reserve.release_for(&none_left)));
        assert!(!reserve.release_for(&none_left), "it is used up");
        reserve.refill();
        assert!(reserve.release_for(&none_left));
        assert!(!Reserve::default().release_for(&none_left));
    }
}
