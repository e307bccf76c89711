//! Shows an error at its place in a file.

use std::fmt;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// A compiler-style diagnostic.
#[derive(Debug)]
pub struct Excerpt {
    path: PathBuf,
    line: usize,
    column: usize,
    source_line: String,
    width: usize,
    message: String,
    hint: Option<String>,
}

impl Excerpt {
    /// Quotes the first line of `span`, redacted because it may be logged.
    pub fn new(path: &Path, text: &str, span: Range<usize>, message: String, hint: Option<String>) -> Self {
        let start = floor_boundary(text, span.start);
        let before = &text[..start];
        let line_start = before.rfind('\n').map_or(0, |at| at + 1);
        let line_end = text[start..].find('\n').map_or(text.len(), |at| start + at);
        let end = floor_boundary(text, span.end).clamp(start, line_end);

        Self {
            path: path.to_owned(),
            line: before.matches('\n').count() + 1,
            column: text[line_start..start].chars().count() + 1,
            // The excerpt may end up in a log.
            source_line: redact(text[line_start..line_end].trim_end_matches('\r')),
            width: text[start..end].chars().count().max(1),
            message,
            hint,
        }
    }
}

/// A word of this length may be a key, unless it is a path.
const SECRET_CHARACTERS_MIN: usize = 24;

/// Masks key-length words, and the whole value if the line mentions a key. Quotes may be missing.
fn redact(line: &str) -> String {
    let mentions_key = line.to_ascii_lowercase().contains("key") && !line.contains("key_file");
    let value_at = line.find('=').map_or(0, |at| at + 1);

    let mut shown = String::with_capacity(line.len());
    let mut word_at = 0;
    for part in line.split_inclusive(ends_word) {
        let word = part.trim_end_matches(ends_word);
        let may_be_a_key = word.chars().count() >= SECRET_CHARACTERS_MIN && !word.contains('/');
        for (at, character) in word.char_indices() {
            let is_value = mentions_key && word_at + at >= value_at;
            let is_masked = (may_be_a_key || is_value) && !",[]".contains(character);
            shown.push(if is_masked { '*' } else { character });
        }

        shown.push_str(&part[word.len()..]);
        word_at += part.len();
    }
    shown
}

fn ends_word(character: char) -> bool {
    character.is_whitespace() || matches!(character, '"' | '\'')
}

fn floor_boundary(text: &str, at: usize) -> usize {
    text.floor_char_boundary(at.min(text.len()))
}

impl fmt::Display for Excerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gutter = self.line.to_string().len();
        // Tabs are kept, so that the carets line up with the quoted line.
        let indent: String =
            self.source_line.chars().take(self.column - 1).map(|c| if c == '\t' { '\t' } else { ' ' }).collect();
        let carets = "^".repeat(self.width);

        writeln!(f, "{}:{}:{}: {}", self.path.display(), self.line, self.column, self.message)?;
        writeln!(f, "{:gutter$} |", "")?;
        writeln!(f, "{} | {}", self.line, self.source_line)?;
        write!(f, "{:gutter$} | {indent}{carets}", "")?;
        match &self.hint {
            Some(hint) => write!(f, "\n{:gutter$} = {hint}", ""),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn possible_keys_are_redacted() {
        for (line, shown) in [
            ("key = 'short'", "key = '*****'"),
            ("keys = [\"one\", 'two'] # both", "keys = [\"***\", '***'] * ****"),
            ("  '0123456789abcdefghijklmnopqrstuv',", "  '********************************',"),
            ("key = 'no end", "key = '** ***"),
            ("zone = 'gb'", "zone = 'gb'"),
            ("peers = ['knot1.internal:3100']", "peers = ['knot1.internal:3100']"),
            ("cert_file = '/etc/knot/certificates/server.pem'", "cert_file = '/etc/knot/certificates/server.pem'"),
            ("zone = gb", "zone = gb"),
            ("key = 0123456789abcdefghijklmnopqrstuv", "key = ********************************"),
            ("key = \"k = \"0123456789\"", "key = \"* * \"**********\""),
            ("0123456789abcdefghijklmnopqrstuv = 1", "******************************** = 1"),
            ("key = 'a b/c' peers = []", "key = '* ***' ***** * []"),
        ] {
            assert_eq!(redact(line), shown);
        }
    }
}
