//! Keeps the output of a command whole although the command leaves input unread.
//!
//! When Podman cannot deliver input, it closes the connection at once, and the output that is still on its way is lost.
//! So `command.sh` stays as the parent of each command without a terminal:
//!
//! 1. It runs the command, and then prints an *end line* on standard error.
//! 2. The server turns that line into [`Chunk::Finished`], and closes the input.
//! 3. The script discards input up to its end, and exits with the command's code.
//!
//! The script reads the command from its input. As arguments, the words would make `pgrep -f` find the script.
//!
//! A `Mark` is an environment variable that is unique to one stream of a user, and by which the server finds that
//! stream's processes. The end line contains it, so ordinary output does not look like one.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt};

use super::{Chunk, Mark, Output};

const SCRIPT: &str = include_str!("command.sh");
/// The ASCII record separator. It begins the end line, and occurs nowhere else in it.
const SEPARATOR: char = '\x1e';

/// The shell's arguments. Comments are left out, because every list of processes shows them.
pub(super) fn arguments(mark: &Mark) -> [String; 4] {
    let lines = SCRIPT.lines().map(str::trim_start).filter(|line| !line.starts_with('#'));
    ["-c".to_owned(), lines.collect::<Vec<_>>().join("\n"), "sh".to_owned(), format!("{SEPARATOR}{mark}")]
}

/// The first line of the script's input. Each word is in single quotes, and the script has a newline in `$1`.
pub(super) fn command_line(command: &[&str]) -> String {
    let quoted = command.iter().map(|word| format!("'{}'", word.replace('\'', r"'\''").replace('\n', r#"'"$1"'"#)));
    quoted.collect::<Vec<_>>().join(" ") + "\n"
}

/// Replaces the end line in standard error with [`Chunk::Finished`].
pub(super) fn watch(output: Output, mark: &Mark) -> Output {
    let mut search = EndLineSearch { line: format!("{SEPARATOR}{mark}\n").into(), matched: 0 };
    // `None` marks the end of the output, which releases the bytes that are held back.
    let chunks = output.map(Some).chain(stream::iter([None])).flat_map(move |next| {
        stream::iter(match next {
            Some(Ok(Chunk::Stderr(data))) => search.split(&data).into_iter().map(Ok).collect(),
            Some(other) => vec![other],
            None if search.matched == 0 => Vec::new(),
            None => vec![Ok(Chunk::Stderr(search.line.slice(..search.matched)))],
        })
    });
    chunks.boxed()
}

/// Finds the end line in output that arrives in pieces.
struct EndLineSearch {
    line: Bytes,
    /// The bytes at the end of the output so far that begin `line`. They are held back.
    matched: usize,
}

impl EndLineSearch {
    /// Returns `data` without end lines, followed by a [`Chunk::Finished`] for each of them.
    fn split(&mut self, data: &Bytes) -> Vec<Chunk> {
        let mut ends = Vec::new();
        let mut text = Vec::with_capacity(data.len());
        for &byte in data {
            // The held bytes were ordinary output. Only the first is a separator, so no end line begins among them.
            if byte != self.line[self.matched] {
                text.extend_from_slice(&self.line[..self.matched]);
                self.matched = 0;
            }

            if byte == self.line[self.matched] {
                self.matched += 1;
            } else {
                text.push(byte);
            }

            if self.matched == self.line.len() {
                self.matched = 0;
                ends.push(Chunk::Finished);
            }
        }

        let text = Bytes::from(text);
        // What was held back can make the text longer than a chunk may be.
        let pieces = text.chunks(super::CHUNK_BYTES_MAX).map(|piece| Chunk::Stderr(text.slice_ref(piece)));
        pieces.chain(ends).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, TryStreamExt};

    use super::*;

    #[test]
    fn the_end_line_is_found_wherever_the_output_is_cut() {
        let mark = Mark::new("a", "b");
        let bytes = format!("x\x1e\x1eKNOT_\x1e{mark}\ny\x1eKN");
        for size in 1..=bytes.len() {
            let pieces: Vec<_> =
                bytes.as_bytes().chunks(size).map(|it| Ok(Chunk::Stderr(it.to_vec().into()))).collect();
            let chunks: Vec<Chunk> =
                watch(stream::iter(pieces).boxed(), &mark).try_collect().now_or_never().unwrap().unwrap();
            let (mut text, mut ends) = (Vec::new(), 0);
            for chunk in chunks {
                if let Chunk::Stderr(data) = chunk { text.extend(data) } else { ends += 1 }
            }
            assert_eq!((&text[..], ends), (&b"x\x1e\x1eKNOT_y\x1eKN"[..], 1), "{size}");
        }
    }
}

/// The script runs only in containers, so only the shells of Linux matter.
#[cfg(all(test, target_os = "linux"))]
mod script_tests {
    use std::io::Write as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn every_shell_passes_the_words_and_the_exit_code_unchanged() {
        let every_byte: String = (1..0x800).filter_map(char::from_u32).collect();
        let words = ["", " a  b ", "'", "\n", "a\n\n", "$1 `id` $(id) \\", "*", &every_byte];
        let command = [&["/bin/sh", "-c", r#"printf '%s\0' "$@"; kill -9 $$"#, "sh"][..], &words].concat();
        let mark = Mark::new("a", "b");
        for shell in [&["/bin/sh"][..], &["/bin/bash"], &["/bin/busybox", "sh"]] {
            let mut script = Command::new(shell[0]);
            script.args(&shell[1..]).args(arguments(&mark));
            let started = script.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
            if started.is_err() && shell != ["/bin/sh"] {
                continue;
            }
            let mut child = started.unwrap();
            let input = command_line(&command) + &"unread".repeat(100_000);
            child.stdin.as_mut().unwrap().write_all(input.as_bytes()).unwrap();
            let expected = format!("{}\n{}\0", child.id(), words.join("\0"));
            let output = child.wait_with_output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stdout), expected, "{shell:?}");
            assert_eq!((output.status.code(), output.stderr), (Some(137), format!("\x1e{mark}\n").into_bytes()));
        }
    }
}
