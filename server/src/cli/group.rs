//! `knot group`.

use clap::{Args, Subcommand};
use hyper::Method;
use knot_api::groups::{GroupCreated, GroupList, GroupRequest};
use knot_api::{Success, build};

use super::client::{Client, ClientArgs};
use super::error::CliError;
use super::named_record::{NamedRecord, print_names};
use super::output::printable;
use super::typed::{get, send};

#[derive(Debug, Subcommand)]
pub(super) enum GroupCommand {
    /// List groups
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Create a group
    Create {
        /// The name
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Update the given fields of a group
    Update {
        /// The name or id
        group: String,
        #[command(flatten)]
        attributes: GroupArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a group
    Delete {
        /// The name or id
        group: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Group attributes.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub(super) struct GroupArgs {
    /// New name
    #[arg(long)]
    name: Option<String>,
    /// Additional spaces per member
    #[arg(long, value_name = "COUNT")]
    max_spaces: Option<u32>,
    /// Additional compute units per member
    #[arg(long, value_name = "COUNT")]
    compute_units: Option<u32>,
    /// Additional storage units per member
    #[arg(long, value_name = "COUNT")]
    storage_units: Option<u32>,
}

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot group create web
  knot group update web --max-spaces 5 --compute-units 20
  knot group list --json";

pub(super) async fn run(command: GroupCommand) -> Result<(), CliError> {
    match command {
        GroupCommand::List { client } => {
            let list = get::<GroupList>(&Client::from_args(&client)?, "/api/groups").await?;
            print_names(&client, &list, list.groups.iter().map(|group| [&group.group_id, &group.name]))
        }
        GroupCommand::Create { name, client } => {
            let api = Client::from_args(&client)?;
            let body = build!(GroupRequest { name: Some(name.clone()) });
            let answer = send::<GroupCreated>(&api, Method::POST, "/api/groups", &body).await?;
            answer.print_or(&client, format_args!("created the group {name} ({})", printable(&answer.group_id)))
        }
        GroupCommand::Update { group, attributes, client } => {
            let api = Client::from_args(&client)?;
            let id = NamedRecord::Group.id(&api, &group).await?;
            let GroupArgs { name, max_spaces, compute_units, storage_units } = attributes;
            let body = build!(GroupRequest { name, max_spaces, compute_units, storage_units });
            let answer = send::<Success>(&api, Method::PUT, &format!("/api/groups/{id}"), &body).await?;
            answer.print_or(&client, format_args!("changed the group {group}"))
        }
        GroupCommand::Delete { group, client } => NamedRecord::Group.delete(&client, &group).await,
    }
}
