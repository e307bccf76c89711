//! `knot invitation`.

use clap::Subcommand;
use hyper::Method;
use knot_api::documents::percent_encode;
use knot_api::invitations::{InvitationCreated, InvitationList, InvitationRequest};
use knot_api::{Success, build};

use super::client::{Client, ClientArgs};
use super::error::CliError;
use super::named_record::NamedRecord;
use super::output::{print, print_table, printable, table};
use super::typed::{NoFields, get, send};

#[derive(Debug, Subcommand)]
pub(super) enum InvitationCommand {
    /// List open invitations
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Create an invitation and print its link once
    Create {
        /// For whom it is meant
        note: String,
        /// Role name or id of the new account (repeatable)
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        /// Group name or id of the new account (repeatable)
        #[arg(long = "group", value_name = "GROUP")]
        groups: Vec<String>,
        /// Days until expiry [default: 7]
        #[arg(long, value_name = "DAYS", value_parser = clap::value_parser!(u32).range(1..=90))]
        expires: Option<u32>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke an invitation
    Revoke {
        /// The invitation's id
        id: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot invitation create 'Bob from sales' --role Developer
  knot invitation list";

pub(super) async fn run(command: InvitationCommand) -> Result<(), CliError> {
    match command {
        InvitationCommand::List { client } => list(&client).await,
        InvitationCommand::Create { note, roles, groups, expires, client } => {
            let api = Client::from_args(&client)?;
            let roles = NamedRecord::Role.ids(&api, &roles).await?;
            let groups = NamedRecord::Group.ids(&api, &groups).await?;
            let expires_in_s = expires.map(|days| days * 24 * 3_600);

            let body = build!(InvitationRequest { note, roles, groups, expires_in_s });
            let answer = send::<InvitationCreated>(&api, Method::POST, "/api/invitations", &body).await?;
            answer.print_or(&client, format_args!("{}", printable(answer.url.reveal())))
        }
        InvitationCommand::Revoke { id, client } => {
            let path = format!("/api/invitations/{}", percent_encode(&id));
            let answer = send::<Success>(&Client::from_args(&client)?, Method::DELETE, &path, &NoFields {}).await?;
            answer.print_or(&client, format_args!("revoked the invitation {id}"))
        }
    }
}

async fn list(args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let list = get::<InvitationList>(&client, "/api/invitations").await?;
    if args.json {
        return print(list.json());
    }

    let roles = NamedRecord::Role.names(&client).await?;
    let mut shown = table(&["ID", "FOR", "ROLES", "EXPIRES"]);
    for invitation in &list.invitations {
        let given: Vec<&str> = invitation.roles.iter().map(|id| roles.get(id).unwrap_or(id).as_str()).collect();
        let row = [&invitation.invitation_id, &invitation.note, &given.join(", "), &invitation.expires_at];
        shown.add_row(row.map(|cell| printable(cell)));
    }
    print_table(shown)
}
