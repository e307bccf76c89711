//! Previews which zones a zone list allows.

use std::collections::BTreeSet;

use askama::Template;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_domain::accounts::Permission;
use knot_domain::{leaves, zones};
use knot_engine::membership::Status;
use knot_node::handle::Stopped;
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;

use super::form::Fields;
use super::page::{PageError, sentence, show};
use super::route::{Page, get, page};

pub(crate) fn pages() -> Vec<Page> {
    const WRITES: Needs = Needs::OneOf(&[Permission::ManageTemplates, Permission::ManageVariables]);
    vec![page("/zones", WRITES, get(preview))]
}

pub(crate) struct Zone {
    pub(crate) name: String,
    pub(crate) is_allowed: bool,
    pub(crate) is_here: bool,
}

pub(crate) struct ZonePreview {
    pub(crate) text: String,
    pub(crate) zones: Vec<Zone>,
    pub(crate) warnings: Vec<String>,
}

impl ZonePreview {
    pub(crate) async fn new(api: &Shared, list: &[String]) -> Result<Self, Stopped> {
        let known = api.handle.query(|engine, _| {
            let is_here = |member: &knot_engine::membership::Member| {
                member.status != Status::Left && !engine.evicted().contains(&member.record.node)
            };
            engine.members().filter(is_here).map(|member| member.record.zone.clone()).collect::<BTreeSet<String>>()
        });
        let mut known = known.await?;
        known.insert(leaves::ZONE.to_owned());
        let known: Vec<String> = known.into_iter().collect();
        let zone = |name: &String| Zone {
            is_allowed: zones::allows(list, name),
            is_here: **name == *api.zone,
            name: name.clone(),
        };
        let warnings = zones::check(list).into_iter().chain(zones::misspelt(list, &known));
        let warnings = warnings.map(|error| sentence(&error.to_string())).collect();
        Ok(Self { text: list.join(", "), zones: known.iter().map(zone).collect(), warnings })
    }
}

pub(crate) fn entries(text: &str) -> Vec<String> {
    text.split([',', ' ', '\t', '\n', '\r']).filter(|entry| !entry.is_empty()).map(str::to_owned).collect()
}

#[derive(Template)]
#[template(path = "zones_preview.html")]
struct PreviewFragment {
    zone_preview: ZonePreview,
}

async fn preview(State(api): State<Shared>, uri: Uri) -> Result<Response, PageError> {
    let list = entries(Fields::of(&uri).get("zones"));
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
