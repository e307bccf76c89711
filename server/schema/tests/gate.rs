//! The official tests of JSON Schema, which need a download.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

#[path = "../../../tests/support/skip.rs"]
#[expect(unreachable_pub, reason = "the file belongs to another crate")]
mod skip;

use std::fs;
use std::path::{Path, PathBuf};

use knot_schema::{CHECKS_FORMATS, STEPS_MAX, Schema};
use serde_json::Value;

#[test]
fn the_official_suite_passes_except_for_remote_schemas() {
    // These need assertions of formats and contents, other drafts, or numbers that no document can hold.
    const UNSUPPORTED: [&str; 4] = ["format-assertion", "optional/content", "cross-draft", "bignum"];
    let Some(suite) = suite() else { return };
    let (mut failures, mut counts) = (Vec::new(), Vec::new());
    for folder in ["draft2020-12", "draft2020-12/optional", "draft7", "draft7/optional"] {
        let (mut passed, mut remote) = (0, 0);
        let files = fs::read_dir(suite.join(folder)).unwrap().map(|entry| entry.unwrap().path());
        for file in
            files.filter(|it| it.is_file() && !UNSUPPORTED.iter().any(|name| it.with_extension("").ends_with(name)))
        {
            for mut group in groups(&file) {
                if folder.starts_with("draft7") && group["schema"].is_object() {
                    group["schema"]["$schema"] = "http://json-schema.org/draft-07/schema#".into();
                }
                let schema = Schema::new(&group["schema"]);
                for case in group["tests"].as_array().unwrap() {
                    match schema.as_ref().map(|schema| schema.check(&case["data"], STEPS_MAX)) {
                        Ok(report) if report.is_complete() && case["valid"] == report.first().is_none() => passed += 1,
                        Err(error) if error.to_string().contains("is remote") || file.ends_with("vocabulary.json") => {
                            remote += 1
                        }
                        other => failures.push(format!("{folder}: {}: {case}: {other:?}", group["description"])),
                    }
                }
            }
        }
        counts.push((passed, remote));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(counts, [(1204, 53), (144, 0), (886, 27), (97, 0)]);
}

#[test]
fn the_official_cases_of_the_checked_formats_pass() {
    let Some(suite) = suite() else { return };

    let mut failures = Vec::new();
    let mut cases = 0;
    for format in ["date", "date-time", "duration", "email", "hostname", "ipv4", "ipv6", "time", "uri", "uuid"] {
        for mut group in groups(&suite.join(format!("draft2020-12/optional/format/{format}.json"))) {
            group["schema"][CHECKS_FORMATS] = true.into();
            let schema = Schema::new(&group["schema"]).unwrap();

            for case in group["tests"].as_array().unwrap() {
                cases += 1;
                if case["valid"] != schema.check(&case["data"], STEPS_MAX).first().is_none() {
                    failures.push(format!("{format}: {case}"));
                }
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(cases, 293);
}

/// `.ci/run` downloads the JSON-Schema-Test-Suite, and names its folder `tests` in `KNOT_SCHEMA_SUITE`.
fn suite() -> Option<PathBuf> {
    let folder = std::env::var_os("KNOT_SCHEMA_SUITE").map(PathBuf::from);
    if folder.is_none() {
        skip::skip("the JSON Schema test suite", &["schema-suite"], "KNOT_SCHEMA_SUITE is not set");
    }
    folder
}

/// Reads a file of the suite. Each group has a `schema`, and its cases in `tests`.
fn groups(file: &Path) -> Vec<Value> {
    serde_json::from_slice(&fs::read(file).unwrap()).unwrap()
}
