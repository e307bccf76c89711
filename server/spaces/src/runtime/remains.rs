//! Reads why a container has ended, and the end of its log.

use std::time::Duration;

use super::client::{Call, Failure};
use super::images::next;
use super::{LOG_TARGET, Runtime, RuntimeError, optional};
use crate::notes::{LINES_BYTES_MAX, LINES_MAX, Remains};

/// The report of a failure waits for its lines.
const LOG_TIMEOUT: Duration = Duration::from_secs(20);
/// Lines can have any length, so the server stops reading here.
const READ_BYTES_MAX: usize = 1 << 20;
const PROGRAM_CHARS_MAX: usize = 200;
/// Each frame of a log without a TTY begins with its stream, three zeros and its length.
const HEADER_BYTES: usize = 8;

impl Runtime {
    /// The lines are empty if the runtime keeps no log.
    pub(crate) async fn remains(&self, container_id: &str) -> Result<Remains, RuntimeError> {
        let Some(details) = optional(self.details(container_id, "inspect a container").await)? else {
            return Ok(Remains::default());
        };
        let log = self.within("read the log", LOG_TIMEOUT, self.log_tail(container_id)).await.unwrap_or_else(|error| {
            tracing::debug!(target: LOG_TARGET, container = container_id, %error, "cannot read the last lines");
            Vec::new()
        });
        let lines = last_lines(&String::from_utf8_lossy(&if details.config.tty { log } else { unframe(&log) }));
        let words = [details.config.entrypoint, details.config.cmd].into_iter().flatten();
        let program = words.flat_map(super::read::Words::into_vec).next().filter(|_| is_complaint_of_init(&lines));
        let unrunnable = program.map(|program| plain(&program).chars().take(PROGRAM_CHARS_MAX).collect());
        Ok(Remains { lines, is_out_of_memory: details.state.is_out_of_memory, unrunnable })
    }

    async fn log_tail(&self, container_id: &str) -> Result<Vec<u8>, Failure> {
        let call = Call::get(format!("/containers/{container_id}/logs?stdout=true&stderr=true&tail={LINES_MAX}"));
        let mut body = self.client.send(call).await?.into_body();
        let mut log = Vec::new();
        while log.len() < READ_BYTES_MAX
            && let Some(more) = next(&mut body).await
        {
            log.extend_from_slice(&more?);
        }
        Ok(log)
    }
}

/// Whether the whole log is the message with which catatonit or tini gives up.
fn is_complaint_of_init(log: &str) -> bool {
    let is_catatonit = log.starts_with("ERROR (catatonit:") && log.contains("failed to exec pid1");
    let is_tini = log.starts_with("[FATAL tini") && log.contains("] exec ");
    (is_catatonit || is_tini) && log.lines().count() == 1
}

fn unframe(mut framed: &[u8]) -> Vec<u8> {
    let mut log = Vec::new();
    while let Some(([.., a, b, c, d], rest)) = framed.split_first_chunk::<HEADER_BYTES>() {
        let length = usize::try_from(u32::from_be_bytes([*a, *b, *c, *d])).unwrap_or(usize::MAX);
        let (payload, rest) = rest.split_at(length.min(rest.len()));
        log.extend_from_slice(payload);
        framed = rest;
    }
    log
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

    #[test]
    fn a_frame_may_be_cut_off() {
        assert_eq!(unframe(b"\x01\0\0\0\0\0\0\x02a\n\x02\0\0\0\xff\xff\xff\xffb"), b"a\nb");
        assert_eq!(unframe(b"\x01\0\0"), b"");
    }
}
