//! Previews a template's container with example values.
//!
//! `Facts` holds the values of the references in a template, such as `.user.username`.

use std::collections::{BTreeMap, BTreeSet};

use knot_domain::accounts::{Caller, Directory, Permission};
use knot_domain::spaces::spec::{ContainerSpec, Options, container_with_options};
use knot_domain::templates::{
    Bind, Complaint, Facts, Platform, PortMapping, Protocol, Template, TemplateVariable, effective, names_in,
    template_index,
};
use knot_routes::api::error::ApiError;
use knot_routes::api::state::Shared;

const EXAMPLE: &str = "example";
const HIDDEN: &str = "hidden";
const EXAMPLE_ID: &str = "0123456789abcdef0123456789abcdef";

pub(super) struct Preview {
    /// Labelled settings. Empty for manual spaces.
    pub(super) parts: Vec<(&'static str, Vec<String>)>,
    /// Substituted variables.
    pub(super) facts: Vec<(String, String)>,
    pub(super) zone: String,
    /// Whether the value of any variable is redacted.
    pub(super) has_hidden: bool,
}

impl Preview {
    /// Expects a valid template. The inner error lists problems caused by the example values.
    pub(super) async fn new(
        api: &Shared,
        by: &Caller,
        template: &Template,
    ) -> Result<Result<Self, Vec<Complaint>>, ApiError> {
        let url = api.handle.own_record().await?.url.clone();
        let facts = example_facts(api, by, template, url);
        let zone = api.zone.to_string();
        if matches!(template.platform(), Some(Platform::Manual) | None) {
            return Ok(Ok(Self { parts: Vec::new(), facts: Vec::new(), zone, has_hidden: false }));
        }

        let has_hidden = facts.variables.values().any(|value| value == HIDDEN);
        let container = container_with_options(template, &facts);
        Ok(container.map(|(spec, options)| Self {
            parts: parts(&spec, &options),
            facts: list_facts(&facts),
            zone,
            has_hidden,
        }))
    }
}

/// The values that a space of the caller would get on this server, with examples for those that are unknown.
fn example_facts(api: &Shared, by: &Caller, template: &Template, server_url: String) -> Facts {
    let directory = api.accounts.directory();
    let user = by.user().and_then(|id| directory.user(id)).cloned().unwrap_or_default();
    let variables = used_variables(&directory, by, template, &api.zone);
    let server = api.spaces.server_variables();
    let user_timezone = if user.timezone.is_empty() { server.timezone.clone() } else { user.timezone };

    Facts {
        space_id: EXAMPLE_ID.to_owned(),
        space_name: EXAMPLE.to_owned(),
        is_first_boot: true,
        user_id: or_example(&user.id),
        username: or_example(&user.username),
        email: or_example(&user.email),
        user_timezone,
        server_timezone: server.timezone.clone(),
        wildcard_domain: server.wildcard_domain.clone(),
        base_image_registry: server.base_image_registry.clone(),
        template_id: if template.id.is_empty() { EXAMPLE_ID.to_owned() } else { template.id.clone() },
        template_name: template.name.clone(),
        server_url,
        zone: api.zone.to_string(),
        custom: template.custom_fields.iter().map(|field| (field.name.clone(), EXAMPLE.to_owned())).collect(),
        variables,
    }
}

fn or_example(text: &str) -> String {
    if text.is_empty() { EXAMPLE.to_owned() } else { text.to_owned() }
}

/// The variables that the template refers to, with their values in `zone` as the caller may see them.
fn used_variables(directory: &Directory, by: &Caller, template: &Template, zone: &str) -> BTreeMap<String, String> {
    let may_see = by.may(Permission::ManageVariables);
    let used: BTreeSet<&str> = [&template.job, &template.volumes].into_iter().flat_map(|text| names_in(text)).collect();
    let variables: Vec<TemplateVariable> = template_index(directory)
        .variables()
        .filter(|variable| used.contains(format!("var.{}", variable.name).as_str()))
        .map(|variable| shown(variable, may_see))
        .collect();
    effective(&variables, zone)
}

/// Redacts the value if it is protected, or if the caller may not see variables. This precedes the substitution, so the
/// value cannot appear anywhere in the preview.
fn shown(variable: &TemplateVariable, may_see: bool) -> TemplateVariable {
    let is_shown = may_see && !variable.protected;
    TemplateVariable { value: if is_shown { variable.value.clone() } else { HIDDEN.to_owned() }, ..variable.clone() }
}

/// Lists the values that are not empty, each under the name by which a template refers to it.
fn list_facts(facts: &Facts) -> Vec<(String, String)> {
    let custom = facts.custom.keys().map(|name| format!("custom.{name}"));
    let variables = facts.variables.keys().map(|name| format!("var.{name}"));
    let names = knot_domain::templates::NAMES.iter().map(|&name| name.to_owned()).chain(custom).chain(variables);

    let mut listed = Vec::new();
    for name in names {
        if let Some(value) = facts.get(&name)
            && !value.is_empty()
        {
            listed.push((format!(".{name}"), value.to_owned()));
        }
    }
    listed
}

/// Lists the settings that the container has, each with its label and its lines.
fn parts(spec: &ContainerSpec, options: &Options) -> Vec<(&'static str, Vec<String>)> {
    let text = |text: &str| if text.is_empty() { Vec::new() } else { vec![text.to_owned()] };
    let ports = spec.ports.iter().map(describe_port).chain(options.ports.iter().map(ToString::to_string));

    let all = [
        ("Image", text(&spec.image)),
        ("Registry user", spec.registry.iter().map(|login| login.username.clone()).collect()),
        ("Name", text(&spec.name)),
        ("Hostname", text(&spec.hostname)),
        ("Entrypoint", spec.entrypoint.clone()),
        ("Command", spec.command.clone()),
        ("User", text(&options.user)),
        ("Working directory", text(&options.working_dir)),
        ("Terminal", text(if options.has_tty { "yes" } else { "" })),
        ("Init process", text(options.has_init.map_or("", |has_init| if has_init { "yes" } else { "no" }))),
        ("Stop signal", text(&options.stop_signal)),
        ("Environment", spec.environment.clone()),
        ("Ports", ports.collect()),
        ("Mounts", spec.binds.iter().map(describe_bind).collect()),
        ("Persistent volumes", spec.volumes.clone()),
        ("Devices", spec.devices.iter().map(|device| format!("{} at {}", device.host, device.container)).collect()),
        ("Network", text(&spec.network)),
        ("DNS servers", spec.dns.clone()),
        ("DNS search domains", spec.dns_search.clone()),
        ("Hosts", spec.extra_hosts.clone()),
        ("Memory", spec.memory_bytes.iter().map(|bytes| format!("{} MiB", bytes >> 20)).collect()),
        ("CPUs", spec.nano_cpus.iter().map(|nano| cores(*nano)).collect()),
        ("Added capabilities", spec.cap_add.clone()),
        ("Dropped capabilities", spec.cap_drop.clone()),
        ("Privileged", text(if spec.is_privileged { "yes: full access to the host" } else { "" })),
    ];

    all.into_iter().filter(|(_, entries)| !entries.is_empty()).collect()
}

fn describe_port(port: &PortMapping) -> String {
    let protocol = match port.protocol {
        Protocol::Tcp => "",
        Protocol::Udp => "/udp",
    };
    format!("host {} to container {}{protocol}", port.host, port.container)
}

fn describe_bind(bind: &Bind) -> String {
    let options = bind.options.as_ref().map(|options| format!(" ({options})")).unwrap_or_default();
    format!("{} at {}{options}", bind.source, bind.target)
}

/// Writes billionths of a CPU as a decimal number without trailing zeros.
fn cores(nano: i64) -> String {
    let text = format!("{}.{:09}", nano / 1_000_000_000, nano % 1_000_000_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacts_protected_and_unauthorized_values() {
        let variable =
            |protected| TemplateVariable { value: "s3cret".to_owned(), protected, ..TemplateVariable::default() };
        for (protected, may_see, value) in
            [(true, true, HIDDEN), (true, false, HIDDEN), (false, false, HIDDEN), (false, true, "s3cret")]
        {
            assert_eq!(shown(&variable(protected), may_see).value, value);
        }
    }

    #[test]
    fn lists_only_configured_settings() {
        let template = Template {
            job: "image: php:8\ncpus: 1.5\nmemory: 2G\nports: [\"5353:53/udp\"]\nauth: {username: ann, password: s3cret}\n"
                .to_owned(),
            ..Template::default()
        };
        let (spec, options) = container_with_options(&template, &Facts::default()).unwrap();
        let shown = parts(&spec, &options);
        let part = |name: &str| shown.iter().find(|(known, _)| *known == name).map(|(_, entries)| entries.join(" "));
        assert_eq!(part("CPUs").as_deref(), Some("1.5"));
        assert_eq!(part("Memory").as_deref(), Some("2048 MiB"));
        assert_eq!(part("Ports").as_deref(), Some("host 5353 to container 53/udp"));
        assert_eq!(part("Privileged"), None);
        assert!(!format!("{shown:?}").contains("s3cret"));
    }
}
