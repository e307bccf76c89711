//! `knot template`.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use hyper::Method;
use knot_api::Success;
use knot_api::templates::{TemplateCreated, TemplateFieldError, TemplateList, TemplateSummary, TemplateValidation};
use knot_domain::templates::definition::{Definition, IDLE_FIELDS, OWN_PORTS_SWITCH, SWITCHES};
use knot_domain::templates::{FILE_BYTES_MAX, FileFormat, read_definition};
use knot_formats::json;
use knot_node::text::decode;
use serde_json::{Map, Value};

use super::backup::files::is_standard;
use super::client::{Client, ClientArgs, ClientError, with_query};
use super::error::CliError;
use super::output::{print, print_exactly, print_table, printable, table, yes_or_no};
use super::typed::{NoFields, Received, get, send};

#[derive(Debug, Subcommand)]
pub(super) enum TemplateCommand {
    /// List available templates
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Create or update a template from a file
    Apply {
        /// A TOML, YAML or JSON file, or - for standard input
        file: PathBuf,
        /// Validate, and show what would change
        #[arg(long)]
        check: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print a template as a file
    Export {
        /// The name or id
        template: String,
        /// Output format
        #[arg(long, value_enum, default_value_t = Format::Toml)]
        format: Format,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a template and keep its spaces
    Delete {
        /// The name or id
        template: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// File format.
#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Format {
    Toml,
    Yaml,
}

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot template apply php.toml
  knot template apply php.yaml --check
  knot template export php > php.toml
  knot template export php | knot template apply - --server https://other.example
See docs/spaces/templates.md for the file format.";

pub(super) async fn run(command: TemplateCommand) -> Result<(), CliError> {
    match command {
        TemplateCommand::List { client } => list(&client).await,
        TemplateCommand::Apply { file, check, client } => apply(&file, check, &client).await,
        TemplateCommand::Export { template, format, client } => export(&template, format, &client).await,
        TemplateCommand::Delete { template, client } => {
            let api = Client::from_args(&client)?;
            let path = format!("/api/templates/{}", find(&api, &template).await?.template_id);
            let answer = send::<Success>(&api, Method::DELETE, &path, &NoFields {}).await?;
            answer.print_or(&client, format_args!("deleted the template {template}"))
        }
    }
}

async fn list(args: &ClientArgs) -> Result<(), CliError> {
    let list = get::<TemplateList<TemplateSummary>>(&Client::from_args(args)?, "/api/templates").await?;
    if args.json {
        return print(list.json());
    }

    let mut shown = table(&["NAME", "PLATFORM", "ACTIVE", "ZONES", "DESCRIPTION", "ID"]);
    for template in &list.templates {
        let TemplateSummary { template_id, name, description, platform, active, zones, .. } = template;
        let zones = if zones.is_empty() { "all".to_owned() } else { zones.join(" ") };
        shown.add_row([name, platform, yes_or_no(*active), &zones, description, template_id].map(printable));
    }
    print_table(shown)
}

async fn export(template: &str, format: Format, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let found = find(&client, template).await?;
    if args.json {
        return print(found.json());
    }

    let definition = Definition::read(found.json().as_object().cloned().unwrap_or_default());
    let file = match format {
        Format::Toml => definition.export(FileFormat::Toml),
        Format::Yaml => definition.export(FileFormat::Yaml),
    };
    print_exactly(&format!("{}\n", file.trim_end()))
}

/// Reads a template in any format as the body of a request.
fn read(file: &Path) -> Result<Map<String, Value>, CliError> {
    let bytes = read_bytes(file)?;
    let wrong = |error: String| CliError::Usage(format!("{}: {error}", file.display()));
    let content = decode(&bytes).map_err(|error| wrong(error.to_string()))?;

    let is_json = if is_standard(file) {
        content.trim_start().starts_with('{')
    } else {
        file.extension().is_some_and(|extension| extension.eq_ignore_ascii_case("json"))
    };
    let mut body = if is_json { parse_json(&content).map_err(wrong)? } else { parse_definition(file, &content)? };

    // `apply` finds the template by its name, also on another cluster.
    body.remove("template_id");
    Ok(body)
}

fn read_bytes(file: &Path) -> Result<Vec<u8>, CliError> {
    let failed = |source| CliError::cannot("read", file, source);
    let mut from: Box<dyn Read> =
        if is_standard(file) { Box::new(std::io::stdin()) } else { Box::new(File::open(file).map_err(failed)?) };

    let mut bytes = Vec::new();
    from.by_ref().take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed)?;
    if u64::try_from(bytes.len()).is_ok_and(|length| length > FILE_BYTES_MAX) {
        return Err(CliError::Usage(format!("{} is over {FILE_BYTES_MAX} bytes", file.display())));
    }
    Ok(bytes)
}

/// Parses the output of `export --json`.
fn parse_json(content: &str) -> Result<Map<String, Value>, String> {
    let value = json::parse(content).map_err(|error| format!("{error}: {}", error.hint))?;
    let Value::Object(body) = value else { return Err("a template is a JSON object: write { .. }".to_owned()) };
    Ok(body)
}

/// Parses TOML or YAML. It leaves the validation of variables to the server.
fn parse_definition(file: &Path, content: &str) -> Result<Map<String, Value>, CliError> {
    // The name of the file selects the format.
    let named =
        if is_standard(file) { Path::new(if is_toml(content) { "stdin.toml" } else { "stdin.yaml" }) } else { file };
    let (template, warnings) = read_definition(named, content).map_err(|error| CliError::Usage(error.to_string()))?;
    for warning in warnings {
        eprintln!("warning: {warning}");
    }

    let Ok(Value::Object(body)) = serde_json::to_value(&template) else { return Ok(Map::new()) };
    Ok(body)
}

/// Guesses from the first significant line.
fn is_toml(text: &str) -> bool {
    let first = text.lines().map(str::trim).find(|line| !line.is_empty() && !line.starts_with('#'));
    first.is_some_and(|line| {
        let colon = line.find(':').unwrap_or(line.len());
        line.starts_with('[') || line.find('=').is_some_and(|at| at < colon)
    })
}

/// Creates the template, or updates the one with the same name.
async fn apply(file: &Path, only_check: bool, args: &ClientArgs) -> Result<(), CliError> {
    let mut body = read(file)?;
    let name = body.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
    let api = Client::from_args(args)?;
    let known = get::<TemplateList<TemplateSummary>>(&api, "/api/templates").await?;
    let id = known.templates.iter().find(|known| known.name == name).map(|known| known.template_id.clone());

    let validation = validate(&api, id.as_deref(), &mut body).await?;
    let wrong: Vec<String> = validation.errors.iter().map(format_error).collect();
    if !wrong.is_empty() {
        return Err(CliError::Usage(format!("{}:\n  {}", file.display(), wrong.join("\n  "))));
    }

    for warning in &validation.warnings {
        eprintln!("warning: {}", format_error(warning));
    }

    let Effect { outcome, planned, done } =
        if id.is_some() { Effect::update(&name, validation.changes.as_deref()) } else { Effect::creation(&name) };
    if only_check && args.json {
        return print(validation.json_with([("outcome", outcome.into())]));
    }
    if only_check {
        return print(format_args!("{} is valid, and would {planned}", file.display()));
    }

    match id {
        Some(id) => {
            let answer = send::<Success>(&api, Method::PUT, &format!("/api/templates/{id}"), &body).await?;
            answer.print_or(args, format_args!("{done}"))
        }
        None => {
            let answer = send::<TemplateCreated>(&api, Method::POST, "/api/templates", &body).await?;
            answer.print_or(args, format_args!("{done}"))
        }
    }
}

/// What `apply` does with a template, in the three forms that the output needs.
struct Effect {
    /// The word for `--check --json`.
    outcome: &'static str,
    /// The phrase for `--check`.
    planned: String,
    done: String,
}

impl Effect {
    fn creation(name: &str) -> Self {
        Self {
            outcome: "created",
            planned: format!("create the template {name}"),
            done: format!("created the template {name}"),
        }
    }

    fn update(name: &str, changed_fields: Option<&[String]>) -> Self {
        let fields = match changed_fields {
            Some([]) => {
                let done = format!("the template {name} is unchanged");
                return Self { outcome: "unchanged", planned: "change nothing".to_owned(), done };
            }
            Some(fields) => format!(": {}", printable(&fields.join(", "))),
            // Earlier releases do not list the changes.
            None => String::new(),
        };
        Self {
            outcome: "changed",
            planned: format!("change the template {name}{fields}"),
            done: format!("changed the template {name}{fields}"),
        }
    }
}

/// Has the server validate `body` as the template `id`, or as a new one. It adapts `body` to an earlier release.
async fn validate(
    client: &Client,
    id: Option<&str>,
    body: &mut Map<String, Value>,
) -> Result<Received<TemplateValidation>, ClientError> {
    let path = with_query("/api/templates/validate", &[("save_as", Some(id.unwrap_or("new").to_owned()))]);
    let validation = send::<TemplateValidation>(client, Method::POST, &path, &*body).await;
    let Err(ClientError::Refused { error, .. }) = &validation else { return validation };

    // Release 0.1.1 refuses the idle timeout first. It stores the switches, but ignores them.
    let later_keys = if error.contains("unknown field `idle_timeout") {
        [&IDLE_FIELDS[..], &SWITCHES, &[OWN_PORTS_SWITCH]].concat()
    } else if error.contains(&format!("unknown field `{OWN_PORTS_SWITCH}`")) {
        vec![OWN_PORTS_SWITCH]
    } else {
        return validation;
    };
    drop_later_keys(body, &later_keys);
    send(client, Method::POST, &path, &*body).await
}

/// Removes keys that the server's release lacks, and warns of each that differs from its default.
fn drop_later_keys(body: &mut Map<String, Value>, keys: &[&str]) {
    let defaults = serde_json::json!(Definition::default());
    for &key in keys {
        if body.remove(key).is_some_and(|value| value != defaults[key]) {
            eprintln!("warning: the server's release ignores `{key}`; apply the file again after its upgrade");
        }
    }
}

fn format_error(error: &TemplateFieldError) -> String {
    let line = error.line.map(|line| format!(" line {line}")).unwrap_or_default();
    let hint = error.hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();
    printable(&format!("{}{line}: {}{hint}", error.field, error.message))
}

pub(super) async fn find(client: &Client, wanted: &str) -> Result<Received<TemplateSummary>, CliError> {
    let known = get::<TemplateList<Received<TemplateSummary>>>(client, "/api/templates").await?;
    let found = known.templates.iter().find(|known| known.template_id == wanted || known.name == wanted).cloned();
    found.ok_or_else(|| CliError::Absent(format!("no template is named {wanted}; see `knot template list`")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stdin_format_is_detected() {
        assert!(is_toml("# a\n\nname = \"a: b\"\n") && is_toml("[[ports]]\n"));
        assert!(!is_toml("name: a=b\n") && !is_toml("---\nname: a\n") && !is_toml(""));
    }
}
