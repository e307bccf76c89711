//! Unicode normalization of names and passwords.

use std::borrow::Cow;

use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};

const NFC: ComposingNormalizerBorrowed<'static> = ComposingNormalizerBorrowed::new_nfc();
const NFKC: ComposingNormalizerBorrowed<'static> = ComposingNormalizerBorrowed::new_nfkc();
const NFD: DecomposingNormalizerBorrowed<'static> = DecomposingNormalizerBorrowed::new_nfd();

/// Normalizes a password as an `OpaqueString` of RFC 8265, with ASCII spaces and NFC. Preserves case and width.
#[must_use]
pub(crate) fn prepared_password(typed: &str) -> String {
    let spaces: String = typed.chars().map(|c| if is_space(c) { ' ' } else { c }).collect();
    NFC.normalize(&spaces).into_owned()
}

/// Splits a letter from its accents.
pub(crate) fn decomposed(text: &str) -> Cow<'_, str> {
    NFD.normalize(text)
}

/// The normalized form, then the forms that older versions may have hashed.
#[must_use]
pub(crate) fn password_forms(typed: &str) -> Vec<String> {
    let mut forms = vec![prepared_password(typed)];
    for form in [typed.to_owned(), NFD.normalize(typed).into_owned()] {
        if !forms.contains(&form) {
            forms.push(form);
        }
    }
    forms
}

/// The stored form of a name.
#[must_use]
pub(crate) fn tidy(name: &str) -> String {
    NFC.normalize(name.trim()).into_owned()
}

/// The comparison form: normalizes case, width, composition and spacing, and drops invisible characters.
#[must_use]
pub(crate) fn folded(name: &str) -> Cow<'_, str> {
    let name = name.trim();
    if name.bytes().all(|byte| byte.is_ascii_graphic() && !byte.is_ascii_uppercase()) {
        return name.into();
    }

    let visible: String = NFKC.normalize(name).chars().filter(|c| !is_invisible(*c)).collect();
    let words: Vec<&str> = visible.split_whitespace().collect();
    NFKC.normalize(&words.join(" ").to_lowercase()).into_owned().into()
}

/// Detects bidirectional controls, which can spoof neighbouring text.
#[must_use]
pub(crate) fn has_bidi_controls(name: &str) -> bool {
    name.contains(|c: char| matches!(c, '\u{202A}'..='\u{202E}' | '\u{2066}'..='\u{2069}'))
}

/// Whether the character is in the Unicode category Zs (space separators).
fn is_space(c: char) -> bool {
    matches!(c, ' ' | '\u{A0}' | '\u{1680}' | '\u{2000}'..='\u{200A}' | '\u{202F}' | '\u{205F}' | '\u{3000}')
}

/// Whether the character is an assigned `Default_Ignorable_Code_Point`.
fn is_invisible(c: char) -> bool {
    matches!(
        c,
        '\u{AD}'
            | '\u{34F}'
            | '\u{61C}'
            | '\u{115F}'
            | '\u{1160}'
            | '\u{17B4}'
            | '\u{17B5}'
            | '\u{180B}'..='\u{180F}'
            | '\u{200B}'..='\u{200F}'
            | '\u{202A}'..='\u{202E}'
            | '\u{2060}'..='\u{206F}'
            | '\u{3164}'
            | '\u{FE00}'..='\u{FE0F}'
            | '\u{FEFF}'
            | '\u{FFA0}'
            | '\u{E0000}'..='\u{E0FFF}'
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accents_and_spaces_of_a_password_are_equal_however_they_are_typed() {
        let composed = "cr\u{e8}me br\u{fb}l\u{e9}e";
        for typed in [composed, "cre\u{300}me bru\u{302}le\u{301}e", "cr\u{e8}me\u{a0}br\u{fb}l\u{e9}e"] {
            assert_eq!(prepared_password(typed), composed);
        }
        assert_ne!(prepared_password("\u{ff41}bc"), "abc", "width counts");
        assert_ne!(prepared_password("Abc"), "abc", "case counts");
        assert_eq!(password_forms("correct horse"), ["correct horse"]);
        assert_eq!(password_forms("\u{e8}"), ["\u{e8}", "e\u{300}"]);
    }

    #[test]
    fn names_that_look_alike_are_equal() {
        for (one, other) in [
            ("Ann", " ann "),
            ("Zo\u{eb}", "zoe\u{308}"),
            ("Web Team", "web\u{a0} team"),
            ("Ops", "O\u{200b}ps"),
            ("Ops", "\u{ff2f}\u{ff50}\u{ff53}"),
        ] {
            assert_eq!(folded(one), folded(other), "{one} {other}");
        }
        assert_ne!(folded("Web Team"), folded("WebTeam"));
        assert_ne!(folded("\u{1f469}\u{200d}\u{1f4bb}"), folded("\u{1f468}\u{200d}\u{1f4bb}"));
        assert_eq!(tidy(" zoe\u{308}@example.org "), "zo\u{eb}@example.org");
        assert!(has_bidi_controls("ann\u{202e}") && !has_bidi_controls("\u{5d0}\u{5e0}"));
    }
}
