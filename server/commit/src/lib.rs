//! Names the commit from which a binary is built.
//!
//! A build script could do the same, but each commit would then rebuild its whole package and all that depends on it.
//! This macro rebuilds only the crate that calls it, which for `knot` is `main.rs`.

#![deny(missing_docs)]

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro::TokenStream;

/// Overrides the commit, for builds outside git.
const VARIABLE: &str = "KNOT_BUILD_COMMIT";
/// The length to which a commit hash is shortened.
const DIGITS: usize = 12;

/// Expands to an `Option<&'static str>` with the first of these that exists:
///
/// 1. the environment variable `KNOT_BUILD_COMMIT`,
/// 2. the commit that `cargo package` has recorded in the calling crate,
/// 3. `HEAD` of the repository that tracks the calling crate. Uncommitted edits do not show.
#[proc_macro]
pub fn commit(_: TokenStream) -> TokenStream {
    let package = PathBuf::from(std::env::var_os("CARGO_MANIFEST_DIR").unwrap_or_default());
    // Cargo rebuilds a crate when a variable or a file that it includes changes.
    let mut inputs = format!("const _: Option<&str> = option_env!({VARIABLE:?});");

    let named = std::env::var(VARIABLE).ok().filter(|commit| !commit.is_empty());
    let mut commit = named.or_else(|| packaged_commit(&package));
    if commit.is_none()
        && let Some(head) = checked_out_commit(&package)
    {
        commit = Some(head);
        for file in files_of_head(&package) {
            let _ = write!(inputs, "const _: &[u8] = include_bytes!({file:?});");
        }
    }

    format!("{{ {inputs} let commit: Option<&'static str> = {commit:?}; commit }}").parse().expect("this is valid Rust")
}

/// The commit that `cargo package` has recorded.
fn packaged_commit(package: &Path) -> Option<String> {
    let info = std::fs::read_to_string(package.join(".cargo_vcs_info.json")).ok()?;
    let (_, rest) = info.split_once("\"sha1\"")?;
    Some(rest.split('"').nth(1)?.get(..DIGITS)?.to_owned())
}

/// `HEAD` of the repository that tracks the package.
fn checked_out_commit(package: &Path) -> Option<String> {
    // An unpacked archive may lie inside an unrelated repository.
    git(package, &["ls-files", "--error-unmatch", "Cargo.toml"])?;
    Some(git(package, &["rev-parse", "HEAD"])?.get(..DIGITS)?.to_owned())
}

/// The files that git changes when `HEAD` moves. A packed branch has no file yet, but its next commit extends the log.
fn files_of_head(package: &Path) -> Vec<String> {
    let branch = git(package, &["symbolic-ref", "--quiet", "HEAD"]);
    let names = ["HEAD", "logs/HEAD", "reftable/tables.list"].into_iter().chain(branch.as_deref());
    let paths = names.filter_map(|name| git(package, &["rev-parse", "--git-path", name]));
    let files = paths.map(|path| package.join(path)).filter(|path| path.is_file());
    files.filter_map(|path| path.into_os_string().into_string().ok()).collect()
}

/// Runs git in the package's folder, and returns its output if it succeeds.
fn git(package: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).current_dir(package).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
