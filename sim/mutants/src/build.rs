//! Builds the campaign in the workspace copy.

use std::ops::Range;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::Failed;
use crate::tree::Tree;

/// The result of compiling the campaign.
pub(crate) enum Build {
    /// The campaign's binary.
    Done(PathBuf),
    Failed(Vec<CompileError>),
}

/// An error of rustc, with its primary location.
#[derive(Debug)]
pub(crate) struct CompileError {
    code: String,
    file: String,
    line: usize,
    /// The error as rustc prints it.
    pub(crate) rendered: String,
}

impl CompileError {
    pub(crate) fn is_in(&self, file: &str, lines: &Range<usize>) -> bool {
        self.file == file && lines.contains(&self.line)
    }

    /// Whether a constant calls `function`, which is no longer `const`.
    pub(crate) fn is_const_call_of(&self, function: Option<&str>) -> bool {
        let first_line = self.rendered.lines().next().unwrap_or_default();
        self.code == "E0015" && function.is_some_and(|name| first_line.contains(&format!("{name}`")))
    }

    /// Reads one of rustc's JSON diagnostics. Returns `None` unless it is an error with a location.
    fn from_diagnostic(message: &Value) -> Option<Self> {
        if message["level"] != "error" {
            return None;
        }

        // For a macro, use the call site.
        let mut span = message["spans"].as_array()?.iter().find(|span| span["is_primary"] == true)?;
        while span["expansion"].is_object() {
            span = &span["expansion"]["span"];
        }

        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        Some(Self {
            code: text(&message["code"]["code"]),
            file: text(&span["file_name"]),
            line: usize::try_from(span["line_start"].as_u64()?).ok()?,
            rendered: text(&message["rendered"]),
        })
    }
}

/// Compiles the campaign. It fails only if the build breaks without a compile error that a mutant could explain.
pub(crate) fn campaign(tree: &Tree) -> Result<Build, Failed> {
    let output = Command::new("cargo")
        .args(["test", "--profile", "mutants", "--package", "knot-sim"])
        .args(["--no-default-features", "--features", "mutation"])
        .args(["--test", "mutation", "--no-run", "--message-format", "json"])
        .env_remove("CARGO_TARGET_DIR")
        .current_dir(tree.folder())
        .stderr(Stdio::inherit())
        .output()?;

    let messages = String::from_utf8(output.stdout)?;
    let mut errors = Vec::new();
    let mut binary = None;
    for message in messages.lines() {
        let message: Value = serde_json::from_str(message)?;
        if message["reason"] == "compiler-message" {
            errors.extend(CompileError::from_diagnostic(&message["message"]));
        } else if message["target"]["name"] == "mutation" {
            binary = message["executable"].as_str().map(PathBuf::from).or(binary);
        }
    }

    match binary {
        Some(binary) if output.status.success() => Ok(Build::Done(binary)),
        _ if !errors.is_empty() => Ok(Build::Failed(errors)),
        _ => Err("cargo could not build the campaign; see its output above".into()),
    }
}
