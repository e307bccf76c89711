//! The ways in which a command gets a session, for `knot login` and `knot leaf connect`.

use std::io::{self, BufRead, IsTerminal, Read};
use std::process::{Command, Stdio};
use std::time::Duration;

use knot_api::auth::{LoggedIn, PasswordLogin};
use knot_api::sign_on::{SignOnBegun, SignOnFinish, SignOnRequest};
use knot_api::{SecretText, build};
use knot_oidc::Url;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::cli::client::ClientError;
use crate::cli::error::CliError;
use crate::cli::output::printable;
use crate::cli::password::ask_code;

const SIGN_ON_TIMEOUT: Duration = Duration::from_secs(900);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const INPUT_BYTES_MAX: u64 = 64 << 10;
/// Browsers open connections that they never use.
const CONNECTIONS_MAX: usize = 32;
const LAST_PAGE: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nConnection: close\r\n\r\n\
    Your terminal shows the result. You can close this page.\n";

/// A server that takes requests without credentials.
pub(in crate::cli) trait LoginServer {
    async fn post<T: DeserializeOwned + Clone>(&self, path: &str, body: &impl Serialize) -> Result<T, CliError>;
}

/// Asks for the code of a second factor if the server does.
pub(in crate::cli) async fn with_password(
    server: &impl LoginServer,
    name: &str,
    password: SecretText,
) -> Result<LoggedIn, CliError> {
    let request = |code| build!(PasswordLogin { email: name.to_owned(), password: password.clone(), code });
    post_with_code(server, "/api/auth", request).await
}

/// Posts a request without the code of a second factor, and again with one if the server asks for it.
pub(in crate::cli) async fn post_with_code<T: DeserializeOwned + Clone, B: Serialize>(
    server: &impl LoginServer,
    path: &str,
    request: impl Fn(Option<SecretText>) -> B,
) -> Result<T, CliError> {
    match server.post(path, &request(None)).await {
        Err(CliError::Client(ClientError::NeedsCode)) => {
            server.post(path, &request(Some(ask_code("Code or recovery code")?))).await
        }
        outcome => outcome,
    }
}

/// The browser brings the provider's code to a port on loopback. From another machine, the user pastes it. With `link`,
/// the login links the account that has this password.
pub(in crate::cli) async fn with_sign_on(
    server: &impl LoginServer,
    link: Option<PasswordLogin>,
) -> Result<LoggedIn, CliError> {
    let listener = TcpListener::bind("127.0.0.1:0").await.map_err(cannot_listen)?;
    let return_to = format!("http://{}/", listener.local_addr().map_err(cannot_listen)?);
    let request = |code| {
        let link =
            link.clone().map(|PasswordLogin { email, password, .. }| build!(PasswordLogin { email, password, code }));
        build!(SignOnRequest { return_to: return_to.clone(), link })
    };
    let SignOnBegun { url, state, secret, .. } = post_with_code(server, "/api/auth/sso", request).await?;

    eprintln!("Log in at this address:\n{}", printable(&url));
    eprintln!("If your browser runs on another machine, paste the code from its last page here.");
    open_browser(&url);

    let code = tokio::select! {
        code = returned_code(&listener, &state) => code?,
        Ok(code) = pasted_code() => code,
        () = sleep(SIGN_ON_TIMEOUT) => return Err(denied("the login was not finished in time".to_owned())),
    };
    server.post("/api/auth/sso/finish", &build!(SignOnFinish { secret, code: SecretText::new(code) })).await
}

/// Opens `url`, but only on a terminal and only if it is a web page. A failure leaves the user with the printed
/// address.
fn open_browser(url: &str) {
    if io::stderr().is_terminal() && ["https://", "http://"].iter().any(|scheme| url.starts_with(scheme)) {
        let opener = if std::env::consts::OS == "macos" { "open" } else { "xdg-open" };
        let _ = Command::new(opener).arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    }
}

/// Reads a code from standard input. It uses a thread of its own, because the runtime would wait for a blocked read
/// when the command ends.
fn pasted_code() -> oneshot::Receiver<String> {
    let (sender, receiver) = oneshot::channel();
    std::thread::spawn(move || {
        let mut lines = io::stdin().lock().take(INPUT_BYTES_MAX).lines().map_while(Result::ok);
        if let Some(line) = lines.find(|line| !line.trim().is_empty()) {
            let _ = sender.send(line.trim().to_owned());
        }
    });
    receiver
}

/// Serves the browser's requests until one brings the outcome of this login.
async fn returned_code(listener: &TcpListener, state: &str) -> Result<String, CliError> {
    let mut requests = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if requests.len() < CONNECTIONS_MAX => {
                let (stream, _) = accepted.map_err(cannot_listen)?;
                requests.spawn(timeout(REQUEST_TIMEOUT, answer(stream, state.to_owned())));
            }
            Some(answered) = requests.join_next() => if let Ok(Ok(Some(outcome))) = answered {
                return outcome.map_err(|why| denied(format!("the identity provider has refused the login: {why}")));
            },
        }
    }
}

/// Answers one request, and returns its code or the provider's error. Returns `None` for a request that does not belong
/// to this login.
async fn answer(mut stream: TcpStream, state: String) -> Option<Result<String, String>> {
    let mut lines = BufReader::new((&mut stream).take(INPUT_BYTES_MAX)).lines();
    let first = lines.next_line().await.ok()??;
    // Only the request line matters, so the headers are skipped.
    while !lines.next_line().await.ok()??.is_empty() {}

    let url = Url::parse(&format!("http://127.0.0.1{}", first.split(' ').nth(1)?)).ok()?;
    let parameter = |wanted| url.query_pairs().find(|(name, _)| name == wanted).map(|(_, value)| value.into_owned());
    // Any local program or web page can reach this port. The state shows that the request belongs to this login.
    if parameter("state")? != state {
        return None;
    }

    let _ = stream.write_all(LAST_PAGE.as_bytes()).await;
    Some(parameter("code").ok_or_else(|| printable(&parameter("error").unwrap_or_default())))
}

fn denied(error: String) -> CliError {
    ClientError::Refused { status: hyper::StatusCode::FORBIDDEN, error, hint: None }.into()
}

fn cannot_listen(source: io::Error) -> CliError {
    CliError::Io { what: "cannot listen for the browser on 127.0.0.1".to_owned(), source }
}
