//! Cluster Info: the matrix of network checks.
//!
//! Each check diagnoses the path from one server to another. The report groups the *findings* of all those pairs into
//! numbered *problems*.

use std::collections::{BTreeMap, BTreeSet};

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_netcheck::{Diagnosis, Report, Verdict};
use knot_routes::api::error::ApiError;
use knot_routes::api::state::Shared;

use crate::form::Fields;
use crate::moment::format_duration;
use crate::page::{PageError, Shell, show};

/// With more servers, the matrix has a column for each zone by default.
const SERVER_COLUMNS_MAX: usize = 8;
/// The most lines of evidence that the template shows for one problem.
const EVIDENCE_MAX: usize = 6;

#[derive(Template)]
#[template(path = "network.html")]
struct NetworkPage<'a> {
    shell: Shell,
    query: &'static str,
    matrix: Option<Matrix<'a>>,
}

/// The checks from each server or zone (a row) to each other one (a column).
struct Matrix<'a> {
    report: &'a Report,
    age: String,
    is_by_zone: bool,
    columns: BTreeSet<&'a str>,
    /// The label and the cells of each row. A cell that covers several pairs of servers holds the worst pair.
    rows: Vec<(&'a str, Vec<Option<&'a Diagnosis>>)>,
}

pub(super) async fn show_network(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    uri: Uri,
) -> Result<Response, PageError> {
    if !api.is_clustered {
        return Err(ApiError::NoRoute.into());
    }

    let (query, by_zone) = match Fields::from_query(&uri).get("by") {
        "zone" => ("?by=zone", Some(true)),
        "server" => ("?by=server", Some(false)),
        _ => ("", None),
    };
    let latest = api.handle.netcheck().latest();
    let matrix = latest.as_ref().map(|(report, age)| Matrix::new(report, format_duration(*age), by_zone));
    Ok(show(&NetworkPage { shell, query, matrix }))
}

impl<'a> Matrix<'a> {
    /// Arranges the report. `by_zone` is `None` if the user has not chosen a grouping.
    fn new(report: &'a Report, age: String, by_zone: Option<bool>) -> Self {
        let servers: BTreeSet<&String> = report.pairs.iter().map(|pair| &pair.to).collect();
        let is_by_zone = by_zone.unwrap_or(servers.len() > SERVER_COLUMNS_MAX);
        let label = |name: &'a str, zone: &'a str| if is_by_zone && !zone.is_empty() { zone } else { name };

        let mut cells: BTreeMap<&str, BTreeMap<&str, &Diagnosis>> = BTreeMap::new();
        let mut columns = BTreeSet::new();
        for pair in &report.pairs {
            let from = label(&pair.from, &pair.from_zone);
            let to = label(&pair.to, &pair.to_zone);
            columns.extend([from, to]);
            let cell = cells.entry(from).or_default().entry(to).or_insert(pair);
            if severity(pair) > severity(cell) {
                *cell = pair;
            }
        }

        let rows = cells.iter().map(|(from, row)| (*from, columns.iter().map(|to| row.get(to).copied()).collect()));
        Self { report, age, is_by_zone, rows: rows.collect(), columns }
    }

    /// The CSS class of a verdict, which is shared with server states.
    fn class(&self, verdict: &Verdict) -> &'static str {
        match verdict {
            Verdict::Well => "alive",
            Verdict::Degraded => "suspect",
            Verdict::Unreachable => "failed",
        }
    }

    fn figures(&self, pair: &Diagnosis) -> String {
        let figures = [
            pair.path.map(|path| path.to_string()),
            pair.round_trip_ms.map(|millis| format!("{millis:.1} ms")),
            pair.loss(),
        ];
        figures.into_iter().flatten().collect::<Vec<_>>().join(" · ")
    }

    /// Maps the summary of each finding to the number of the report's problem that lists its evidence.
    fn causes(&self, pair: &'a Diagnosis) -> BTreeMap<&'a str, usize> {
        let mut causes = BTreeMap::new();
        for finding in &pair.findings {
            let mut problems = self.report.problems.iter();
            if let Some(number) = problems.position(|problem| problem.evidence.binary_search(&finding.evidence).is_ok())
            {
                causes.insert(finding.summary.as_str(), number);
            }
        }
        causes
    }
}

/// A key by which a worse pair compares as greater.
fn severity(pair: &Diagnosis) -> (Verdict, usize, Option<f64>) {
    (pair.verdict, pair.findings.len(), pair.round_trip_ms)
}
