//! Template pages.
//!
//! Managers get an editor, whose buttons save, check or preview the template, or add a row. Other users get a read-only
//! view. A `Definition` is a template with all its settings, and a `Complaint` is a validation error in one field.

mod editor;
mod form;
mod preview;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, Uri};
use axum::response::Response;
use knot_domain::accounts::{Caller, Directory, Permission, Refusal};
use knot_domain::templates::definition::Definition;
use knot_domain::templates::{Complaint, Template, may_see, template_index};
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;

use self::editor::{DAY_NAMES, Editor, Outcome};
use self::preview::Preview;
use super::form::Fields;
use super::listing::{Column, Listing, SortKey};
use super::merge::with_changes;
use super::page::{PageError, Shell, show};
use super::record::{self, Draft, Record, invalid_field};
use super::route::{Page, get, page, post};

pub(crate) fn pages() -> Vec<Page> {
    const VIEW: Needs = Needs::OneOf(&[Permission::UseSpaces, Permission::ManageTemplates]);
    const MANAGE: Needs = Needs::OneOf(&[Permission::ManageTemplates]);
    vec![
        page("/templates", VIEW, get(list)),
        page("/templates", MANAGE, post(create)).preserving_input(),
        page("/templates/new", MANAGE, get(record::form_new::<Definition>)),
        page("/templates/{id}", VIEW, get(show_one)),
        page("/templates/{id}", MANAGE, post(change)).preserving_input(),
        page("/templates/{id}/delete", MANAGE, post(record::remove::<Definition>)),
    ]
}

const COLUMNS: &[Column] = &[
    ("name", "Name"),
    ("description", "Description"),
    ("zones", "Zones"),
    ("platform", "Platform"),
    ("groups", "Groups"),
    ("active", "Active"),
];

struct TemplateRow {
    template: Template,
    zones: String,
    groups: String,
}

impl TemplateRow {
    fn new(directory: &Directory, template: &Template) -> Self {
        let groups: Vec<String> = template.groups.iter().map(|group| group_name(directory, group)).collect();
        Self {
            template: template_index(directory).named(template),
            zones: template.zones.join(", "),
            groups: groups.join(", "),
        }
    }
}

#[derive(askama::Template)]
#[template(path = "templates.html")]
struct TemplatesPage {
    shell: Shell,
    list: Listing,
    rows: Vec<TemplateRow>,
    may_manage: bool,
}

async fn list(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    uri: Uri,
) -> Result<Response, PageError> {
    api.accounts.ready().await?;

    let mut list = Listing::new("/templates", &uri, COLUMNS);
    let rows = {
        let directory = api.accounts.directory();
        let found = template_index(&directory)
            .templates()
            .filter(|template| may_see(&directory, &by, template, &api.zone))
            .filter(|template| list.matches(&[&template.name, &template.description]))
            .map(|template| TemplateRow::new(&directory, template))
            .collect();
        list.arrange(found, |row, column| match column {
            "description" => SortKey::text(&row.template.description),
            "zones" => SortKey::text(&row.zones),
            "platform" => SortKey::text(&row.template.platform),
            "groups" => SortKey::text(&row.groups),
            "active" => row.template.active.into(),
            _ => SortKey::text(&row.template.name),
        })
    };

    let may_manage = by.may(Permission::ManageTemplates);
    Ok(show(&TemplatesPage { shell: shell.watching(&[("watch", "templates")]), list, rows, may_manage }))
}

/// A template lists a group by name or by id.
fn group_name(directory: &Directory, id_or_name: &str) -> String {
    directory.group(id_or_name).map_or_else(|| id_or_name.to_owned(), |group| directory.group_name(group).into_owned())
}

#[derive(askama::Template)]
#[template(path = "template_view.html")]
struct ReadOnlyPage {
    shell: Shell,
    template: Definition,
}

impl ReadOnlyPage {
    /// Describes the hours of each enabled day, if the schedule is enabled.
    fn periods(&self) -> Vec<String> {
        if !self.template.schedule_enabled {
            return Vec::new();
        }

        let time = |text: &str| if text.is_empty() { "midnight".to_owned() } else { text.to_owned() };
        let days = DAY_NAMES.iter().zip(&self.template.schedule);
        let enabled = days.filter(|(_, day)| day.enabled);
        enabled.map(|(name, day)| format!("{name}, {} to {}", time(&day.from), time(&day.to))).collect()
    }
}

/// Shows the editor, or a read-only view without the manage permission.
async fn show_one(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    uri: Uri,
) -> Result<Response, PageError> {
    let template = record::load::<Definition>(&api, &id).await?;
    if by.may(Permission::ManageTemplates) {
        let mut editor = Editor::new(&api, shell, Draft::new(Some(id), template)).await?;
        editor.was_opened_with(Fields::from_query(&uri).get("opened"));
        return Ok(editor.show());
    }

    // A template that the caller may not see gets the same error as one that does not exist.
    let directory = api.accounts.directory();
    if !may_see(&directory, &by, &template, &api.zone) {
        return Err(Refusal::Unknown(Definition::KIND).into());
    }
    let template = template_index(&directory).definition_for(&by, &template);
    Ok(show(&ReadOnlyPage { shell: shell.watching(&[("watch", "templates")]), template }))
}

async fn create(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    act(&api, shell, &by, None, &fields).await
}

async fn change(
    State(api): State<Shared>,
    Extension(shell): Extension<Shell>,
    Extension(by): Extension<Caller>,
    Path(id): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, PageError> {
    let fields = Fields::read(&api, &headers, body).await?;
    act(&api, shell, &by, Some(id), &fields).await
}

/// Dispatches on the submit button.
async fn act(
    api: &Shared,
    shell: Shell,
    by: &Caller,
    id: Option<String>,
    fields: &Fields,
) -> Result<Response, PageError> {
    let action = fields.get("action");
    if matches!(action, "" | "save") {
        return record::save::<Definition>(api, shell, by, id, fields).await;
    }

    // Nothing is saved, so keep the submitted baseline.
    let stored = record::load_or_default::<Definition>(api, id.as_deref()).await?;
    let template = with_changes(&stored, Definition::submitted(fields)).map_err(invalid_field)?;
    let draft = Draft { was: fields.get("was").to_owned(), ..Draft::new(id, template.clone()) };

    let complaints = if matches!(action, "check" | "preview") { validate(api, &template) } else { Vec::new() };
    let (complaints, outcome) = match action {
        "preview" if complaints.is_empty() => match Preview::new(api, by, &template).await? {
            Ok(preview) => (complaints, Outcome::Preview(preview)),
            Err(complaints) => (complaints, Outcome::NoPreview),
        },
        "check" | "preview" => (complaints, Outcome::Checked),
        _ => (complaints, Outcome::None),
    };

    let mut editor = Editor::new(api, shell, Draft { complaints, ..draft }).await?;
    editor.outcome = outcome;
    editor.add_rows(fields);
    Ok(editor.show())
}

/// Validates a template without saving it.
fn validate(api: &Shared, template: &Definition) -> Vec<Complaint> {
    let mut complaints = api.accounts.library().complaints(template);
    if template_index(&api.accounts.directory()).check_name(template).is_err() {
        complaints.push(Complaint::of("name", "is already in use", "choose another name"));
    }
    complaints
}
