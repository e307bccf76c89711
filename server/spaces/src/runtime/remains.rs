//! Reads why a container has ended, and the end of its log.

use std::time::Duration;

use futures_util::TryStreamExt;
use tokio::time::timeout;

use super::read::{Config, Words};
use super::{LOG_TARGET, Runtime, RuntimeError, optional};
use crate::inside::{Chunk, InsideError, Log, Output};
use crate::notes::{LINES_BYTES_MAX, LINES_MAX, Remains};

/// The report of a failure waits for its lines.
const LOG_TIMEOUT: Duration = Duration::from_secs(20);
/// Lines can have any length, so the server keeps only this much of their end.
const KEPT_BYTES_MAX: usize = 1 << 20;
const PROGRAM_CHARS_MAX: usize = 200;

impl Runtime {
    /// Reads why a container has exited. The lines are empty if the runtime keeps no log.
    pub(crate) async fn remains(&self, container_id: &str) -> Result<Remains, RuntimeError> {
        let Some(details) = optional(self.details(container_id, "inspect a container").await)? else {
            return Ok(Remains::default());
        };

        let log = Log { runtime: self, container_id, has_tty: details.config.tty };
        let lines = last_lines_of(log.ending(LINES_MAX.try_into().unwrap_or(u32::MAX))).await;
        let unrunnable = if is_complaint_of_init(&lines) { program_name(details.config) } else { None };
        Ok(Remains { lines, is_out_of_memory: details.state.is_out_of_memory, unrunnable, verdict: None })
    }
}

/// The program that a container runs, in a form that is safe to show.
fn program_name(config: Config) -> Option<String> {
    let program = [config.entrypoint, config.cmd].into_iter().flatten().flat_map(Words::into_vec).next()?;
    Some(plain(&program).chars().take(PROGRAM_CHARS_MAX).collect())
}

/// The end of a log as plain text; empty if it cannot be read.
pub(crate) async fn last_lines_of(log: impl Future<Output = Result<Output, InsideError>>) -> String {
    let error = match timeout(LOG_TIMEOUT, Box::pin(async { ending(log.await?).await })).await {
        Ok(Ok(bytes)) => return last_lines(&String::from_utf8_lossy(&bytes)),
        Ok(Err(error)) => error,
        Err(elapsed) => InsideError::Failed(elapsed.to_string()),
    };
    tracing::debug!(target: LOG_TARGET, %error, "cannot read the last lines of a space");
    String::new()
}

/// Reads all of `output`, and returns at most its last [`KEPT_BYTES_MAX`] bytes.
async fn ending(mut output: Output) -> Result<Vec<u8>, InsideError> {
    let mut kept = Vec::new();
    while let Some(chunk) = output.try_next().await? {
        if let Chunk::Stdout(data) | Chunk::Stderr(data) = chunk {
            kept.extend_from_slice(&data);
        }
        if kept.len() > KEPT_BYTES_MAX {
            kept.drain(..kept.len() - KEPT_BYTES_MAX / 2);
        }
    }
    Ok(kept)
}

/// Whether the whole log is the message with which catatonit or tini gives up.
fn is_complaint_of_init(log: &str) -> bool {
    let is_catatonit = log.starts_with("ERROR (catatonit:") && log.contains("failed to exec pid1");
    let is_tini = log.starts_with("[FATAL tini") && log.contains("] exec ");
    (is_catatonit || is_tini) && log.lines().count() == 1
}

fn last_lines(log: &str) -> String {
    let text = plain(log);
    let text = text.trim_end();
    let by_lines = text.rmatch_indices('\n').nth(LINES_MAX - 1).map_or(0, |(at, _)| at + 1);
    let by_bytes = text.ceil_char_boundary(text.len().saturating_sub(LINES_BYTES_MAX));
    text[by_lines.max(by_bytes)..].to_owned()
}

/// Removes colours and other control sequences, because pages and terminals show the result.
fn plain(text: &str) -> String {
    let mut plain = String::with_capacity(text.len());
    let mut chars = text.chars().peekable();
    while let Some(char) = chars.next() {
        if char == '\u{1b}' && chars.next_if_eq(&'[').is_some() {
            // A control sequence has any number of parameters, and one final character.
            while chars.next_if(|parameter| (' '..='?').contains(parameter)).is_some() {}
            chars.next_if(|last| ('@'..='~').contains(last));
        } else if !char.is_control() || matches!(char, '\n' | '\t') {
            plain.push(char);
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_lines_are_bounded_plain_text() {
        assert_eq!(last_lines("\u{1b}[1;31mno\u{1b}[0m\r\n\t<b>\u{7}\u{9b}\n\n"), "no\n\t<b>");
        let many: String = (1..=100).map(|line| format!("{line}\n")).collect();
        assert!(last_lines(&many).starts_with("81\n82\n"));
        let long = last_lines(&format!("{}end", "é".repeat(LINES_BYTES_MAX)));
        assert!(long.len() == LINES_BYTES_MAX - 1 && long.ends_with("éend"));
    }
}
