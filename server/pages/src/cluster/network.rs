//! Cluster Info: the matrix of network checks.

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

/// Larger clusters open by zone.
const SERVER_COLUMNS_MAX: usize = 8;
const EVIDENCE_MAX: usize = 6;

#[derive(Template)]
#[template(path = "network.html")]
struct NetworkPage<'a> {
    shell: Shell,
    query: &'static str,
    matrix: Option<Matrix<'a>>,
}

struct Matrix<'a> {
    report: &'a Report,
    age: String,
    is_by_zone: bool,
    columns: BTreeSet<&'a str>,
    /// The worst pair of each cell.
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
    let (query, by_zone) = match Fields::of(&uri).get("by") {
        "zone" => ("?by=zone", Some(true)),
        "server" => ("?by=server", Some(false)),
        _ => ("", None),
    };
    let latest = api.handle.netcheck().latest();
    let matrix = latest.as_ref().map(|(report, age)| Matrix::of(report, format_duration(*age), by_zone));
    Ok(show(&NetworkPage { shell, query, matrix }))
}

impl<'a> Matrix<'a> {
    fn of(report: &'a Report, age: String, by_zone: Option<bool>) -> Self {
        let servers: BTreeSet<&String> = report.pairs.iter().map(|pair| &pair.to).collect();
        let is_by_zone = by_zone.unwrap_or(servers.len() > SERVER_COLUMNS_MAX);
        let label = |name: &'a str, zone: &'a str| if is_by_zone && !zone.is_empty() { zone } else { name };
        let severity = |pair: &Diagnosis| (pair.verdict, pair.findings.len(), pair.round_trip_ms);
        let mut cells: BTreeMap<&str, BTreeMap<&str, &Diagnosis>> = BTreeMap::new();
        let mut columns = BTreeSet::new();
        for pair in &report.pairs {
            let (from, to) = (label(&pair.from, &pair.from_zone), label(&pair.to, &pair.to_zone));
            columns.extend([from, to]);
            let cell = cells.entry(from).or_default().entry(to).or_insert(pair);
            if severity(pair) > severity(cell) {
                *cell = pair;
            }
        }
        let rows = cells.iter().map(|(from, row)| (*from, columns.iter().map(|to| row.get(to).copied()).collect()));
        Self { report, age, is_by_zone, rows: rows.collect(), columns }
    }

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

    /// Each distinct summary, with the number of its problem.
    fn causes(&self, pair: &'a Diagnosis) -> BTreeMap<&'a str, usize> {
        let causes = pair.findings.iter().filter_map(|finding| {
            let mut problems = self.report.problems.iter();
            let number = problems.position(|problem| problem.evidence.binary_search(&finding.evidence).is_ok())?;
            Some((finding.summary.as_str(), number))
        });
        causes.collect()
    }
}
