//! `knot role`.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, Subcommand};
use hyper::Method;
use knot_api::grants::GrantRequest;
use knot_api::roles::{PermissionList, RoleCreated, RoleDetails, RoleList, RoleRequest};
use knot_api::{Success, build};

use super::client::{Client, ClientArgs};
use super::error::CliError;
use super::grants::{self, GRANT_HELP};
use super::named_record::{NamedRecord, print_names};
use super::output::{number, print, print_table, printable, table};
use super::typed::{get, send};

#[derive(Debug, Subcommand)]
pub(super) enum RoleCommand {
    /// List roles
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a role's permissions and grants
    Show {
        /// The name or id
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List all permissions
    Permissions {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Create a role
    Create {
        /// The name
        name: String,
        /// Permission name or number (repeatable)
        #[arg(long = "allow", value_name = "PERMISSION")]
        allowed: Vec<String>,
        #[arg(long = "grant", value_name = "GRANT", value_parser = grants::parse, help = GRANT_HELP)]
        grants: Vec<GrantRequest>,
        /// Require a second factor of its users
        #[arg(long)]
        second_factor: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Change a role's permissions or grants
    Update {
        /// The name or id
        role: String,
        /// Permission name or number (repeatable); replaces current permissions
        #[arg(long = "allow", value_name = "PERMISSION", required_unless_present_any = ["grants", "no_grants", "SingleChanges"])]
        allowed: Vec<String>,
        #[arg(long = "grant", value_name = "GRANT", value_parser = grants::parse, help = GRANT_HELP)]
        grants: Vec<GrantRequest>,
        /// Remove all grants
        #[arg(long, conflicts_with = "grants")]
        no_grants: bool,
        #[command(flatten)]
        single: SingleChanges,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a role
    Delete {
        /// The name or id
        role: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Unlike a replacement, these cannot undo what somebody else removes at the same time.
#[derive(Args, Debug)]
pub(super) struct SingleChanges {
    /// Whether its users need a second factor
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    second_factor: Option<bool>,
    /// Add one permission (repeatable)
    #[arg(long, value_name = "PERMISSION", conflicts_with = "allowed")]
    add_permission: Vec<String>,
    /// Remove one permission (repeatable)
    #[arg(long, value_name = "PERMISSION", conflicts_with = "allowed")]
    remove_permission: Vec<String>,
    /// Add one grant (repeatable)
    #[arg(long, value_name = "GRANT", value_parser = grants::parse, conflicts_with_all = ["grants", "no_grants"])]
    add_grant: Vec<GrantRequest>,
    /// Remove one grant (repeatable)
    #[arg(long, value_name = "GRANT", value_parser = grants::parse, conflicts_with_all = ["grants", "no_grants"])]
    remove_grant: Vec<GrantRequest>,
}

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot role permissions
  knot role create Reader --allow 'Read Documents' --allow 'Use API Tokens'
  knot role create 'To-do user' --grant 'write:todos/{user_id}:' --grant read:flags
  knot role update 'To-do user' --add-grant 'write+share:lists/{user_id}:'
  knot role show Developer";

pub(super) async fn run(command: RoleCommand) -> Result<(), CliError> {
    match command {
        RoleCommand::List { client } => {
            let list = get::<RoleList>(&Client::from_args(&client)?, "/api/roles").await?;
            print_names(&client, &list, list.roles.iter().map(|role| [&role.role_id, &role.name]))
        }
        RoleCommand::Permissions { client } => list_permissions(&client).await,
        RoleCommand::Show { role, client } => show(&role, &client).await,
        RoleCommand::Create { name, allowed, grants, second_factor, client } => {
            let api = Client::from_args(&client)?;
            let permissions = Some(permission_ids(&api, &allowed).await?);
            let grants = (!grants.is_empty()).then_some(grants);
            let body = build!(RoleRequest {
                name: Some(name.clone()),
                permissions,
                grants,
                second_factor: second_factor.then_some(true)
            });

            let answer = send::<RoleCreated>(&api, Method::POST, "/api/roles", &body).await?;
            answer.print_or(&client, format_args!("created the role {name} ({})", printable(&answer.role_id)))
        }
        RoleCommand::Update { role, allowed, grants, no_grants, single, client } => {
            let api = Client::from_args(&client)?;
            let id = NamedRecord::Role.id(&api, &role).await?;

            let permissions = if allowed.is_empty() { None } else { Some(permission_ids(&api, &allowed).await?) };
            let body = build!(RoleRequest {
                permissions,
                grants: (no_grants || !grants.is_empty()).then_some(grants),
                add_permissions: permission_ids(&api, &single.add_permission).await?,
                remove_permissions: permission_ids(&api, &single.remove_permission).await?,
                second_factor: single.second_factor,
                add_grants: single.add_grant,
                remove_grants: single.remove_grant
            });

            let answer = send::<Success>(&api, Method::PUT, &format!("/api/roles/{id}"), &body).await?;
            answer.print_or(&client, format_args!("changed the role {role}"))
        }
        RoleCommand::Delete { role, client } => NamedRecord::Role.delete(&client, &role).await,
    }
}

async fn show(wanted: &str, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let id = NamedRecord::Role.id(&client, wanted).await?;
    let role = get::<RoleDetails>(&client, &format!("/api/roles/{id}")).await?;
    if args.json {
        return print(role.json());
    }

    let known = permissions(&client).await?;
    print(format_args!("{} ({id})", printable(&role.name)))?;
    for permission in &role.permissions {
        let name = known.get(permission).cloned().unwrap_or_else(|| permission.to_string());
        print(format_args!("  {name}"))?;
    }
    for grant in &role.grants {
        print(format_args!("  grant {}", printable(&grants::text(grant))))?;
    }
    if role.second_factor {
        print("  requires a second factor")?;
    }
    Ok(())
}

async fn list_permissions(args: &ClientArgs) -> Result<(), CliError> {
    let list = get::<PermissionList>(&Client::from_args(args)?, "/api/permissions").await?;
    if args.json {
        return print(list.json());
    }

    let mut shown = table(&["ID", "NAME", "GROUP", "DESCRIPTION"]);
    for permission in &list.permissions {
        let texts = [&permission.name, &permission.group, &permission.description].map(|text| printable(text).into());
        shown.add_row(std::iter::once(number(permission.id.to_string())).chain(texts).collect::<Vec<_>>());
    }
    print_table(shown)
}

/// Returns the names of all permissions, by id.
async fn permissions(client: &Client) -> Result<BTreeMap<u16, String>, CliError> {
    let list = get::<PermissionList>(client, "/api/permissions").await?;
    Ok(list.permissions.iter().map(|permission| (permission.id, printable(&permission.name))).collect())
}

async fn permission_ids(client: &Client, allowed: &[String]) -> Result<BTreeSet<u16>, CliError> {
    if allowed.is_empty() {
        return Ok(BTreeSet::new());
    }
    let known = permissions(client).await?;
    allowed.iter().map(|wanted| find_permission(&known, wanted)).collect()
}

/// Resolves the number of a permission, or its name in any case.
fn find_permission(known: &BTreeMap<u16, String>, wanted: &str) -> Result<u16, CliError> {
    for (id, name) in known {
        if id.to_string() == wanted || name.to_lowercase() == wanted.to_lowercase() {
            return Ok(*id);
        }
    }
    Err(CliError::Absent(format!("no permission is named {wanted}; see `knot role permissions`")))
}
