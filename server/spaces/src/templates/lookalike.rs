//! Hints for Unicode lookalikes of ASCII, a common cause of errors in pasted text.

/// Names the first lookalike in `text`, and says what to type instead.
pub(super) fn hint(text: &str) -> Option<String> {
    text.chars().find_map(|found| {
        let (name, instead) = meaning(found)?;
        let shown = if name.is_empty() { format!("`{found}`") } else { name.to_owned() };
        Some(format!("it contains {shown} (U+{:04X}): {instead}", u32::from(found)))
    })
}

/// The character's name (empty if it is visible) and the fix.
fn meaning(found: char) -> Option<(&'static str, String)> {
    let typed = |instead: &str| format!("type {instead} instead");
    Some(match found {
        '“' | '”' | '„' | '‟' | '«' | '»' | '″' => ("", typed("\"")),
        '‘' | '’' | '‚' | '‛' | '‹' | '›' | '′' => ("", typed("'")),
        '‐' | '‑' | '‒' | '–' | '—' | '−' | '•' => ("", typed("-")),
        '…' => ("", typed("...")),
        '\u{a0}' | '\u{2000}'..='\u{200a}' | '\u{202f}' | '\u{3000}' => ("a no-break space", typed("a space")),
        '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => {
            ("an invisible character", "remove it".to_owned())
        }
        // Full-width forms of ASCII.
        '\u{ff01}'..='\u{ff5e}' => {
            let ascii = u32::from(found).checked_sub(0xfee0).and_then(char::from_u32)?;
            ("", typed(&ascii.to_string()))
        }
        _ => return None,
    })
}

/// Whether typographic quotes enclose the text. YAML reads them as part of the value.
pub(super) fn is_enclosed(text: &str) -> bool {
    text.len() > '“'.len_utf8()
        && text.starts_with(['“', '”', '„', '‘', '’', '‚', '«'])
        && text.ends_with(['“', '”', '‘', '’', '»'])
}

/// As [`hint`], for a whole line. It also finds a tab in the indentation, and a code fence of Markdown.
pub(super) fn line_hint(line: &str) -> Option<String> {
    let indent = &line[..line.len() - line.trim_start().len()];
    if indent.contains('\t') {
        return Some("the line is indented with a tab: use spaces".to_owned());
    }
    if line.trim_start().starts_with("```") {
        return Some("remove the lines that begin with ```".to_owned());
    }
    hint(line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookalikes_are_named() {
        for (text, wording) in [
            ("“php”", "it contains `“` (U+201C): type \" instead"),
            ("a\u{a0}b", "it contains a no-break space (U+00A0): type a space instead"),
            ("\u{feff}a", "it contains an invisible character (U+FEFF): remove it"),
            ("ｄocker", "it contains `ｄ` (U+FF44): type d instead"),
            ("8080–8090", "it contains `–` (U+2013): type - instead"),
        ] {
            assert_eq!(hint(text).unwrap(), wording);
        }
        assert_eq!(hint("Zoë's 名前 - \"a\""), None);
        assert!(is_enclosed("“a”") && is_enclosed("‘a’") && !is_enclosed("“a” b") && !is_enclosed("“"));
        assert_eq!(line_hint("  \tname: a").unwrap(), "the line is indented with a tab: use spaces");
    }
}
