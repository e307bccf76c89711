//! `knot space logs`.

use std::io::{self, IsTerminal, Write};

use knot_api::inside::Open;

use super::stdio::{self, Blocking};
use super::stream::{Space, queue};
use crate::cli::error::CliError;

pub(super) async fn run(space: &Space, follow: bool, tail: Option<u32>) -> Result<(), CliError> {
    let stream = space.open(&Open::Logs { follow, tail }).await?;
    let ((_input, to_space), (from_space, output)) = (queue(), queue());
    let written = stdio::spawn(move || {
        stdio::write_output(output, for_display(stdio::unbuffered_stdout()?), for_display(io::stderr()), false)
    });
    stdio::outcome(stream.relay(to_space, from_space).await, written.await).map(drop)
}

/// A file or pipe gets the log unchanged.
fn for_display(to: impl Write + IsTerminal + 'static) -> Box<dyn Write> {
    if to.is_terminal() { Box::new(PlainText { to: Blocking(to), state: State::Text }) } else { Box::new(Blocking(to)) }
}

/// Drops control characters and sequences, so that a log cannot drive the terminal.
struct PlainText<W> {
    to: W,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Text,
    Escape,
    /// After `ESC [`, up to a letter.
    Sequence,
    /// After the first byte that the control characters U+0080 to U+009F have in UTF-8.
    MaybeControl,
}

impl<W: Write> Write for PlainText<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut text = Vec::with_capacity(bytes.len() + 1);
        for &byte in bytes {
            self.state = match (self.state, byte) {
                (State::Escape, b'[') | (State::Sequence, 0x20..=0x3f) => State::Sequence,
                (State::Sequence, 0x40..=0x7e) | (State::MaybeControl, 0x80..=0x9f) => State::Text,
                (State::MaybeControl, 0xa0..=0xbf) => {
                    text.extend([0xc2, byte]);
                    State::Text
                }
                (_, 0x1b) => State::Escape,
                (_, 0xc2) => State::MaybeControl,
                _ => {
                    text.extend(Some(byte).filter(|byte| !byte.is_ascii_control() || matches!(byte, b'\n' | b'\t')));
                    State::Text
                }
            };
        }
        self.to.write_all(&text)?;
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
        let log = "\x1b[1;31mré\u{a0}d\x1b[0m\t\x1b]0;title\x07\u{9b}2J\r\n";
        for size in 1..=log.len() {
            let mut plain = PlainText { to: Vec::new(), state: State::Text };
            log.as_bytes().chunks(size).for_each(|piece| plain.write_all(piece).unwrap());
            assert_eq!(String::from_utf8(plain.to).unwrap(), "ré\u{a0}d\t]0;title2J\n");
        }
    }
}
