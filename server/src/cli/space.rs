//! `knot space`.

mod inside;
mod lookup;
mod summary;
mod web;

use std::io::IsTerminal;
use std::time::Duration;

use clap::{Args, Subcommand};
use hyper::Method;
use knot_api::spaces::{
    FieldValue, NewSpaceRequest, PostponeRequest, Postponed, SpaceCreated, SpaceInfo, SpaceList, SpaceState,
    SpaceUpdate, StartSpaceRequest, TargetUser,
};
use knot_api::{Success, build};
use serde::Serialize;

use self::lookup::{Purpose, find, full_name};
use super::client::{Client, ClientArgs, ClientError, with_query};
use super::error::CliError;
use super::output::{is_confirmed, print, print_pretty, print_table, printable, table};
use super::template;
use super::typed::{NoFields, Received, get, send};
use crate::config::parse_duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug, Subcommand)]
pub(super) enum SpaceCommand {
    /// List your own and shared spaces
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Show a space: as text in a terminal, as JSON in a pipe or file
    Show {
        /// The name or id
        space: String,
        /// Print text also in a pipe or file
        #[arg(long, conflicts_with = "json")]
        text: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Create a space from a template
    Create {
        /// Name (letters, digits and '-')
        name: String,
        /// The template's name or id
        #[arg(long)]
        template: String,
        /// Zone [default: your home zone, else the server's]
        #[arg(long)]
        zone: Option<String>,
        /// Store the space's record only in its zone
        #[arg(long)]
        resident: bool,
        /// Description
        #[arg(long, default_value = "")]
        description: String,
        /// Template field value (repeatable)
        #[arg(long = "field", value_name = "NAME=VALUE", value_parser = field)]
        fields: Vec<(String, String)>,
        /// Owner's id [default: you]
        #[arg(long, value_name = "USER_ID")]
        user: Option<String>,
        /// Start it immediately
        #[arg(long)]
        start: bool,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Change a space's name, description, note or template fields
    Edit {
        /// The name or id
        space: String,
        #[command(flatten)]
        changes: Changes,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Start a space, by default on its previous server
    Start {
        /// The name or id
        space: String,
        /// The server, by name or id
        #[arg(long)]
        node: Option<String>,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Restart a space
    Restart {
        /// The name or id
        space: String,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Stop a space and keep its volumes
    Stop {
        /// The name or id
        space: String,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Postpone a space's auto-stop
    Postpone {
        /// The name or id
        space: String,
        /// How much later it stops, up to 24 hours from now
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
        by: Duration,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List a space's web ports, open or close one, or choose who may open it
    #[command(after_help = "EXAMPLES:\n  knot space web site\n  knot space web site 5174\n  \
        knot space web site 3000 --audience public")]
    Web {
        /// The name or id
        space: String,
        #[command(flatten)]
        change: web::PortChange,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Delete a space and its volumes
    Delete {
        /// The name or id
        space: String,
        /// Do not ask on a terminal
        #[arg(long, short)]
        yes: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Transfer a space to another user
    Transfer {
        /// The name or id
        space: String,
        /// The user's name or id
        user: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Let another user see, start and stop a space
    Share {
        /// The name or id
        space: String,
        /// The user's name or id
        user: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Stop sharing a space
    Unshare {
        /// The name or id
        space: String,
        /// User name or id [default: all users]
        user: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    #[command(flatten)]
    Inside(inside::InsideCommand),
}

#[derive(Args, Clone, Copy, Debug)]
pub(super) struct Wait {
    /// Wait for completion and show progress
    #[arg(long)]
    wait: bool,
    /// Wait timeout in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 600)]
    wait_timeout: u64,
}

#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub(super) struct Changes {
    /// New name (letters, digits and '-')
    #[arg(long)]
    name: Option<String>,
    /// New description
    #[arg(long)]
    description: Option<String>,
    /// New note
    #[arg(long)]
    note: Option<String>,
    /// Template field value, which applies at the next start (repeatable)
    #[arg(long = "field", value_name = "NAME=VALUE", value_parser = field)]
    fields: Vec<(String, String)>,
}

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot space create web --template php --zone gb --start --wait
  knot space list
  knot space edit web --field branch=main
  knot space stop web
  knot space start web --node knot2
  knot space share web bob
A name means your own space. To change the space of another user, write OWNER/NAME.
A space runs in a container on a server of its zone that has Docker, Podman or Nomad; see docs/spaces/spaces.md.";

fn field(argument: &str) -> Result<(String, String), String> {
    let named = argument.split_once('=').filter(|(name, _)| !name.is_empty());
    named.map(|(name, value)| (name.to_owned(), value.to_owned())).ok_or_else(|| "write NAME=VALUE".to_owned())
}

pub(super) async fn run(command: SpaceCommand) -> Result<(), CliError> {
    match command {
        SpaceCommand::Inside(command) => Box::pin(inside::run(command)).await,
        SpaceCommand::List { client } => list(&client).await,
        SpaceCommand::Show { space, text, client } => show(&client, &space, text).await,
        SpaceCommand::Edit { space, changes, client } => edit(&client, &space, changes).await,
        SpaceCommand::Create { name, template, zone, resident, description, fields, user, start, wait, client } => {
            let api = Client::from_args(&client)?;
            let body = build!(NewSpaceRequest {
                name: name.clone(),
                template_id: template::find(&api, &template).await?.template_id.clone(),
                zone,
                resident,
                description,
                custom_fields: field_values(fields),
                user_id: user,
            });
            let answer = send::<SpaceCreated>(&api, Method::POST, "/api/spaces", &body).await?;
            if start {
                return start_created(&api, &client, &name, wait, &answer).await;
            }
            answer.print_or(&client, format_args!("created the space {name} ({})", printable(&answer.space_id)))
        }
        SpaceCommand::Start { space, node, wait, client } => {
            let body = build!(StartSpaceRequest { node });
            change_state(&client, &space, Transition::START, &body, wait).await
        }
        SpaceCommand::Restart { space, wait, client } => {
            change_state(&client, &space, Transition::RESTART, &NoFields {}, wait).await
        }
        SpaceCommand::Stop { space, wait, client } => {
            change_state(&client, &space, Transition::STOP, &NoFields {}, wait).await
        }
        SpaceCommand::Postpone { space, by, client } => postpone(&client, &space, by).await,
        SpaceCommand::Web { space, change, client } => web::run(&client, &space, change).await,
        SpaceCommand::Delete { space, yes, client } => delete(&client, &space, yes).await,
        SpaceCommand::Transfer { space, user, client } => {
            with_user(&client, &space, &user, "transfer", format!("transferred the space {space} to {user}")).await
        }
        SpaceCommand::Share { space, user, client } => {
            with_user(&client, &space, &user, "share", format!("shared the space {space} with {user}")).await
        }
        SpaceCommand::Unshare { space, user, client } => unshare(&client, &space, user).await,
    }
}

async fn list(args: &ClientArgs) -> Result<(), CliError> {
    let list = get::<SpaceList>(&Client::from_args(args)?, "/api/spaces").await?;
    if args.json {
        return print(list.json());
    }

    let mut shown = table(&["NAME", "STATE", "SERVER", "ZONE", "TEMPLATE", "OWNER", "ID"]);
    for space in &list.spaces {
        let SpaceInfo { name, state, node_hostname, zone, template_name, username, space_id, .. } = space;
        shown.add_row([name, state.as_str(), node_hostname, zone, template_name, username, space_id].map(printable));
    }
    for space in &list.elsewhere {
        let urls = &space.urls;
        let ask = if urls.is_empty() { "no server answers".to_owned() } else { format!("ask {}", urls.join(", ")) };
        shown.add_row(["-", "elsewhere", &ask, &space.zone, "-", &space.username, &space.space_id].map(printable));
    }
    print_table(shown)
}

async fn show(args: &ClientArgs, space: &str, as_text: bool) -> Result<(), CliError> {
    let found = find(&Client::from_args(args)?, space, Purpose::Read).await?;
    if args.json {
        print(found.json())
    } else if as_text || std::io::stdout().is_terminal() {
        summary::print_summary(&found)
    } else {
        // Earlier releases printed this everywhere, and programs parse it.
        print_pretty(found.json())
    }
}

async fn edit(args: &ClientArgs, space: &str, changes: Changes) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let found = find(&client, space, Purpose::Change).await?;

    let Changes { name, description, note, fields } = changes;
    let needs_restart = !fields.is_empty() && found.state == SpaceState::Running;
    let custom_fields = (!fields.is_empty()).then(|| field_values(fields));
    let body = build!(SpaceUpdate { name, description, note, custom_fields });

    let answer = send::<Success>(&client, Method::PUT, &format!("/api/spaces/{}", found.space_id), &body).await?;
    let rest = if needs_restart { "; restart it to apply the fields" } else { "" };
    answer.print_or(args, format_args!("changed the space {space}{rest}"))
}

async fn delete(args: &ClientArgs, space: &str, is_sure: bool) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let found = find(&client, space, Purpose::Change).await?;
    let asks = !is_sure && std::io::stdin().is_terminal() && std::io::stderr().is_terminal();
    if asks && !is_confirmed(&format!("Delete the space {} and its volumes?", full_name(&found))) {
        return Err(CliError::Usage("nothing was deleted".to_owned()));
    }

    let answer =
        send::<Success>(&client, Method::DELETE, &format!("/api/spaces/{}", found.space_id), &NoFields {}).await?;
    let rest = "`knot space show` says `deleting` until its container and volumes are gone";
    answer.print_or(args, format_args!("deleted the space {space}; {rest}"))
}

async fn postpone(args: &ClientArgs, space: &str, by: Duration) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let path = format!("{}/postpone", path(&client, space).await?);
    let minutes = Some(by.as_secs().div_ceil(60).try_into().unwrap_or(u32::MAX));
    let answer = send::<Postponed>(&client, Method::POST, &path, &build!(PostponeRequest { minutes })).await?;
    answer.print_or(args, format_args!("postponed the stop of {space} to {}", summary::time(answer.until)))
}

async fn unshare(args: &ClientArgs, space: &str, user: Option<String>) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let path = format!("{}/share", path(&client, space).await?);
    let path = with_query(&path, &[("user_id", user.clone())]);
    let answer = send::<Success>(&client, Method::DELETE, &path, &NoFields {}).await?;
    let with = user.as_deref().unwrap_or("anybody");
    answer.print_or(args, format_args!("the space {space} is not shared with {with} any more"))
}

fn field_values(fields: Vec<(String, String)>) -> Vec<FieldValue> {
    fields.into_iter().map(|(name, value)| build!(FieldValue { name, value })).collect()
}

/// A request that starts or stops a space.
struct Transition {
    route: &'static str,
    past_tense: &'static str,
    /// The state that `--wait` waits for.
    goal: SpaceState,
}

impl Transition {
    const START: Self = Self { route: "start", past_tense: "started", goal: SpaceState::Running };
    const RESTART: Self = Self { route: "restart", past_tense: "restarted", goal: SpaceState::Running };
    const STOP: Self = Self { route: "stop", past_tense: "stopped", goal: SpaceState::Stopped };
}

async fn change_state(
    args: &ClientArgs,
    space: &str,
    transition: Transition,
    body: &impl Serialize,
    wait: Wait,
) -> Result<(), CliError> {
    let Transition { route, past_tense, goal } = transition;
    let client = Client::from_args(args)?;
    let id = printable(&find(&client, space, Purpose::Change).await?.space_id);
    let answer = send::<Success>(&client, Method::POST, &format!("/api/spaces/{id}/{route}"), body).await?;
    report_outcome(&client, args, &id, wait, &answer, &goal, &format!("{past_tense} the space {space}")).await
}

/// Starts a space that this command has just created.
async fn start_created(
    client: &Client,
    args: &ClientArgs,
    name: &str,
    wait: Wait,
    created: &Received<SpaceCreated>,
) -> Result<(), CliError> {
    let id = printable(&created.space_id);
    let path = format!("/api/spaces/{id}/start");
    let started = send::<Success>(client, Method::POST, &path, &StartSpaceRequest::default()).await;
    started.map_err(|error| not_started(error.into(), name))?;

    let sentence = format!("created and started the space {name} ({id})");
    report_outcome(client, args, &id, wait, created, &SpaceState::Running, &sentence).await
}

/// Prints `sentence`: at once, or with `--wait` when the space has reached `goal`.
async fn report_outcome<T>(
    client: &Client,
    args: &ClientArgs,
    id: &str,
    wait: Wait,
    answer: &Received<T>,
    goal: &SpaceState,
    sentence: &str,
) -> Result<(), CliError> {
    if !wait.wait {
        return answer.print_or(args, format_args!("{sentence}; check progress with `knot space show {id}`"));
    }

    let space = wait_for_state(client, id, goal, wait.wait_timeout).await?;
    if let Some(reason) = &space.reason {
        eprintln!("warning: {}", printable(reason));
    }
    space.print_or(args, format_args!("{sentence}; it is {goal} on {}", printable(&space.node_hostname)))
}

/// Polls a space until it reaches `goal`, and prints its progress.
async fn wait_for_state(
    client: &Client,
    id: &str,
    goal: &SpaceState,
    timeout_s: u64,
) -> Result<Received<SpaceInfo>, CliError> {
    let began = tokio::time::Instant::now();
    let mut last_progress = String::new();
    loop {
        let space = get::<SpaceInfo>(client, &format!("/api/spaces/{id}")).await?;
        if space.state == *goal {
            return Ok(space);
        }

        let state = printable(space.state.as_str());
        // The state always refers to the latest start.
        let has_exited = *goal == SpaceState::Running && space.state == SpaceState::Stopped;
        if has_exited || matches!(space.state, SpaceState::Failed | SpaceState::Unreachable) {
            let why = space.failure.as_deref().or(space.reason.as_deref()).unwrap_or("see `knot space show`");
            return Err(CliError::NotSo(format!("the space is {state}: {}", printable(why))));
        }
        if began.elapsed() >= Duration::from_secs(timeout_s) {
            return Err(CliError::NotSo(format!("the space is still {state} after {timeout_s} s")));
        }

        let progress = match space.progress.as_ref().or(space.reason.as_ref()) {
            Some(detail) => format!("{state}: {}", printable(detail)),
            None => state,
        };
        if progress != last_progress {
            eprintln!("{progress}");
            last_progress = progress;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Transfers or shares a space. Both routes take only the user.
async fn with_user(args: &ClientArgs, space: &str, user: &str, route: &str, sentence: String) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let path = format!("{}/{route}", path(&client, space).await?);
    let answer =
        send::<Success>(&client, Method::POST, &path, &build!(TargetUser { user_id: user.to_owned() })).await?;
    answer.print_or(args, format_args!("{sentence}"))
}

/// Returns the API path of a space that the command is about to change.
async fn path(client: &Client, space: &str) -> Result<String, CliError> {
    Ok(format!("/api/spaces/{}", find(client, space, Purpose::Change).await?.space_id))
}

/// The server's hint may say that nothing was changed, but the space exists by now.
fn not_started(mut error: CliError, name: &str) -> CliError {
    if let CliError::Client(ClientError::Refused { hint, .. }) = &mut error {
        *hint = Some(format!("the space {name} was created; start it later with `knot space start {name}`"));
    }
    error
}
