//! Formats and parses the remedy of an unproven finding: `likeliest first: (1) …; (2) …`.
//!
//! Each numbered item is a *candidate*: a fault that fits the evidence, with a command that confirms it and a fix.

pub(crate) const INTRODUCTION: &str = "likeliest first:";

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
