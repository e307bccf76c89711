//! The `knot` command.

use std::process::ExitCode;

/// Automerge allocates heavily: with glibc, a write takes 25% more CPU. Huge pages are off, since they double an empty
/// server's memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    if let Some(commit) = knot_commit::commit!() {
        knot_server::build::set_commit(commit);
    }
    knot_server::cli::main()
}
