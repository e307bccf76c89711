//! `knot share`.

use clap::Subcommand;
use hyper::Method;
use knot_api::documents::percent_encode;
use knot_api::grants::GrantRequest;
use knot_api::shares::{ShareCreated, ShareInfo, ShareList, ShareRequest};
use knot_api::{Success, build};

use super::client::{Client, ClientArgs, with_query};
use super::error::CliError;
use super::grants;
use super::output::{print, print_table, printable, table, yes_or_no};
use super::typed::{NoFields, get, send};
use super::user::find_user;

#[derive(Debug, Subcommand)]
pub(super) enum ShareCommand {
    /// List the shares that you have given and received
    List {
        /// Another user's name, email or id; requires Manage Users
        #[arg(long)]
        user: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Share documents with a user or a group
    Create {
        /// read:COLLECTION/PREFIX or write:COLLECTION/PREFIX; {user_id} stands for your id
        #[arg(value_parser = grants::parse)]
        documents: GrantRequest,
        /// The receiver's name or id
        #[arg(long, required_unless_present = "group", conflicts_with = "group")]
        user: Option<String>,
        /// The name or id of the receiving group
        #[arg(long)]
        group: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke a share that you have given or received
    Revoke {
        /// The share's id
        id: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot share create 'write:todos/{user_id}:' --user bob
  knot share create 'read:todos/{user_id}:work:' --group web
  knot share list
A share belongs to a user: log in first.";

pub(super) async fn run(command: ShareCommand) -> Result<(), CliError> {
    match command {
        ShareCommand::List { user, client } => list(user, &client).await,
        ShareCommand::Create { documents, user, group, client } => create(documents, user, group, &client).await,
        ShareCommand::Revoke { id, client } => {
            let path = format!("/api/shares/{}", percent_encode(&id));
            let answer = send::<Success>(&Client::from_args(&client)?, Method::DELETE, &path, &NoFields {}).await?;
            answer.print_or(&client, format_args!("revoked the share {id}"))
        }
    }
}

async fn create(
    documents: GrantRequest,
    user: Option<String>,
    group: Option<String>,
    args: &ClientArgs,
) -> Result<(), CliError> {
    // The argument has the syntax of a grant, which can say more than a share.
    if documents.share {
        return Err(CliError::Usage("a share cannot be passed on: omit +share".to_owned()));
    }
    if documents.max_documents.is_some() || documents.max_bytes.is_some() {
        return Err(CliError::Usage("a share has no quota of its own: its documents count against yours".to_owned()));
    }

    let GrantRequest { collection, prefix, access, .. } = documents;
    let body = build!(ShareRequest { user, group, collection, prefix, access });
    let answer = send::<ShareCreated>(&Client::from_args(args)?, Method::POST, "/api/shares", &body).await?;
    answer.print_or(args, format_args!("created the share {}", printable(&answer.share_id)))
}

async fn list(user: Option<String>, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let user_id = if let Some(user) = user { Some(find_user(&client, &user).await?.user_id.clone()) } else { None };
    let list = get::<ShareList>(&client, &with_query("/api/shares", &[("user_id", user_id)])).await?;
    if args.json {
        return print(list.json());
    }

    let mut shown = table(&["ID", "FROM", "TO", "DOCUMENTS", "IN EFFECT"]);
    for share in list.given.iter().chain(&list.received) {
        let ShareInfo { share_id, giver, user, group, collection, prefix, access, in_effect, .. } = share;
        let to_group = group.as_ref().map(|group| format!("group {}", group.name));
        let to = user.as_ref().map(|user| user.name.clone()).or(to_group).unwrap_or_default();
        let documents = format!("{access}:{collection}/{prefix}");
        shown.add_row([share_id, &giver.name, &to, &documents, yes_or_no(*in_effect)].map(printable));
    }
    print_table(shown)
}
