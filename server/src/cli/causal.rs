//! The client's causal tokens, saved by server URL between commands.
//!
//! Saving is best effort: without a writable home folder, a token lasts for one command. Each URL has its own file, so
//! concurrent commands for different clusters do not overwrite each other's tokens.
//!
//! The client cannot know which URLs belong to one cluster. If the latest write went to another URL, a command
//! therefore sends that write's token too. It drops that token if the server is in another cluster, or does not receive
//! the write in time.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knot_client::CausalToken;
use knot_engine::causal::TOKEN_BYTES_MAX;

use super::sessions;

/// The most tokens that a server accepts in one request.
const TOKENS_MAX: usize = 8;
/// How long a token is used after its write. The URL may belong to a reinstalled cluster by then.
const SAVED_FOR: Duration = Duration::from_secs(3_600);

/// The tokens of one command.
#[derive(Debug, Default)]
pub(super) struct CausalTokens {
    /// The tokens saved for this command's URLs. There are several if earlier commands used those URLs separately.
    tokens: Mutex<Vec<String>>,
    /// The token of the latest write, if that went to a URL which this command does not use.
    of_other_url: Mutex<Option<String>>,
    /// The file of each of this command's URLs.
    files: Vec<PathBuf>,
}

impl CausalTokens {
    pub(super) fn load<'a>(urls: impl Iterator<Item = &'a str>) -> Self {
        let files: Vec<PathBuf> = urls.filter_map(file_of).collect();
        let mut tokens: Vec<String> = files.iter().flat_map(|file| read(file)).collect();
        tokens.sort_unstable();
        tokens.dedup();
        // This leaves room for the token of another URL.
        tokens.truncate(TOKENS_MAX - 1);

        let of_other_url = latest_file().and_then(|file| read(&file).pop()).filter(|latest| !tokens.contains(latest));
        Self { tokens: Mutex::new(tokens), of_other_url: Mutex::new(of_other_url), files }
    }

    pub(super) fn current(&self) -> CausalToken {
        let all: Vec<String> = self.tokens().iter().chain(&*self.of_other_url()).cloned().collect();
        all.join(",").parse().unwrap_or_default()
    }

    /// Replaces all tokens with that of a response, which covers the tokens of its request.
    pub(super) fn replace(&self, token: &str) {
        if !is_token(token) {
            return;
        }

        *self.tokens() = vec![token.to_owned()];
        self.drop_token_of_other_url();
        for file in self.files.iter().chain(&latest_file()) {
            write(file, token);
        }
    }

    /// Stops sending the token of another URL. Returns whether there was one.
    pub(super) fn drop_token_of_other_url(&self) -> bool {
        self.of_other_url().take().is_some()
    }

    /// Like [`CausalTokens::drop_token_of_other_url`], but later commands do not wait for it either.
    pub(super) fn forget_token_of_other_url(&self) -> bool {
        let had_one = self.drop_token_of_other_url();
        if had_one && let Some(file) = latest_file() {
            let _ = fs::remove_file(file);
        }
        had_one
    }

    /// Also saves the tokens for another server of the cluster, beside that server's own.
    pub(super) fn share_with(&self, url: &str) {
        if let Some(file) = file_of(url) {
            let tokens: Vec<String> = read(&file).into_iter().take(1).chain(self.tokens().clone()).collect();
            write(&file, &tokens.join(","));
        }
    }

    /// Drops the tokens and their files. Returns false if a file remains, and would stop the next command too.
    pub(super) fn forget(&self) -> bool {
        self.tokens().clear();
        if let Some(file) = latest_file() {
            let _ = fs::remove_file(file);
        }

        let mut are_all_removed = true;
        for file in &self.files {
            if fs::remove_file(file).is_err() && file.exists() {
                are_all_removed = false;
            }
        }
        are_all_removed
    }

    fn tokens(&self) -> MutexGuard<'_, Vec<String>> {
        self.tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn of_other_url(&self) -> MutexGuard<'_, Option<String>> {
        self.of_other_url.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The file with the token of the latest write to any URL.
fn latest_file() -> Option<PathBuf> {
    Some(sessions::folder()?.join("causal").join("latest"))
}

fn file_of(url: &str) -> Option<PathBuf> {
    Some(sessions::folder()?.join("causal").join(&blake3::hash(url.as_bytes()).to_hex()[..32]))
}

/// Returns the tokens in a file, unless they have expired.
fn read(file: &Path) -> Vec<String> {
    let modified = fs::metadata(file).and_then(|metadata| metadata.modified());
    let is_current = modified.is_ok_and(|at| at.elapsed().unwrap_or_default() < SAVED_FOR);
    let list = fs::read_to_string(file).unwrap_or_default();
    list.split(',').filter(|token| is_current && is_token(token)).map(str::to_owned).collect()
}

/// Replaces the file by a rename, so that a concurrent command reads a whole token. It does not sync, which would slow
/// down every write.
fn write(file: &Path, list: &str) {
    let new = file.with_extension(std::process::id().to_string());
    let written = file.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&new, list));
    if written.and_then(|()| fs::rename(&new, file)).is_err() {
        let _ = fs::remove_file(&new);
    }
}

fn is_token(text: &str) -> bool {
    (1..=TOKEN_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',')
}
