//! `knot space show` for people.

use knot_api::spaces::{SpaceInfo, SpacePort, SpaceState, SpaceWebPort};
use knot_engine::Wall;
use knot_formats::timestamp::rfc3339;

use crate::cli::error::CliError;
use crate::cli::output::{print_table, printable, table};

/// Prints a row for each line of each fact. A fact that is empty has no row.
pub(super) fn print_summary(space: &SpaceInfo) -> Result<(), CliError> {
    let mut shown = table(&[]);
    for (title, values) in facts(space) {
        for (index, line) in values.iter().flat_map(|value| value.lines()).enumerate() {
            let label = if index == 0 { title } else { "" };
            shown.add_row([label.to_owned(), printable(&line.replace('\t', " "))]);
        }
    }
    print_table(shown)
}

/// Returns the title and the values of each fact.
fn facts(space: &SpaceInfo) -> Vec<(&'static str, Vec<String>)> {
    let resident = if space.resident { ", resident" } else { "" };
    let template = if space.template_name.is_empty() { "(deleted)" } else { &space.template_name };
    let stop = space.auto_stop.as_ref().map(|stop| format!("{} ({})", time(stop.at), stop.cause.as_str()));
    let failure = space.last_failure.as_ref();
    // The reason of a failed space says the same.
    let earlier = if space.state == SpaceState::Failed { None } else { failure };

    vec![
        ("name", vec![space.name.clone()]),
        ("state", vec![state(space)]),
        ("progress", space.progress.iter().cloned().collect()),
        ("reason", space.reason.as_ref().or(space.failure.as_ref()).cloned().into_iter().collect()),
        ("stops at", stop.into_iter().collect()),
        ("web ports", space.web_ports.iter().map(web_port).collect()),
        ("ports", space.ports.iter().map(port).collect()),
        ("server", vec![space.node_hostname.clone()]),
        ("zone", vec![format!("{}{resident}", space.zone)]),
        ("template", vec![template.to_owned()]),
        ("fields", space.custom_fields.iter().map(|field| format!("{}={}", field.name, field.value)).collect()),
        ("owner", vec![space.username.clone()]),
        ("shared with", space.shares.iter().map(|user| user.username.clone()).collect()),
        ("description", vec![space.description.clone()]),
        ("note", vec![space.note.clone()]),
        ("created", vec![time(space.created_at)]),
        ("id", vec![space.space_id.clone()]),
        ("last failure", earlier.iter().map(|failure| format!("{}: {}", time(failure.at), failure.reason)).collect()),
        ("last lines", failure.map(|failure| failure.last_lines.clone()).unwrap_or_default()),
    ]
}

fn state(space: &SpaceInfo) -> String {
    let since = space.unreachable_since.or(space.started_at).map(|at| format!(" since {}", time(at)));
    let unknown = if space.state == SpaceState::Unreachable { "; the container may still run" } else { "" };
    format!("{}{}{unknown}", space.state.as_str(), since.unwrap_or_default())
}

fn web_port(port: &SpaceWebPort) -> String {
    format!("{} ({}): {}", port.port, port.audience, address(port))
}

fn port(port: &SpacePort) -> String {
    let reach = if port.is_public { "open to the network without a login" } else { "on its server only" };
    format!("{}/{} at {}, {reach}", port.container_port, port.protocol, port.url.as_ref().unwrap_or(&port.address))
}

pub(super) fn address(port: &SpaceWebPort) -> &str {
    port.url.as_deref().unwrap_or("no address, because the server has no wildcard_domain")
}

/// Formats a time to the second, as in `2026-12-29 09:30:00 UTC`.
pub(super) fn time(unix_ms: i64) -> String {
    let exact = rfc3339(Wall(unix_ms));
    format!("{} UTC", exact.get(..19).unwrap_or(&exact).replace('T', " "))
}
