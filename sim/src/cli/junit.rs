//! JUnit XML reports, which CI systems show as test results.
//!
//! Each failed seed is a test case. The seeds that passed share one case, so that a campaign of a million seeds still
//! writes a small file.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Instant;

use quick_xml::Writer;
use quick_xml::events::{BytesDecl, BytesText, Event};

use super::CliError;
use super::output::write_file;
use crate::results::report::Report;

/// The report of one campaign.
#[derive(Debug)]
pub(super) struct JunitFile {
    path: PathBuf,
    suite: String,
    begun: Instant,
}

impl JunitFile {
    /// Writes a report of an unfinished campaign. An unwritable path then fails before the first seed, and a killed
    /// campaign does not leave the result of an earlier one.
    pub(super) fn create(path: &Path, suite: &str) -> Result<Self, CliError> {
        let file = Self { path: path.to_owned(), suite: suite.to_owned(), begun: Instant::now() };
        file.write(&[Case { name: "campaign".to_owned(), result: CaseResult::Unfinished, text: String::new() }])?;
        Ok(file)
    }

    /// Replaces the content of the file.
    pub(super) fn write(&self, cases: &[Case]) -> Result<(), CliError> {
        let xml =
            self.xml(cases).map_err(|source| CliError::Write { what: self.path.display().to_string(), source })?;
        write_file(&self.path, &xml)
    }

    fn xml(&self, cases: &[Case]) -> io::Result<String> {
        let suite = sanitize(&self.suite);
        let summary = self.suite_attributes(cases);
        let attributes = || summary.iter().map(|(name, value)| (*name, value.as_str()));

        let mut writer = Writer::new_with_indent(Vec::new(), ' ', 2);
        writer.write_event(Event::Decl(BytesDecl::new("1.0", Some("UTF-8"), None)))?;
        writer.create_element("testsuites").with_attributes(attributes()).write_inner_content(|writer| {
            let element = writer.create_element("testsuite").with_attributes(attributes());
            element.write_inner_content(|writer| cases.iter().try_for_each(|case| case.write(&suite, writer)))?;
            Ok(())
        })?;
        Ok(format!("{}\n", String::from_utf8_lossy(&writer.into_inner())))
    }

    /// The attributes that `<testsuites>` and its only `<testsuite>` share.
    fn suite_attributes(&self, cases: &[Case]) -> [(&'static str, String); 5] {
        let failures = cases.iter().filter(|case| matches!(case.result, CaseResult::Failed { .. })).count();
        let errors = cases.iter().filter(|case| matches!(case.result, CaseResult::Unfinished)).count();
        [
            ("name", sanitize(&self.suite)),
            ("tests", cases.len().to_string()),
            ("failures", failures.to_string()),
            ("errors", errors.to_string()),
            ("time", format!("{:.3}", self.begun.elapsed().as_secs_f64())),
        ]
    }
}

/// One `<testcase>`.
#[derive(Clone, Debug)]
pub(super) struct Case {
    name: String,
    result: CaseResult,
    text: String,
}

#[derive(Clone, Debug)]
enum CaseResult {
    Passed,
    Failed { message: String },
    Unfinished,
}

impl Case {
    /// The case that stands for all seeds that passed, if there are any.
    pub(super) fn passing_seeds(count: u64) -> Option<Self> {
        (count > 0).then(|| Self::passed("passing seeds", format!("{count} passed")))
    }

    /// The case of a seed that failed. `text` is what the command printed about the failure.
    pub(super) fn failed_seed(report: &Report, text: String) -> Self {
        let message = report.violations.first().map(|violation| violation.invariant.to_string());
        Self::failed(&format!("seed {}", report.seed), &message.unwrap_or_default(), text)
    }

    pub(super) fn passed(name: &str, text: String) -> Self {
        Self { name: name.to_owned(), result: CaseResult::Passed, text }
    }

    pub(super) fn failed(name: &str, message: &str, text: String) -> Self {
        Self { name: name.to_owned(), result: CaseResult::Failed { message: message.to_owned() }, text }
    }

    fn write(&self, suite: &str, writer: &mut Writer<Vec<u8>>) -> io::Result<()> {
        let (tag, message) = match &self.result {
            CaseResult::Passed => ("system-out", None),
            CaseResult::Failed { message } => ("failure", Some(sanitize(message))),
            CaseResult::Unfinished => ("error", Some("the campaign did not finish".to_owned())),
        };

        let name = sanitize(&self.name);
        let case = writer.create_element("testcase").with_attributes([("name", name.as_str()), ("classname", suite)]);
        case.write_inner_content(|writer| {
            let element = writer.create_element(tag).with_attributes(message.as_deref().map(|text| ("message", text)));
            element.write_text_content(BytesText::new(&sanitize(&self.text))).map(drop)
        })?;
        Ok(())
    }
}

/// Replaces the characters that XML 1.0 forbids even when they are escaped.
fn sanitize(text: &str) -> String {
    let is_legal = |c: char| matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..);
    text.chars().map(|c| if is_legal(c) { c } else { char::REPLACEMENT_CHARACTER }).collect()
}
