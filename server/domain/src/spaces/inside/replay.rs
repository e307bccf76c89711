//! The output that brings a new client's terminal up to date.

use std::collections::{BTreeMap, VecDeque, vec_deque};

const RECENT_BYTES_MAX: usize = 256 << 10;
const ESCAPE: u8 = 0x1b;
const BELL: u8 = 0x07;
/// The terminal modes that a replay restores: cursor keys, wrapping, the cursor, the alternate screen, the mouse, focus
/// and pasting. A program sets them only once.
const MODES: [&str; 12] = ["1", "7", "25", "47", "1047", "1049", "1000", "1002", "1003", "1004", "1006", "2004"];
const SEQUENCE_BYTES_MAX: usize = 64;

/// The last output of a terminal, and the modes that older output has set.
#[derive(Default)]
pub(super) struct Replay {
    recent: VecDeque<u8>,
    /// How the output before `recent` has left each mode: `h` for on, and `l` for off.
    modes: BTreeMap<&'static str, char>,
}

impl Replay {
    /// Appends output. Of the oldest output, which this may displace, only the modes are kept.
    pub(super) fn push(&mut self, data: &[u8]) {
        self.recent.extend(data);

        let excess = self.recent.len().saturating_sub(RECENT_BYTES_MAX);
        for (at, byte) in self.recent.range(..excess).enumerate() {
            if *byte == ESCAPE {
                record_modes(self.recent.range(at + 1..), &mut self.modes);
            }
        }
        self.recent.drain(..excess);
    }

    /// The output for a new client: the modes, and then the recent output.
    pub(super) fn bytes(&mut self) -> Vec<u8> {
        // "Off" comes first, because turning one mode of the mouse off also turns the others off.
        let mut output = Vec::new();
        for wanted in ['l', 'h'] {
            for (mode, state) in &self.modes {
                if *state == wanted {
                    output.extend_from_slice(format!("\x1b[?{mode}{state}").as_bytes());
                }
            }
        }

        // A full buffer can begin inside a character or a control sequence.
        let mut recent: &[u8] = self.recent.make_contiguous();
        if recent.len() >= RECENT_BYTES_MAX
            && let Some(start) = recent.iter().position(|byte| [b'\n', ESCAPE].contains(byte))
        {
            recent = &recent[start..];
        }
        output.extend(without_queries(recent));
        output
    }
}

/// Updates `modes` if the bytes after an escape have the form `[?1049;1h`.
fn record_modes(after_escape: vec_deque::Iter<'_, u8>, modes: &mut BTreeMap<&'static str, char>) {
    let mut rest = after_escape.take(SEQUENCE_BYTES_MAX).map(|byte| char::from(*byte));
    if !rest.by_ref().take(2).eq(['[', '?']) {
        return;
    }

    let numbers: String = rest.clone().take_while(|next| next.is_ascii_digit() || *next == ';').collect();
    let Some(state @ ('h' | 'l')) = rest.nth(numbers.len()) else { return };
    for mode in MODES {
        if numbers.split(';').any(|number| number == mode) {
            modes.insert(mode, state);
        }
    }
}

/// Removes the sequences that ask the terminal something, such as the cursor's position. It would answer them again,
/// and the shell would take that as typed.
fn without_queries(output: &[u8]) -> Vec<u8> {
    let mut sequences = output.split(|byte| *byte == ESCAPE);
    let mut kept = sequences.next().unwrap_or_default().to_vec();
    for rest in sequences {
        let (sequence, text) = rest.split_at(sequence_length(rest).unwrap_or(rest.len()));
        if !is_query(sequence) {
            kept.push(ESCAPE);
            kept.extend(sequence);
        }
        kept.extend(text);
    }
    kept
}

/// The length of the sequence after an escape, if its end is in `rest`. `[` ends at its final character, and others at
/// a bell.
fn sequence_length(rest: &[u8]) -> Option<usize> {
    match rest.first() {
        Some(b'[') => rest.iter().skip(1).position(|byte| (b'@'..=b'~').contains(byte)).map(|at| at + 2),
        _ => rest.iter().position(|byte| *byte == BELL).map(|at| at + 1),
    }
}

fn is_query(sequence: &[u8]) -> bool {
    let asks_for_status = matches!(sequence, [b'[', .., b'n' | b'c' | b't']);
    let asks_for_mode = matches!(sequence, [b'[', .., b'$', b'p'] | b"[?u");
    let asks_for_version = matches!(sequence, [b'[', b'>', .., b'q']);
    let asks_for_setting =
        matches!(sequence, [b']', .., b';', b'?'] | [b']', .., b';', b'?', BELL] | [b'P', b'$' | b'+', b'q', ..]);
    asks_for_status || asks_for_mode || asks_for_version || asks_for_setting
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replay_asks_the_terminal_nothing() {
        let output = b"# \x1b[6nls\x1b[>c\x1b[1;31mred\x1b]11;?\x07\x1b]0;title\x07\x1b[?12$p\x1b[2 q\x1b[";
        assert_eq!(without_queries(output), b"# ls\x1b[1;31mred\x1b]0;title\x07\x1b[2 q\x1b[");
    }

    #[test]
    fn modes_outlast_the_output_that_set_them() {
        let mut replay = Replay::default();
        for data in [&b"\x1b[?1049;1h\x1b[?25h\x1b[?"[..], b"25l", &vec![b'x'; RECENT_BYTES_MAX], b"\nend"] {
            replay.push(data);
        }
        assert_eq!(replay.bytes(), b"\x1b[?25l\x1b[?1h\x1b[?1049h\nend");
    }
}
