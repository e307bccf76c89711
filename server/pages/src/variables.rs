//! Template variable pages.
//!
//! A variable is a value that templates refer to as `.var.NAME`. No page ever shows the value of a *protected*
//! variable.

use askama::Template;
use axum::Extension;
use axum::extract::State;
use axum::http::Uri;
use axum::response::Response;
use knot_domain::accounts::{AccountError, Accounts, Caller, Directory, Permission, Refusal};
use knot_domain::templates::{NAME_BYTES_MAX, TemplateVariable, template_index};
use knot_routes::api::error::ApiError;
use knot_routes::api::operation::Needs;
use knot_routes::api::state::Shared;
use serde_json::json;

use super::form::Fields;
use super::listing::{Column, Listing, SortKey};
use super::merge::{Values, to_values};
use super::page::{PageError, Problem, Shell, sentence, show};
use super::record::{self, Draft, Record};
use super::route::{Page, get, page, post};
use super::zones::{ZonePreview, entries};

pub(crate) fn pages() -> Vec<Page> {
    const VARIABLES: Needs = Needs::OneOf(&[Permission::ManageVariables]);
    vec![
        page("/variables", VARIABLES, get(list).post(record::create::<TemplateVariable>)).preserving_input(),
        page("/variables/new", VARIABLES, get(record::form_new::<TemplateVariable>)),
        page(
            "/variables/{id}",
            VARIABLES,
            get(record::form_edit::<TemplateVariable>).post(record::change::<TemplateVariable>),
        )
        .preserving_input(),
        page("/variables/{id}/delete", VARIABLES, post(record::remove::<TemplateVariable>)),
    ]
}

const COLUMNS: &[Column] = &[("name", "Name"), ("zones", "Zones"), ("protected", "Protected")];

struct VariableRow {
    id: String,
    name: String,
    zones: String,
    is_protected: bool,
}

#[derive(Template)]
#[template(path = "variables.html")]
struct VariablesPage {
    shell: Shell,
    list: Listing,
    rows: Vec<VariableRow>,
}

#[derive(Template)]
#[template(path = "variable.html")]
struct VariableForm {
    shell: Shell,
    problem: Option<Problem>,
    draft: Draft<TemplateVariable>,
    zone_preview: ZonePreview,
    name_max: usize,
    /// Whether the stored value is protected, so that a blank input keeps it.
    keeps_value: bool,
}

async fn list(State(api): State<Shared>, Extension(shell): Extension<Shell>, uri: Uri) -> Result<Response, PageError> {
    api.accounts.ready().await?;

    let mut list = Listing::new("/variables", &uri, COLUMNS);
    let rows = {
        let directory = api.accounts.directory();
        let row = |variable: &TemplateVariable| VariableRow {
            id: variable.id.clone(),
            name: variable.name.clone(),
            zones: variable.zones.join(", "),
            is_protected: variable.protected,
        };

        let found = template_index(&directory)
            .variables()
            .filter(|variable| list.matches(&[&variable.name]))
            .map(row)
            .collect();
        list.arrange(found, |row, column| match column {
            "zones" => SortKey::text(&row.zones),
            "protected" => row.is_protected.into(),
            _ => SortKey::text(&row.name),
        })
    };
    Ok(show(&VariablesPage { shell: shell.watching(&[("watch", "templates")]), list, rows }))
}

impl VariableForm {
    /// The errors of a field, including those of its entries, such as `zones[1]`.
    fn errors(&self, field: &str) -> Vec<String> {
        let mut errors = Vec::new();
        for complaint in &self.draft.complaints {
            if complaint.field.split('[').next() == Some(field) {
                let hint = complaint.hint.as_deref().map(sentence).unwrap_or_default();
                errors.push(format!("{} {hint}", sentence(&complaint.message)));
            }
        }
        errors
    }
}

impl Record for TemplateVariable {
    const PATH: &'static str = "/variables";
    const KIND: &'static str = "variable";

    fn find(directory: &Directory, id: &str) -> Option<Self> {
        template_index(directory).variable(id).cloned()
    }

    fn submitted(fields: &Fields) -> Values {
        to_values(&json!({
            "name": fields.text("name"),
            "zones": entries(fields.get("zones")),
            "value": fields.multiline("value"),
            "protected": fields.has("protected"),
        }))
    }

    /// A protected value appears empty, so submitting a blank keeps it.
    fn shown(&self) -> Values {
        let value = if self.protected { "" } else { &self.value };
        to_values(&json!({"name": self.name, "zones": self.zones, "value": value, "protected": self.protected}))
    }

    fn placeholder(&self, field: &str) -> Option<&'static str> {
        (field == "value" && self.protected).then_some(record::HIDDEN)
    }

    async fn page(api: &Shared, shell: Shell, draft: Draft<Self>) -> Result<impl Template + Send, ApiError> {
        let zone_preview = ZonePreview::new(api, &draft.record.zones).await?;
        let stored = draft.id.as_ref().and_then(|id| template_index(&api.accounts.directory()).variable(id).cloned());
        let keeps_value = stored.is_some_and(|stored| stored.protected);
        Ok(VariableForm {
            shell,
            problem: draft.problem.clone(),
            draft,
            zone_preview,
            name_max: NAME_BYTES_MAX,
            keeps_value,
        })
    }

    async fn put(
        accounts: &Accounts,
        by: &Caller,
        id: Option<&str>,
        change: impl FnOnce(Self) -> Result<Self, Refusal> + Send,
    ) -> Result<String, AccountError> {
        accounts.put_variable(by, id, change).await
    }

    async fn delete(accounts: &Accounts, by: &Caller, id: &str) -> Result<(), AccountError> {
        accounts.delete_variable(by, id).await
    }
}
