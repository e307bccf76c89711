//! `knot space logs`.

use std::io::{self, IsTerminal, Write};

use knot_api::inside::Open;
use knot_netcheck::printable::printable_lines;

use super::stdio::{self, Blocking};
use super::stream::{Space, queue};
use crate::cli::error::CliError;

pub(super) async fn run(space: &Space, follow: bool, tail: Option<u32>) -> Result<(), CliError> {
    let stream = space.open(&Open::Logs { follow, tail }).await?;
    let (_input, to_space) = queue();
    let (from_space, output) = queue();
    let written = stdio::spawn(move || {
        stdio::write_output(output, for_display(stdio::unbuffered_stdout()?), for_display(io::stderr()), false)
    });
    stdio::outcome(stream.relay(to_space, from_space).await, written.await).map(drop)
}

/// A file or pipe gets the log unchanged.
fn for_display(to: impl Write + IsTerminal + 'static) -> Box<dyn Write> {
    if to.is_terminal() { Box::new(PlainText::new(Blocking(to))) } else { Box::new(Blocking(to)) }
}

/// Drops control characters and sequences, so that a log cannot drive the terminal. Escapes other hidden characters.
struct PlainText<W> {
    to: W,
    state: ScanState,
    /// The first bytes of a character whose rest has not arrived.
    incomplete: Vec<u8>,
}

impl<W> PlainText<W> {
    fn new(to: W) -> Self {
        Self { to, state: ScanState::Text, incomplete: Vec::new() }
    }
}

/// What the previous bytes have begun. It lasts between writes, because a write can end inside a sequence.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScanState {
    Text,
    /// After `ESC`.
    Escape,
    /// After `ESC [`, up to a letter.
    Sequence,
    /// After the first byte that the control characters U+0080 to U+009F have in UTF-8.
    MaybeControl,
}

impl<W: Write> Write for PlainText<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut text = std::mem::take(&mut self.incomplete);
        for &byte in bytes {
            self.state = match (self.state, byte) {
                // A sequence begins, or goes on with a parameter.
                (ScanState::Escape, b'[') | (ScanState::Sequence, 0x20..=0x3f) => ScanState::Sequence,
                // This is the last byte of a sequence or of a control character.
                (ScanState::Sequence, 0x40..=0x7e) | (ScanState::MaybeControl, 0x80..=0x9f) => ScanState::Text,
                // The byte that was held back has begun an ordinary character.
                (ScanState::MaybeControl, 0xa0..=0xbf) => {
                    text.extend([0xc2, byte]);
                    ScanState::Text
                }
                (_, 0x1b) => ScanState::Escape,
                (_, 0xc2) => ScanState::MaybeControl,
                _ => {
                    if !byte.is_ascii_control() || matches!(byte, b'\n' | b'\t') {
                        text.push(byte);
                    }
                    ScanState::Text
                }
            };
        }

        let incomplete_bytes = text.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
        self.incomplete = text.split_off(text.len() - incomplete_bytes);
        self.to.write_all(printable_lines(&String::from_utf8_lossy(&text)).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_gets_only_text_wherever_the_log_is_cut() {
        let log = "\x1b[1;31mré\u{a0}d\x1b[0m\t\x1b]0;title\x07\u{9b}2J\u{202e}\r\n";
        for size in 1..=log.len() {
            let mut plain = PlainText::new(Vec::new());
            log.as_bytes().chunks(size).for_each(|piece| plain.write_all(piece).unwrap());
            assert_eq!(String::from_utf8(plain.to).unwrap(), "ré\u{a0}d\t]0;title2J\\u202e\n");
        }
    }
}
