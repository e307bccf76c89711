//! The `knot` command.

use std::ffi::c_long;
use std::process::ExitCode;

/// Automerge allocates heavily: with glibc, a write takes 25% more CPU. Huge pages are off, since they double an empty
/// server's memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// A freed block of this size goes back to the system at once, and a smaller one after a few seconds. The merge of a
/// large document frees many such blocks each second, which would otherwise add up to more than it uses. Half the size
/// makes the rewrite of such a document a fifth slower.
const PURGED_AT_ONCE_KIB: c_long = 4 << 10;

fn main() -> ExitCode {
    mimalloc::option_set(mimalloc::sys::mi_option_arena_purge_immediate_size, PURGED_AT_ONCE_KIB);
    if let Some(commit) = knot_commit::commit!() {
        knot_server::build::set_commit(commit);
    }
    knot_server::cli::main()
}
