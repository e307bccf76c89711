//! Lets tokens, keys and names begin with a dash, as one token in 64 does.
//!
//! clap's `allow_hyphen_values` takes any word. With it, `--collection $EMPTY --dry-run` would write to a collection
//! named `--dry-run`. So a word is a value here only if it does not look like an option.
//!
//! An *operand* is a positional argument, such as the name of a document.

use std::ffi::OsString;
use std::iter::Peekable;

use clap::{Arg, Command};

/// Rewrites `--token -x1` to `--token=-x1`, and moves operands behind `--` if one of them needs it.
pub(super) fn protect_values(mut command: Command, words: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    command.build();
    let mut words = words.into_iter().peekable();
    let parsed = parse_until_separator(&command, &mut words);
    if !parsed.iter().any(Word::needs_escape) {
        return parsed.into_iter().map(|word| word.text).chain(words).collect();
    }

    let (operands, others): (Vec<_>, Vec<_>) = parsed.into_iter().partition(|word| word.is_operand);
    let mut rewritten: Vec<OsString> = others.into_iter().map(|word| word.text).collect();
    rewritten.push("--".into());
    rewritten.extend(operands.into_iter().map(|word| word.text));
    // Any remaining words begin with the user's own `--`.
    rewritten.extend(words.skip(1));
    rewritten
}

/// A word of the command line. An option and its value count as one word.
struct Word {
    text: OsString,
    is_operand: bool,
}

impl Word {
    /// Whether clap would mistake this operand for an option.
    fn needs_escape(&self) -> bool {
        self.is_operand && self.text.len() > 1 && self.text.as_encoded_bytes()[0] == b'-'
    }
}

/// Takes the words before `--`, and joins each option with its value.
fn parse_until_separator(mut command: &Command, words: &mut Peekable<impl Iterator<Item = OsString>>) -> Vec<Word> {
    let mut parsed = Vec::new();
    if let Some(program) = words.next() {
        parsed.push(Word { text: program, is_operand: false });
    }

    while let Some(mut word) = words.next_if(|word| word != "--") {
        let text = word.to_string_lossy().into_owned();
        if let Some(subcommand) = command.find_subcommand(&text) {
            command = subcommand;
            parsed.push(Word { text: word, is_operand: false });
        } else if command.get_arguments().any(|option| takes_next_word(option, &text)) {
            if let Some(value) = words.next_if(|next| !is_option_name(command, &next.to_string_lossy())) {
                word.push("=");
                word.push(value);
            }
            parsed.push(Word { text: word, is_operand: false });
        } else {
            parsed.push(Word { text: word, is_operand: is_operand(command, &text) });
        }
    }
    parsed
}

fn takes_next_word(option: &Arg, word: &str) -> bool {
    let is_long = option.get_long().is_some_and(|long| word.strip_prefix("--") == Some(long));
    let is_short = option.get_short().is_some_and(|short| word == format!("-{short}"));
    (is_long || is_short) && option.get_action().takes_values()
}

/// Whether `word` looks like an option. A misspelled long option counts too, so that it remains an error.
fn is_option_name(command: &Command, word: &str) -> bool {
    let is_short = command.get_arguments().filter_map(Arg::get_short).any(|short| word == format!("-{short}"));
    is_short || word.strip_prefix("--").is_some_and(is_lowercase_name)
}

/// Whether `word` is an operand. Nothing announces one, so the rule is stricter than for an option's value: `-x` and
/// `-json` are mistyped options.
fn is_operand(command: &Command, word: &str) -> bool {
    let Some(name) = word.strip_prefix('-').filter(|name| !name.is_empty()) else { return true };

    let has_attached_value = |option: &Arg| {
        option.get_action().takes_values() && option.get_short().is_some_and(|short| name.starts_with(short))
    };
    let is_letter = name.len() == 1 && name.starts_with(char::is_alphabetic);
    let looks_like_option = is_letter || is_lowercase_name(name) || command.get_arguments().any(has_attached_value);
    let takes_operands = command.get_positionals().next().is_some();
    takes_operands && !looks_like_option
}

/// Whether the text before any `=` has the form of an option's long name.
fn is_lowercase_name(text: &str) -> bool {
    text.bytes().take_while(|byte| *byte != b'=').all(|byte| byte.is_ascii_lowercase() || matches!(byte, b'-' | b'_'))
}
