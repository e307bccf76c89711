//! Previews which zones a zone list allows.

use std::collections::BTreeSet;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_domain::accounts::Permission;
use knot_domain::{leaves, zones};
use knot_engine::membership::Status;
use knot_node::handle::{ServerEngine, Stopped};
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;

use super::form::Fields;
use super::page::{PageError, sentence, show};
use super::route::{Page, get, page};

pub(crate) fn pages() -> Vec<Page> {
    const WRITES: Needs = Needs::OneOf(&[Permission::ManageTemplates, Permission::ManageVariables]);
    vec![page("/zones", WRITES, get(preview))]
}

pub(crate) struct PreviewedZone {
    pub(crate) name: String,
    pub(crate) is_allowed: bool,
    /// Whether this server is in the zone.
    pub(crate) is_here: bool,
}

/// What a zone list, such as `!gb, us`, means for each known zone.
pub(crate) struct ZonePreview {
    pub(crate) text: String,
    pub(crate) zones: Vec<PreviewedZone>,
    pub(crate) warnings: Vec<String>,
}

impl ZonePreview {
    pub(crate) async fn new(api: &Shared, list: &[String]) -> Result<Self, Stopped> {
        let mut known = api.handle.query(|engine, _| member_zones(engine)).await?;
        known.insert(leaves::ZONE.to_owned());
        let known: Vec<String> = known.into_iter().collect();

        let zone = |name: &String| PreviewedZone {
            is_allowed: zones::allows(list, name),
            is_here: **name == *api.zone,
            name: name.clone(),
        };
        let warnings = zones::check(list).into_iter().chain(zones::misspelt(list, &known));
        let warnings = warnings.map(|error| sentence(&error.to_string())).collect();
        Ok(Self { text: list.join(", "), zones: known.iter().map(zone).collect(), warnings })
    }
}

/// The zones of the members that have neither left nor been evicted.
fn member_zones(engine: &ServerEngine) -> BTreeSet<String> {
    engine
        .members()
        .filter(|member| member.status != Status::Left && !engine.evicted().contains(&member.record.node))
        .map(|member| member.record.zone.clone())
        .collect()
}

/// Splits a typed zone list at commas and whitespace.
pub(crate) fn entries(text: &str) -> Vec<String> {
    text.split([',', ' ', '\t', '\n', '\r']).filter(|entry| !entry.is_empty()).map(str::to_owned).collect()
}

#[derive(Template)]
#[template(path = "zones_preview.html")]
struct PreviewFragment {
    zone_preview: ZonePreview,
}

async fn preview(State(api): State<Shared>, uri: Uri) -> Result<Response, PageError> {
    let list = entries(Fields::from_query(&uri).get("zones"));
    Ok(show(&PreviewFragment { zone_preview: ZonePreview::new(&api, &list).await? }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_on_commas_and_whitespace() {
        assert_eq!(entries("!gb, us  de,\r\n"), ["!gb", "us", "de"]);
        assert!(entries(" , ").is_empty());
    }
}
