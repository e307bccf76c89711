//! The open file limit.

use knot_node::os::OPEN_FILES_MAX;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// A lower limit gets a warning. This one covers 1,024 client connections, as many feeds, and the streams of peers.
const OPEN_FILES_LOW: u64 = 4_096;

/// Raises the soft limit, which is low only for the sake of `select`.
pub(super) fn raise_open_files() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // `None` is unlimited.
    let wanted = maximum.into_iter().chain(OPEN_FILES_MAX).min();
    let can_raise = current.is_some_and(|current| wanted.is_none_or(|wanted| current < wanted));
    if can_raise && let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: wanted, maximum }) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }

    if let Some(limit) = getrlimit(Resource::Nofile).current.filter(|limit| *limit < OPEN_FILES_LOW) {
        tracing::warn!(
            limit,
            "the open file limit is low: raise the hard limit to {OPEN_FILES_LOW} or more, with LimitNOFILE in systemd or `--ulimit nofile` in Docker"
        );
    }
}
