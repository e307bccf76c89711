//! `knot space web`: lists the web ports of a space, after a change to one of them.

use clap::Args;
use hyper::Method;
use knot_api::spaces::{SpaceInfo, WebAudience, WebPortRequest};
use knot_api::{Success, build};

use super::lookup::{Purpose, find};
use super::{path, summary};
use crate::cli::client::{Client, ClientArgs, with_query};
use crate::cli::error::CliError;
use crate::cli::output::{print, print_table, printable, table};
use crate::cli::typed::{NoFields, send};

#[derive(Debug, Args)]
pub(in crate::cli) struct PortChange {
    /// The port in the space; one that the template does not name is opened as a private port
    port: Option<u16>,
    /// The users who may enter the space, also those it is shared with, all users, or anyone without a login
    #[arg(long, requires = "port", value_parser = ["private", "shared", "users", "public"])]
    audience: Option<String>,
    /// The application at the opened port speaks HTTPS
    #[arg(long, requires = "port")]
    https: bool,
    /// Close a port that the template does not name
    #[arg(long, requires = "port", conflicts_with_all = ["audience", "https"])]
    close: bool,
}

pub(super) async fn run(args: &ClientArgs, space: &str, change: PortChange) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    if let Some(port) = change.port {
        let path = format!("{}/web-ports", path(&client, space).await?);
        if change.close {
            let path = with_query(&path, &[("port", Some(port.to_string()))]);
            send::<Success>(&client, Method::DELETE, &path, &NoFields {}).await?;
        } else if let Some(request) = change.request(port, &*find(&client, space, Purpose::Read).await?) {
            send::<Success>(&client, Method::PUT, &path, &request).await?;
        }
    }

    let found = find(&client, space, Purpose::Read).await?;
    if args.json {
        return print(serde_json::json!({"web_ports": found.web_ports}));
    }

    let mut shown = table(&["PORT", "NAME", "AUDIENCE", "ADDRESS"]);
    for port in &found.web_ports {
        let name = if port.is_own { "(own)" } else { &port.name };
        shown.add_row([&port.port.to_string(), name, port.audience.as_str(), summary::address(port)].map(printable));
    }
    print_table(shown)
}

impl PortChange {
    /// The request that opens or changes the port. `None` if the port is open, and no option changes it.
    fn request(&self, port: u16, space: &SpaceInfo) -> Option<WebPortRequest> {
        let current = space.web_ports.iter().find(|web_port| web_port.port == port);
        let audience = match (&self.audience, current) {
            (Some(audience), _) => audience.as_str().into(),
            (None, None) => WebAudience::Private,
            (None, Some(current)) if self.https => current.audience.clone(),
            (None, Some(_)) => return None,
        };
        Some(build!(WebPortRequest { port, audience, https: self.https.then_some(true) }))
    }
}
