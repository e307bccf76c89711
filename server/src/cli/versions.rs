//! `knot doc diff`: reads two versions of a document, and prints the fields that differ.

use hyper::{Method, StatusCode};
use knot_api::documents::ReadQuery;
use knot_formats::differences::{Difference, Differences};
use serde_json::{Value, json};

use super::client::{Ask, Client, ClientArgs, ClientError};
use super::error::CliError;
use super::output::{print, printable};

pub(super) async fn diff(path: &str, from: &str, to: Option<&str>, args: &ClientArgs) -> Result<(), CliError> {
    let client = Client::from_args(args)?;
    let before = value(&client, path, Some(from)).await?;
    let after = value(&client, path, to).await?;
    let found = Differences::between(&before, &after);

    if args.json {
        let data: Vec<Value> = found.shown.into_iter().map(to_json).collect();
        return print(json!({"data": data, "more": found.more}));
    }

    if found.is_empty() {
        return print("no differences");
    }
    for difference in found.shown {
        print(printable(&line(difference)))?;
    }
    if found.more > 0 { print(format_args!("and {} more", found.more)) } else { Ok(()) }
}

/// A deleted version reads as an empty object.
async fn value(client: &Client, path: &str, at: Option<&str>) -> Result<Value, CliError> {
    let mut query = ReadQuery::default();
    query.at = at.map(str::to_owned);
    let ask = Ask::new(Method::GET, path.to_owned()).parameters(&query)?;
    match client.ask(ask).await {
        Ok(reply) => Ok(reply.body),
        Err(ClientError::Refused { status: StatusCode::GONE, .. }) => Ok(json!({})),
        Err(error) => Err(error.into()),
    }
}

fn to_json(Difference { pointer, kind, before, after }: Difference) -> Value {
    json!({"pointer": pointer, "kind": kind.word(), "before": before, "after": after})
}

fn line(difference: Difference) -> String {
    let Difference { pointer, kind, before, after } = difference;
    let pointer = if pointer.is_empty() { "(root)" } else { &pointer };
    let values: Vec<String> = [before, after].into_iter().flatten().map(|value| value.to_string()).collect();
    format!("{:<8} {pointer}  {}", kind.word(), values.join(" -> "))
}
