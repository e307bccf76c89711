//! Escapes the characters with which a user's text could drive a terminal, reorder a line or hide from the reader.
//!
//! The escapes are those of JSON, such as `\u202e`. JSON has these characters only inside strings, so escaping a whole
//! JSON text keeps its meaning. Backslashes stay, so escaping a text again does not double them.
//!
//! Some invisible characters belong to the spelling of a script or an emoji. They stay where they have that purpose:
//!
//! | Character | Stays |
//! |---|---|
//! | zero-width joiner and non-joiner | after a character of a script that needs them, or after an emoji |
//! | direction mark | next to right-to-left text |
//! | variation selector | after a visible character outside ASCII, or in a keycap |
//! | tag | in the flags of England, Scotland and Wales |

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::process::ExitCode;

/// The only sequences of tags that Unicode recommends.
const FLAGS: [&str; 3] = [
    "\u{1f3f4}\u{e0067}\u{e0062}\u{e0065}\u{e006e}\u{e0067}\u{e007f}",
    "\u{1f3f4}\u{e0067}\u{e0062}\u{e0073}\u{e0063}\u{e0074}\u{e007f}",
    "\u{1f3f4}\u{e0067}\u{e0062}\u{e0077}\u{e006c}\u{e0073}\u{e007f}",
];
const EMOJI_SELECTOR: char = '\u{fe0f}';
const KEYCAP: char = '\u{20e3}';

/// Escapes a text that must stay within one line or cell.
#[must_use]
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    append(&mut shown, text);
    shown
}

/// Like [`printable`], but keeps line breaks and tabs.
#[must_use]
pub fn printable_lines(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for piece in text.split_inclusive(['\n', '\t']) {
        // A carriage return alone could overwrite its line.
        let content = piece.strip_suffix("\r\n").or_else(|| piece.strip_suffix(['\n', '\t'])).unwrap_or(piece);
        append(&mut shown, content);
        shown.push_str(&piece[content.len()..]);
    }
    shown
}

/// Prints an error of the command line, which may quote an argument, and returns its exit code. That is 2, or 0 for
/// help and version, which clap reports as errors too.
pub fn report_usage_error(error: &clap::Error) -> ExitCode {
    let text = error.render().to_string();
    let shown = printable_lines(&text);
    // Only clap can print the colours. A failure has no place to be reported.
    let _ = if shown == text { error.print() } else { io::stderr().write_all(shown.as_bytes()) };
    u8::try_from(error.exit_code()).map_or(ExitCode::FAILURE, ExitCode::from)
}

fn append(shown: &mut String, text: &str) {
    let mut before = Preceding::default();
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        if let Some(flag) = FLAGS.iter().find(|flag| !c.is_ascii() && rest.starts_with(**flag)) {
            shown.push_str(flag);
            rest = &rest[flag.len()..];
            before = Preceding::default();
            continue;
        }

        rest = &rest[c.len_utf8()..];
        if !is_hidden(c) || before.needs(c, rest.chars().next()) {
            shown.push(c);
            before.advance(c);
        } else {
            append_escape(shown, c);
            before = Preceding::default();
        }
    }
}

fn append_escape(shown: &mut String, c: char) {
    match c {
        '\n' => shown.push_str("\\n"),
        '\r' => shown.push_str("\\r"),
        '\t' => shown.push_str("\\t"),
        _ => {
            for unit in c.encode_utf16(&mut [0; 2]) {
                // Writing to a string cannot fail.
                let _ = write!(shown, "\\u{unit:04x}");
            }
        }
    }
}

/// The text before a character, back to the last escape.
#[derive(Default)]
struct Preceding {
    last: Option<char>,
    last_letter: Option<char>,
}

impl Preceding {
    fn advance(&mut self, c: char) {
        self.last = Some(c);
        if c.is_alphabetic() {
            self.last_letter = Some(c);
        }
    }

    /// Whether the hidden character `c` is ordinary spelling here. A run of them never is, so it carries no message.
    fn needs(&self, c: char, next: Option<char>) -> bool {
        let base = self.last.filter(|last| !is_hidden(*last));
        match c {
            '\u{200c}' | '\u{200d}' => base.is_some_and(uses_joiners) || self.last == Some(EMOJI_SELECTOR),
            '\u{61c}' | '\u{200e}' | '\u{200f}' => {
                let follows_right_to_left = base.is_some() && self.last_letter.is_some_and(is_right_to_left);
                follows_right_to_left || next.is_some_and(|next| next.is_alphabetic() && is_right_to_left(next))
            }
            '\u{180b}'..='\u{180f}' | '\u{fe00}'..='\u{fe0f}' | '\u{e0100}'..='\u{e01ef}' => {
                base.is_some_and(|base| !base.is_ascii() || next == Some(KEYCAP))
            }
            _ => false,
        }
    }
}

/// Whether the character is a control, a separator of lines, a mark of annotations or a `Default_Ignorable_Code_Point`.
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{ad}'
                | '\u{34f}'
                | '\u{61c}'
                | '\u{115f}'..='\u{1160}'
                | '\u{17b4}'..='\u{17b5}'
                | '\u{180b}'..='\u{180f}'
                | '\u{200b}'..='\u{200f}'
                | '\u{2028}'..='\u{202e}'
                | '\u{2060}'..='\u{206f}'
                | '\u{3164}'
                | '\u{fe00}'..='\u{fe0f}'
                | '\u{feff}'
                | '\u{ffa0}'
                | '\u{fff0}'..='\u{fffb}'
                | '\u{1bca0}'..='\u{1bca3}'
                | '\u{1d173}'..='\u{1d17a}'
                | '\u{e0000}'..='\u{e0fff}'
        )
}

/// Whether the character is in a block of Hebrew, Arabic or another script that is written from right to left.
fn is_right_to_left(c: char) -> bool {
    matches!(
        c,
        '\u{590}'..='\u{8ff}'
            | '\u{fb1d}'..='\u{fdff}'
            | '\u{fe70}'..='\u{fefc}'
            | '\u{10800}'..='\u{10fff}'
            | '\u{1e800}'..='\u{1efff}'
    )
}

fn uses_joiners(c: char) -> bool {
    let is_south_or_central_asian = matches!(c, '\u{900}'..='\u{109f}' | '\u{1780}'..='\u{18af}');
    let is_symbol_or_emoji = matches!(c, '\u{2190}'..='\u{2bff}' | '\u{1f000}'..='\u{1faff}');
    is_right_to_left(c) || is_south_or_central_asian || is_symbol_or_emoji
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_that_reorder_or_hide_are_escaped() {
        for (text, shown) in [
            ("a\u{202e}txt.exe", r"a\u202etxt.exe"),
            ("\u{5d0}\u{2067}b\u{2069}", "\u{5d0}\\u2067b\\u2069"),
            ("ad\u{200b}m\u{200d}i\u{ad}n\u{fe0f}\u{3164}", r"ad\u200bm\u200di\u00adn\ufe0f\u3164"),
            ("1\u{200f} 2", r"1\u200f 2"),
            ("\u{1b}[2J\u{9b}\r\n\t\u{2028}", r"\u001b[2J\u009b\r\n\t\u2028"),
            ("\u{1f3f4}\u{e0041}", "\u{1f3f4}\\udb40\\udc41"),
            ("\u{2764}\u{fe0f}\u{fe01}", "\u{2764}\u{fe0f}\\ufe01"),
            ("\u{645}\u{200c}\u{200c}", "\u{645}\u{200c}\\u200c"),
        ] {
            assert_eq!(printable(text), shown);
            assert_eq!(printable(shown), shown);
        }
    }

    #[test]
    fn ordinary_scripts_and_emoji_stay() {
        for text in [
            "مرحبا بالعالم",
            "\u{200f}שלום!\u{200f}",
            "می\u{200c}خواهم",
            "क्\u{200d}ष",
            "葛\u{e0100}",
            "👩🏽\u{200d}💻 🏳\u{fe0f}\u{200d}🌈 1\u{fe0f}\u{20e3} 🇦🇺",
            FLAGS[1],
        ] {
            assert_eq!(printable(text), text);
        }
    }

    #[test]
    fn lines_keep_their_breaks_and_tabs() {
        assert_eq!(printable_lines("a\tb\r\nc\rd\u{202e}\n\n"), "a\tb\r\nc\\rd\\u202e\n\n");
    }

    #[test]
    fn json_keeps_its_meaning() {
        let text: String = ('\0'..='\u{206f}').chain('\u{e0000}'..='\u{e01ff}').flat_map(|c| ['\\', c]).collect();
        let value = serde_json::json!([text]);
        let shown = printable_lines(&format!("{value:#}"));
        assert_eq!(serde_json::from_str::<serde_json::Value>(&shown).unwrap(), value);
    }
}
