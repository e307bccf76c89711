//! Lets tokens, keys and names begin with a dash, as one token in 64 does.
//!
//! clap's `allow_hyphen_values` takes any word. With it, `--collection $EMPTY --dry-run` would write to a collection
//! named `--dry-run`. So a word is a value here only if it does not look like an option.

use std::ffi::OsString;

use clap::{Arg, Command};

/// Rewrites `--token -x1` to `--token=-x1`, and moves operands behind `--` if one of them needs it.
pub(super) fn protect_values(mut command: Command, words: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    command.build();
    let (mut command, mut words) = (&command, words.into_iter().peekable());
    // Each word, and whether it is an operand.
    let mut parsed: Vec<(OsString, bool)> = words.next().map(|program| (program, false)).into_iter().collect();
    while let Some(mut word) = words.next_if(|word| word != "--") {
        let text = word.to_string_lossy().into_owned();
        if let Some(subcommand) = command.find_subcommand(&text) {
            command = subcommand;
            parsed.push((word, false));
        } else if command.get_arguments().any(|option| takes_next_word(option, &text)) {
            if let Some(value) = words.next_if(|next| !is_option_name(command, &next.to_string_lossy())) {
                word.push("=");
                word.push(value);
            }
            parsed.push((word, false));
        } else {
            parsed.push((word, is_operand(command, &text)));
        }
    }
    let needs_escape =
        |(word, is_operand): &(OsString, bool)| *is_operand && word.len() > 1 && word.as_encoded_bytes()[0] == b'-';
    if !parsed.iter().any(needs_escape) {
        return parsed.into_iter().map(|(word, _)| word).chain(words).collect();
    }
    let (operands, others): (Vec<_>, Vec<_>) = parsed.into_iter().partition(|(_, is_operand)| *is_operand);
    let all = others.into_iter().chain([("--".into(), false)]).chain(operands);
    all.map(|(word, _)| word).chain(words.skip(1)).collect()
}

fn takes_next_word(option: &Arg, word: &str) -> bool {
    let is_long = option.get_long().is_some_and(|long| word.strip_prefix("--") == Some(long));
    let is_short = option.get_short().is_some_and(|short| word == format!("-{short}"));
    (is_long || is_short) && option.get_action().takes_values()
}

/// Includes misspelled long options, so that they remain errors.
fn is_option_name(command: &Command, word: &str) -> bool {
    let is_short = command.get_arguments().filter_map(Arg::get_short).any(|short| word == format!("-{short}"));
    is_short || word.strip_prefix("--").is_some_and(is_lowercase_name)
}

/// Stricter than for an option's value, since nothing announces an operand: `-x` and `-json` are mistaken options.
fn is_operand(command: &Command, word: &str) -> bool {
    let Some(name) = word.strip_prefix('-').filter(|name| !name.is_empty()) else { return true };
    let has_attached_value = |option: &Arg| {
        option.get_action().takes_values() && option.get_short().is_some_and(|short| name.starts_with(short))
    };
    let is_letter = name.len() == 1 && name.starts_with(char::is_alphabetic);
    command.get_positionals().next().is_some()
        && !(is_letter || is_lowercase_name(name) || command.get_arguments().any(has_attached_value))
}

/// Ignores a value after `=`.
fn is_lowercase_name(text: &str) -> bool {
    text.bytes().take_while(|byte| *byte != b'=').all(|byte| byte.is_ascii_lowercase() || matches!(byte, b'-' | b'_'))
}
