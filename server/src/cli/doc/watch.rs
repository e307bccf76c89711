//! `knot doc watch`: prints the change feed.

use hyper::Method;
use knot_api::ExactValue;
use knot_api::changes::{ChangesQuery, DocumentChange, FeedEvent};
use knot_client::{EventStream, EventStreamError, ServerEvent};
use serde_json::Value;

use crate::cli::client::{Ask, Client, ClientArgs};
use crate::cli::error::CliError;
use crate::cli::output::{abbreviated, print_streamed, printable, warn_of_typos};

/// Ends when the connection does, so that a script can decide how to resume.
pub(super) async fn run(query: &ChangesQuery, once: bool, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    warn_of_typos(&query.conditions, query.order.as_deref());
    let answer = client.send(Ask::new(Method::GET, "/api/changes".to_owned()).parameters(query)?).await?;

    let mut events = EventStream::new(answer.body);
    // The id of the latest event, after which the user can resume.
    let mut last = None;
    loop {
        let event = match events.next().await {
            Ok(event) => event,
            Err(error @ EventStreamError::Invalid) => return Err(client.malformed(error.to_string()).into()),
            Err(error) => return Err(ended(error.to_string(), &last)),
        };

        match FeedEvent::parse(&event.name, &event.data).map_err(|error| client.malformed(error.to_string()))? {
            Some(FeedEvent::Change(_) | FeedEvent::Leave(_)) if args.json => print_streamed(with_id(&event))?,
            Some(FeedEvent::Change(change)) => print_streamed(change_line(&change))?,
            Some(FeedEvent::Leave(change)) => print_streamed(change_line(&change) + "  does not match")?,
            Some(FeedEvent::SnapshotEnd(_)) if once => {
                if let Some(id) = event.id.or(last) {
                    eprintln!("later changes: --since {}", printable(&id));
                }
                return Ok(());
            }
            // A reset without an id ends the feed. After any other, a new snapshot follows.
            Some(FeedEvent::Reset(_)) if event.id.is_none() => {
                return Err(ended("this reader was too far behind, or the server is overloaded".to_owned(), &last));
            }
            Some(FeedEvent::Reset(reset)) => eprintln!("the feed starts over: {}", printable(&reset.reason)),
            // Markers, heartbeats and unknown events.
            _ => {}
        }
        last = event.id.or(last);
    }
}

/// The event's data as the server sent it, plus its id. A `leave` also gets `"matches": false`.
fn with_id(event: &ServerEvent) -> Value {
    let mut data = ExactValue::parse(event.data.as_bytes()).unwrap_or_default();
    if let (Some(data), Some(id)) = (data.as_object_mut(), &event.id) {
        data.insert("id".to_owned(), id.as_str().into());
        if event.name == "leave" {
            data.insert("matches".to_owned(), false.into());
        }
    }
    data
}

fn change_line(change: &DocumentChange<ExactValue>) -> String {
    let DocumentChange { sequence, scope, collection, key, .. } = change;
    let state = if change.deleted { "deleted".to_owned() } else { abbreviated(&change.etag) };
    let state = if change.expired { state + " (expired)" } else { state };
    let value = change.value.as_ref().map(|value| format!("  {value}")).unwrap_or_default();
    printable(&format!("{sequence}  {scope}  {collection}/{key}  {state}")) + &value
}

fn ended(reason: String, last: &Option<String>) -> CliError {
    CliError::WatchEnded { reason, last: last.as_deref().map(printable) }
}
