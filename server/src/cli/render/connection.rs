//! The client of the mirrors. It finds servers and credentials as other commands do.
//!
//! The first render waits for the writes of earlier commands, so `knot doc put` followed by `knot render` shows the
//! write on any server.

use knot_client::{Client, Error, ErrorKind, Mirror};

use super::language::{Selector, Source, TemplateDocument};
use crate::cli::causal::CausalTokens;
use crate::cli::client::{ClientArgs, ClientError, translate};
use crate::cli::error::CliError;
use crate::cli::local::Local;
use crate::cli::output::printable;
use crate::cli::sessions::saved_session;

const LOGIN_HINT: &str = "pass a valid API token with --token or KNOT_TOKEN; a login expires, and an admin token is valid only on its own server";

pub(super) struct Connection {
    client: Client,
    causal_tokens: CausalTokens,
}

impl Connection {
    pub(super) fn new(args: &ClientArgs) -> Result<Self, ClientError> {
        let args = args.or_last_login();
        let local = Local::from_args(&args)?;
        let routing = args.routing(&local)?;
        let endpoints = routing.endpoints.clone();
        let builder = Client::builder().servers(endpoints.iter().map(|endpoint| &endpoint.url));
        let mut client = builder.routing(routing).build().map_err(translate)?;

        for endpoint in &endpoints {
            let token = match args.token.clone().or_else(|| saved_session(&endpoint.url)) {
                None => local.admin_token_for(&args, endpoint)?,
                token => token,
            };
            if let Some(token) = token {
                client = client.with_token_for(&endpoint.server, &token).map_err(translate)?;
            }
        }

        let causal_tokens = CausalTokens::load(endpoints.iter().map(|endpoint| endpoint.url.as_str()));
        client.import_causal_token(&causal_tokens.current());
        Ok(Self { client, causal_tokens })
    }

    /// Opens a mirror. Each retry gives up a causal token, so the loop ends.
    pub(super) async fn open(&self, source: &Source) -> Result<Mirror<TemplateDocument>, Error> {
        let mut collection = self.client.collection(&source.collection);
        if let Some(zone) = &source.zone {
            collection = collection.in_zone(zone);
        }

        loop {
            let builder = match &source.selector {
                Selector::Key(key) => collection.mirror_key(key),
                Selector::Query(query) => collection.mirror(query),
            };
            match builder.await {
                Ok(mirror) => return Ok(mirror),
                Err(error) => self.prepare_retry(error)?,
            }
        }
    }

    /// Gives up the causal token that has caused `error`, so that a retry can succeed. Fails if the error is final.
    fn prepare_retry(&self, error: Error) -> Result<(), Error> {
        if self.client.causal_token().is_empty() || !is_about_causal_token(&error) {
            return Err(error);
        }

        self.stop_awaiting_writes();
        if self.causal_tokens.drop_token_of_other_url() {
            // The latest write went to another URL, which may belong to another cluster.
            self.client.import_causal_token(&self.causal_tokens.current());
        } else if error.kind() == ErrorKind::Behind {
            // The writes may never arrive, so only one attempt fails for them.
            self.causal_tokens.forget();
            return Err(error);
        }
        Ok(())
    }

    /// Drops the client's causal token. A restore may lose its writes later, and a watch would then wait for ever.
    pub(super) fn stop_awaiting_writes(&self) {
        self.client.drop_causal_token();
    }

    /// Drops the causal token if `error` shows that it keeps a mirror from reconnecting.
    pub(super) fn give_up_writes_after(&self, error: &Error) {
        if is_about_causal_token(error) {
            self.stop_awaiting_writes();
        }
    }
}

fn is_about_causal_token(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Behind | ErrorKind::InvalidCausalToken)
}

/// Converts the error of a mirror into the CLI's.
pub(super) fn explain(error: Error) -> CliError {
    if matches!(error, Error::Incomplete { .. } | Error::TooLarge { .. } | Error::Interrupted { .. }) {
        return CliError::NotSo(printable(&error.to_string()));
    }

    let needs_login = error.kind() == ErrorKind::Unauthenticated;
    let mut error = translate(error);
    if needs_login && let ClientError::Refused { hint, .. } = &mut error {
        *hint = Some(LOGIN_HINT.to_owned());
    }
    error.into()
}
