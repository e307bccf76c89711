//! The pages that create a space: first the choice of a template, then the form.
//!
//! A *resident* space is stored only in its zone. A form is *resumed* if its session had expired, and the login page
//! has posted it again; it is then shown, but not saved.

use std::collections::BTreeSet;

use askama::Template;
use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Redirect, Response};
use knot_domain::accounts::{Caller, Permission, Refusal};
use knot_domain::spaces::record::CustomValue;
use knot_domain::spaces::{NAME_BYTES_MAX, NewSpace, Start};
use knot_domain::templates::Template as SpaceTemplate;
use knot_domain::templates::{may_use, template_index};
use knot_routes::api::state::Shared;

use super::{CustomInput, FIELD, custom_inputs, details};
use crate::form::Fields;
use crate::page::{PageError, Problem, Shell, show, show_as};

struct TemplateChoice {
    id: String,
    name: String,
    description: String,
}

#[derive(Template)]
#[template(path = "space_choose.html")]
struct ChooseTemplatePage {
    shell: Shell,
    choices: Vec<TemplateChoice>,
}

#[derive(Template)]
#[template(path = "space_new.html")]
struct SpaceForm {
    shell: Shell,
    problem: Option<Problem>,
    template: SpaceTemplate,
    fields: Vec<CustomInput>,
    zones: Vec<String>,
    zone: String,
    name: String,
    description: String,
    resident: bool,
    /// Whether to start the space once it is created.
    starts: bool,
    name_max: usize,
}

fn custom_values(template: &SpaceTemplate, fields: &Fields) -> Vec<CustomValue> {
    let names = template.custom_fields.iter().map(|field| field.name.clone());
    names.map(|name| CustomValue { value: fields.get(&format!("{FIELD}{name}")).to_owned(), name }).collect()
}

impl SpaceForm {
    async fn new(api: &Shared, shell: Shell, by: &Caller, template: SpaceTemplate) -> Result<Self, PageError> {
        let zones = api.spaces.servers().await?.zones();
        let zones: Vec<String> = zones.into_iter().filter(|zone| template.is_allowed_in(zone)).collect();

        // Preselect the user's home zone if the template allows it, or else this server's zone.
        let directory = api.accounts.directory();
        let home = by.user().and_then(|id| directory.user(id)).map(|user| user.zone.clone()).unwrap_or_default();
        let zone = [home, api.zone.to_string()].into_iter().find(|zone| zones.contains(zone)).unwrap_or_default();

        Ok(Self {
            shell,
            problem: None,
            fields: custom_inputs(&template, |_| String::new()),
            template,
            zones,
            zone,
            name: String::new(),
            description: String::new(),
            resident: false,
            starts: true,
            name_max: NAME_BYTES_MAX,
        })
    }

    /// Fills the form with what the user has submitted.
    fn with_input(self, fields: &Fields, new: NewSpace) -> Self {
        let inputs = custom_inputs(&self.template, |name| fields.get(&format!("{FIELD}{name}")).to_owned());
        Self {
            fields: inputs,
            zone: new.zone.unwrap_or_default(),
            name: new.name,
            description: new.description,
            resident: new.resident,
            starts: fields.has("start"),
            ..self
        }
    }
}

/// The active templates that `by` may use in at least one zone, sorted by name.
async fn usable_templates(api: &Shared, by: &Caller) -> Result<Vec<SpaceTemplate>, PageError> {
    api.accounts.caught_up().await?;
    let zones: BTreeSet<String> = api.spaces.servers().await?.zones();

    let directory = api.accounts.directory();
    let is_offered = |template: &&SpaceTemplate| {
        template.active
            && (by.may(Permission::ManageSpaces) || zones.iter().any(|zone| may_use(&directory, by, template, zone)))
    };
    let mut templates: Vec<_> = template_index(&directory)
        .templates()
        .filter(is_offered)
        .map(|template| template_index(&directory).named(template))
        .collect();
    templates.sort_by_cached_key(|template| template.name.to_lowercase());
    Ok(templates)
}

/// Shows the form for the template in the query, or else the choice of templates.
pub(super) async fn form(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Response, PageError> {
    let template_id = Fields::from_query(&uri).text("template");
    let mut templates = usable_templates(&api, &by).await?;
    if let Some(at) = templates.iter().position(|template| template.id == template_id) {
        return Ok(show(&SpaceForm::new(&api, shell, &by, templates.swap_remove(at)).await?));
    }

    let choice = |template: SpaceTemplate| TemplateChoice {
        id: template.id,
        name: template.name,
        description: template.description,
    };
    let choices = templates.into_iter().map(choice).collect();
    Ok(show(&ChooseTemplatePage { shell: shell.watching(&[("watch", "templates")]), choices }))
}

pub(super) async fn submit(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    let template_id = fields.text("template");
    let template = usable_templates(&api, &by).await?.into_iter().find(|template| template.id == template_id);
    let template = template.ok_or(Refusal::Unknown("template"))?;
    let new = NewSpace {
        name: fields.text("name"),
        description: fields.text("description"),
        template_id: template.id.clone(),
        zone: fields.optional_text("zone"),
        resident: fields.has("resident"),
        custom_fields: custom_values(&template, &fields),
        ..NewSpace::default()
    };

    let problem = if fields.is_resumed() {
        Problem::resumed()
    } else {
        match api.spaces.create(&by, new.clone()).await {
            Ok(id) if fields.has("start") => return start_created(&api, shell, &by, &id).await,
            Ok(id) => return Ok(Redirect::to(&format!("/spaces/{id}?done=space-created")).into_response()),
            Err(error) => Problem::from_error(&error.into()),
        }
    };

    let form = SpaceForm::new(&api, shell, &by, template).await?.with_input(&fields, new);
    Ok(show_as(problem.status, &SpaceForm { problem: Some(problem), ..form }))
}

/// Starts a new space. It exists even if that fails, so the error appears on its page and not on the form.
async fn start_created(api: &Shared, shell: Shell, by: &Caller, id: &str) -> Result<Response, PageError> {
    let Err(error) = api.spaces.start(by, id, Start::Somewhere).await else {
        return Ok(Redirect::to(&format!("/spaces/{id}?done=space-started")).into_response());
    };

    let cause = Problem::from_error(&error.into());
    let problem = Problem {
        status: cause.status,
        error: format!("The space could not start: {}", cause.error),
        hint: "The space was created. Fix the problem, then start it from this page.".to_owned(),
    };
    details::refuse(api, shell, by, id, problem).await
}
