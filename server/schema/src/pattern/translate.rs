//! Translates a regular expression of ECMA-262 into the syntax of `regex-syntax`.
//!
//! `rest` is always the unread part of the expression. A function that takes it mutably advances it past what it reads.

/// The members of the class `\s` in ECMA-262.
const SPACES: &str = r"\t-\r\p{Zs}\x{2028}\x{2029}\x{feff}";
const BACKSPACE: u32 = 8;

/// Rewrites what `regex-syntax` would read differently.
pub(super) fn translate(mut rest: &str) -> Result<String, String> {
    let mut out = String::new();
    let mut is_in_class = false;

    while let Some(letter) = take(&mut rest) {
        let piece = match (letter, is_in_class) {
            ('\\', _) => escaped(&mut rest, is_in_class).ok_or("it has a backreference or an unknown escape")?,
            // `[]` matches nothing, and `[^]` any character.
            ('[', false) if skip(&mut rest, "]") => r"[^\x00-\x{10ffff}]".to_owned(),
            ('[', false) if skip(&mut rest, "^]") => "(?s:.)".to_owned(),
            ('[', false) | (']', true) => {
                is_in_class = !is_in_class;
                letter.to_string()
            }
            // ECMA-262 has four line terminators.
            ('.', false) => r"[^\n\r\x{2028}\x{2029}]".to_owned(),
            // Each capture would make every state of a match larger.
            ('(', false) if !rest.starts_with('?') || skip_group_name(&mut rest) => "(?:".to_owned(),
            // A brace that begins no repetition is an ordinary character, and so is a dash that cannot form a range.
            ('{', false) if !rest.starts_with(|next: char| next.is_ascii_digit()) => literal(letter.into()),
            ('-', true) if out.ends_with(['-', ']', '[']) || out.ends_with("[^") => literal(letter.into()),
            // `regex-syntax` has nested classes and set operators. Parentheses and bars would mislead `outermost`.
            ('[' | '&' | '~' | ':' | '(' | ')' | '|', true) => literal(letter.into()),
            _ => letter.to_string(),
        };
        out.push_str(&piece);
    }
    Ok(out)
}

/// Translates what follows a backslash. Returns `None` for a backreference or an unknown escape.
fn escaped(rest: &mut &str, is_in_class: bool) -> Option<String> {
    let letter = take(rest)?;
    let class = |members: &str| format!("[{}{members}]", if letter.is_uppercase() { "^" } else { "" });

    Some(match letter {
        // Digits, word characters and word boundaries know only ASCII in ECMA-262.
        'd' | 'D' => class("0-9"),
        'w' | 'W' => class("0-9A-Za-z_"),
        's' | 'S' => class(SPACES),
        'b' if is_in_class => literal(BACKSPACE),
        'b' | 'B' if !is_in_class => format!(r"(?-u:\{letter})"),
        // `\cA` to `\cZ` are the control characters 1 to 26.
        'c' => literal(u32::from(take(rest).filter(char::is_ascii_alphabetic)?) % 32),
        '0' if !rest.starts_with(|next: char| next.is_ascii_digit()) => literal(0),
        'p' | 'P' | 'u' if rest.starts_with('{') => {
            let (name, after) = rest.split_once('}')?;
            *rest = after;
            format!(r"\{letter}{name}}}")
        }
        'u' => literal(code_point(rest)?),
        'f' | 'n' | 'r' | 't' | 'v' | 'x' => format!(r"\{letter}"),
        _ if letter.is_ascii_alphanumeric() => return None,
        _ => literal(letter.into()),
    })
}

/// Reads the digits of a `\uXXXX`. If they begin a surrogate pair, it also reads the escape with the second half.
fn code_point(rest: &mut &str) -> Option<u32> {
    let first = code_unit(rest)?;
    let is_high_surrogate = (0xd800..0xdc00).contains(&first);
    if !is_high_surrogate || !skip(rest, r"\u") {
        return Some(first.into());
    }

    let second = code_unit(rest)?;
    let letter = char::decode_utf16([first, second]).next()?.ok()?;
    Some(letter.into())
}

/// Reads four hexadecimal digits.
fn code_unit(rest: &mut &str) -> Option<u16> {
    let (digits, after) = rest.split_at_checked(4)?;
    *rest = after;
    u16::from_str_radix(digits, 16).ok()
}

/// An escape that matches exactly this code point.
fn literal(code: u32) -> String {
    format!(r"\x{{{code:x}}}")
}

fn take(rest: &mut &str) -> Option<char> {
    let letter = rest.chars().next()?;
    *rest = &rest[letter.len_utf8()..];
    Some(letter)
}

/// Skips `start` if it comes next, and returns whether it did.
fn skip(rest: &mut &str, start: &str) -> bool {
    let Some(after) = rest.strip_prefix(start) else { return false };
    *rest = after;
    true
}

/// Skips a `?<name>` or `?P<name>` if it comes next, and returns whether it did.
fn skip_group_name(rest: &mut &str) -> bool {
    let Some(name) = rest.strip_prefix("?<").or(rest.strip_prefix("?P<")) else { return false };
    let is_lookbehind = name.starts_with(['=', '!']);
    if is_lookbehind {
        return false;
    }

    let Some((_, after)) = name.split_once('>') else { return false };
    *rest = after;
    true
}
