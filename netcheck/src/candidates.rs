//! Formats and parses the remedy of an unproven finding: `likeliest first: (1) …; (2) …`.
//!
//! Each numbered item is a *candidate*: a fault that fits the evidence, with a command that confirms it and a fix. It
//! has the form ``cause (`command` on a server): fix``.

const INTRODUCTION: &str = "likeliest first:";

/// The parts of a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Candidate<'a> {
    pub cause: &'a str,
    /// The command that confirms the cause, and where to run it.
    pub check: &'a str,
    pub fix: &'a str,
}

impl<'a> Candidate<'a> {
    /// Splits a candidate's text. A text of another form, as from a later release, becomes the cause.
    #[must_use]
    pub fn from_text(text: &'a str) -> Self {
        let parts = text.find(" (`").and_then(|at| Some((&text[..at], text[at + 2..].rsplit_once("): ")?)));
        match parts {
            Some((cause, (check, fix))) => Self { cause, check, fix },
            None => Self { cause: text, check: "", fix: "" },
        }
    }

    /// The cause without the explanation that follows a colon.
    pub(crate) fn short_cause(&self) -> &'a str {
        self.cause.split_once(": ").map_or(self.cause, |(short, _)| short)
    }
}

/// Numbers the candidates and joins them into one remedy.
pub(crate) fn join(candidates: impl Iterator<Item = String>) -> String {
    let numbered: Vec<String> = (1..).zip(candidates).map(|(number, text)| format!("({number}) {text}")).collect();
    format!("{INTRODUCTION} {}", numbered.join("; "))
}

/// Reverses [`join`]. The remedy of a proven cause has no candidates.
pub(crate) fn split(remedy: &str) -> Vec<&str> {
    let Some(mut rest) = remedy.strip_prefix(INTRODUCTION).and_then(|rest| rest.strip_prefix(" (1) ")) else {
        return Vec::new();
    };

    // Candidate `n` ends where the number `n + 1` appears.
    let mut candidates = Vec::new();
    while let Some((first, later)) = rest.split_once(&format!("; ({}) ", candidates.len() + 2)) {
        candidates.push(first);
        rest = later;
    }
    candidates.push(rest);
    candidates
}

/// The remedy of an unproven `finding`, with a likelier candidate that the caller knows of.
#[doc(hidden)]
#[must_use]
pub fn with_first_candidate(finding: &crate::Finding, first: &str) -> String {
    join([first].into_iter().chain(finding.candidates()).map(str::to_owned))
}
