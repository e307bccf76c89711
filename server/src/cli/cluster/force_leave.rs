//! `knot cluster force-leave`: retires members that cannot leave by themselves.
//!
//! Only the servers of a zone hold its documents. Removing the last of them *closes* the zone, and gives them up.

use std::io::{IsTerminal, stdin};

use hyper::Method;
use knot_api::build;
use knot_api::cluster::{ForceLeaveRequest, MemberList, MemberOutcome, MemberStatus, MissingMember};
use serde_json::json;

use super::describe_outcome;
use crate::cli::client::{Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{is_confirmed, print, printable};
use crate::cli::typed::{Received, get, send};

pub(super) const EXAMPLES: &str = "EXAMPLES:
  knot cluster force-leave knot3
  knot cluster force-leave --id 0c8b5d2e9f1a4b6c8d7e6f5a4b3c2d1e --force
  knot cluster force-leave --failed
If a live and a failed server share the name, the failed one is removed.
Only the servers of a zone hold its documents. On a terminal, the command asks before it removes the last of them.";

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct ForceLeaveArgs {
    /// Member name
    #[arg(required_unless_present_any = ["id", "failed"], conflicts_with = "id")]
    name: Option<String>,
    /// Member id, if the name is ambiguous
    #[arg(long)]
    id: Option<String>,
    /// Even if it is alive
    #[arg(long)]
    force: bool,
    /// All failed members, except the last servers of zones
    #[arg(long, conflicts_with_all = ["name", "id", "force"])]
    failed: bool,
    /// Also remove the last servers of zones, without asking
    #[arg(long)]
    close_zone: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: ForceLeaveArgs) -> Result<(), CliError> {
    let client = Client::from_args(&args.client)?;
    if args.failed {
        return remove_failed(&client, &args).await;
    }
    if stdin().is_terminal() && !args.close_zone {
        ask_if_last(&client, &args).await?;
    }

    let request = build!(ForceLeaveRequest { name: args.name, id: args.id, force: args.force });
    let answer = remove(&client, &request).await?;
    answer.print_or(&args.client, format_args!("{}", describe_outcome(&answer)))
}

/// Asks before the last server of a zone is removed, because only a zone's servers hold its documents.
async fn ask_if_last(client: &Client, args: &ForceLeaveArgs) -> Result<(), CliError> {
    let members = get::<MemberList>(client, "/api/cluster").await?;
    let is_meant =
        |server: &&MissingMember| Some(&server.name) == args.name.as_ref() || Some(&server.id) == args.id.as_ref();
    let mut meant = members.missing.iter().flatten().filter(is_meant);
    let Some((last, zone)) = meant.find_map(|server| Some((server, server.zone_at_stake()?))) else { return Ok(()) };

    let name = printable(&last.name);
    let zone = printable(zone);
    if !is_confirmed(&format!("No live server is known to hold the documents of zone {zone}. Remove {name}?")) {
        return Err(CliError::NotSo(format!("{name} stays a member")));
    }
    Ok(())
}

/// Removes all failed members. Without `--close-zone`, it keeps the last servers of zones, and then fails.
async fn remove_failed(client: &Client, args: &ForceLeaveArgs) -> Result<(), CliError> {
    let members = get::<MemberList>(client, "/api/cluster").await?;
    if members.missing.is_none() && members.data.iter().any(|member| member.status == MemberStatus::Failed) {
        return Err(CliError::Usage(format!("{} runs an earlier release: ask an upgraded server", client.url())));
    }

    let failed = members.missing.iter().flatten().filter(|server| server.state == MemberStatus::Failed);
    let (removable, kept): (Vec<_>, Vec<_>) =
        failed.partition(|server| args.close_zone || server.zone_at_stake().is_none());
    let mut removed = Vec::new();
    for server in removable {
        let answer = remove(client, &build!(ForceLeaveRequest { id: Some(server.id.clone()) })).await?;
        if !args.client.json {
            print(describe_outcome(&answer))?;
        }
        removed.push(answer.json().clone());
    }

    if args.client.json {
        print(json!({"removed": removed, "kept": kept}))?;
    } else if removed.is_empty() && kept.is_empty() {
        print("no member has failed")?;
    }
    if kept.is_empty() {
        return Ok(());
    }

    let describe = |server: &&MissingMember| Some(format!("{} of zone {}", server.name, server.zone_at_stake()?));
    let kept: Vec<String> = kept.iter().filter_map(describe).map(|text| printable(&text)).collect();
    Err(CliError::NotSo(format!(
        "kept {}: no live server is known to hold the documents of their zones; ask a server of such a zone, or give the documents up with --close-zone",
        kept.join(", ")
    )))
}

async fn remove(client: &Client, request: &ForceLeaveRequest) -> Result<Received<MemberOutcome>, CliError> {
    let answer = send::<MemberOutcome>(client, Method::DELETE, "/api/cluster", request).await?;
    let name = printable(answer.name.as_deref().unwrap_or(&answer.id));
    for missing in &answer.missing {
        eprintln!("warning: this server may lack {}; keep the disk of {name}", printable(&missing.to_string()));
    }
    if let Some(zone) = answer.closed_zone.as_deref().map(printable) {
        eprintln!(
            "warning: no live server is known to hold zone {zone}; if none does, its documents return only with one of its earlier servers, or from a backup of the zone"
        );
    } else if answer.unconfirmed && answer.missing.is_empty() {
        eprintln!("warning: this server cannot tell whether it has the last writes of {name}; keep that server's disk");
    }
    Ok(answer)
}
