//! Prints a report. The alternate form, `{:#}`, has all of the evidence, all candidates and the routes.

use std::fmt;

use super::{DetailedReport, LIKEWISE, PeerRoute, Problem, Report};
use crate::candidates::Candidate;
use crate::cause::Cause;
use crate::diagnosis::{Diagnosis, Verdict};
use crate::printable::printable;

/// The short form has this much of each problem.
const CANDIDATES_SHOWN: usize = 3;
const EVIDENCE_SHOWN: usize = 2;
/// Only a longer word or command makes a line wider.
const LINE_CHARACTERS: usize = 120;

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let healthy = self.pairs.iter().filter(|pair| pair.verdict == Verdict::HEALTHY).count();
        match &self.pairs[..] {
            [] => write!(f, "{}: no peers to check", self.verdict)?,
            [only] => write!(f, "{only}")?,
            pairs => {
                let verb = if healthy == 1 { "is" } else { "are" };
                writeln!(f, "{}: {healthy} of {} checks {verb} healthy", self.verdict, pairs.len())?;
                for pair in pairs {
                    write!(f, "\n{pair}")?;
                }
            }
        }

        for problem in &self.problems {
            f.write_str("\n\n")?;
            problem.fmt(f)?;
        }
        Ok(())
    }
}

impl fmt::Display for DetailedReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.report.fmt(f)?;
        if !f.alternate() || self.routes.is_empty() {
            return Ok(());
        }

        f.write_str("\n\nroutes:")?;
        for PeerRoute { from, address, description, .. } in &self.routes {
            write!(f, "\n{}", wrap(&format!("  {} -> {}: ", printable(from), printable(address)), description))?;
        }
        Ok(())
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let arrow = if self.both_directions { "<->" } else { "->" };
        write!(f, "{:11}  {}", self.verdict, printable(&self.from))?;
        if self.from != self.to || self.both_directions {
            write!(f, " {arrow} {}", printable(&self.to))?;
        }

        let details = [
            self.path.map(|path| path.to_string()),
            self.round_trip_ms.map(|millis| format!("{millis:.1} ms")),
            self.loss(),
            self.bytes_per_s.map(|rate| format!("{} kB/s", rate.div_ceil(1_000))),
            self.findings.first().map(|finding| code_label(finding.cause, &finding.candidates())),
        ];
        for detail in details.iter().flatten() {
            write!(f, "  {detail}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let candidates = self.candidates();
        let evidence_shown = if f.alternate() { usize::MAX } else { EVIDENCE_SHOWN };
        let candidates_shown = if f.alternate() { usize::MAX } else { CANDIDATES_SHOWN };
        let mut lines = vec![wrap(&format!("{}: ", code_label(self.cause, &candidates)), &self.headline())];

        // Without a proof, the summary is not the headline, because it says only what was seen.
        if !candidates.is_empty() {
            lines.push(wrap("  seen: ", &self.summary));
        }
        lines.extend(self.evidence.iter().take(evidence_shown).map(|evidence| wrap("  seen: ", evidence)));

        if candidates.is_empty() {
            lines.push(wrap("  fix:  ", &self.remedy));
        }
        for (number, text) in (1..).zip(&candidates).take(candidates_shown) {
            let Candidate { cause, check, fix } = Candidate::from_text(text);
            lines.push(wrap(&format!("  ({number}) "), cause));
            if !check.is_empty() {
                lines.push(wrap("      check: ", check));
                lines.push(wrap("      fix:   ", fix));
            }
        }

        if !candidates.is_empty() && self.remedy.ends_with(LIKEWISE) {
            lines.push(format!("  {LIKEWISE}"));
        }
        if self.evidence.len() > evidence_shown || candidates.len() > candidates_shown {
            lines.push("  --verbose shows more".to_owned());
        }
        f.write_str(&lines.join("\n"))
    }
}

/// Returns the code of `cause`, with a question mark if the cause is not proven.
fn code_label(cause: Cause, candidates: &[&str]) -> String {
    [cause.code(), if candidates.is_empty() { "" } else { "?" }].concat()
}

/// Breaks `text` into lines that all begin at the end of `label`. A command stays on one line, so that it can be copied.
fn wrap(label: &str, text: &str) -> String {
    let text = printable(text);
    let mut is_in_command = false;
    let words = text.split(|c| {
        is_in_command ^= c == '`';
        c == ' ' && !is_in_command
    });

    let mut wrapped = label.to_owned();
    let mut width = label.len();
    for word in words {
        let length = word.chars().count();
        if width > label.len() && width + 1 + length > LINE_CHARACTERS {
            wrapped += "\n";
            wrapped += &" ".repeat(label.len());
            width = label.len();
        } else if width > label.len() {
            wrapped += " ";
            width += 1;
        }
        wrapped += word;
        width += length;
    }
    wrapped
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::candidates;

    fn problem() -> Problem {
        let candidate =
            |number| format!("fault {number}: {} (`ip (a): b` on a): fix {number}", "why ".repeat(40).trim());
        Problem {
            cause: Cause::NoAnswer,
            servers: Vec::new(),
            summary: "no answer from b".to_owned(),
            evidence: vec!["TCP timed out".to_owned()],
            remedy: candidates::join((1..=5).map(candidate)),
        }
    }

    #[test]
    fn the_short_form_leads_with_the_first_of_three_candidates() {
        let text = problem().to_string();
        assert!(text.starts_with("no_answer?: probably fault 1\n  seen: no answer from b\n"), "{text}");
        assert!(text.contains("\n      check: `ip (a): b` on a\n      fix:   fix 3\n  --verbose"), "{text}");
        assert!(text.lines().all(|line| line.len() <= LINE_CHARACTERS), "{text}");
    }

    #[test]
    fn the_text_of_a_peer_cannot_reorder_a_line() {
        let text = Problem { summary: "no answer from a\u{202e}b".to_owned(), ..problem() }.to_string();
        assert!(text.contains(r"no answer from a\u202eb"), "{text}");
    }

    #[test]
    fn the_long_form_has_all_candidates() {
        assert!(format!("{:#}", problem()).ends_with("fix:   fix 5"));
    }
}
