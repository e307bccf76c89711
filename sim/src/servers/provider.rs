//! An OpenID Connect provider that every server can reach, also during a partition.
//!
//! It has no state and no login page. A code is the claims in Base64, and the provider signs them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use aws_lc_rs::hmac;
use data_encoding::BASE64URL_NOPAD;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};

use crate::swarm::history::logins::{CLAIMS, CLIENT_ID, ISSUER};
use crate::swarm::history::revocations::{ADMITTED, GUARD};
use crate::swarm::scenario::{SESSION_S, Step, Swarm, VISITOR};

/// The host of [`ISSUER`].
pub(super) const HOST: &str = "provider.test";
pub(super) const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 80);
const SECRET: &str = "the secret of the simulated client";
const BUFFER_BYTES: usize = 8 << 10;

/// The table `[server.oidc]`. A file may not name an issuer without TLS, so [`set_issuer`] must follow.
pub(super) fn config(swarm: &Swarm) -> String {
    let mut tables: String = CLAIMS.map(|(kind, name)| format!("{kind}s.{name} = '{name}'\n")).concat();
    if swarm.steps.iter().any(Step::issues_session) {
        tables.push_str(&format!("roles.{VISITOR} = '{VISITOR}'\nsession_lifetime = '{SESSION_S}s'\n"));
    }

    format!(
        "[server.oidc]\nissuer = 'https://{HOST}'\nclient_id = '{CLIENT_ID}'\nclient_secret = '{SECRET}'\n\
         url = 'https://knot.test'\n{tables}roles.{ADMITTED} = '{ADMITTED}'\nroles.{GUARD} = '{GUARD}'\n"
    )
}

/// Replaces the issuer of the parsed settings with [`ISSUER`], which has no TLS.
pub(super) fn set_issuer(settings: &mut knot_server::config::Settings) {
    if let Some(sign_on) = &mut settings.sign_on {
        ISSUER.clone_into(&mut sign_on.registration.issuer);
    }
}

/// A connection for one request.
pub(super) fn connect() -> DuplexStream {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    tokio::spawn(serve(BufReader::new(far)));
    near
}

/// Answers one request. After any error, it closes the connection without a response.
async fn serve(mut stream: BufReader<DuplexStream>) -> Option<()> {
    // The head ends with an empty line.
    let mut head = String::new();
    while stream.read_line(&mut head).await.ok()? > "\r\n".len() {}

    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse::<u64>().ok());
    let mut form = String::new();
    (&mut stream).take(length.unwrap_or(0)).read_to_string(&mut form).await.ok()?;

    let path = head.split(' ').nth(1)?;
    let body = respond(path, &form)?.to_string();
    let response =
        format!("HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    stream.write_all(response.as_bytes()).await.ok()
}

fn respond(path: &str, form: &str) -> Option<Value> {
    match path {
        "/.well-known/openid-configuration" => Some(json!({
            "issuer": ISSUER,
            "authorization_endpoint": format!("{ISSUER}/login"),
            "token_endpoint": format!("{ISSUER}/token"),
            "jwks_uri": format!("{ISSUER}/keys"),
            "response_types_supported": ["code"],
            "subject_types_supported": ["public"],
            "id_token_signing_alg_values_supported": ["HS256"],
        })),
        "/keys" => Some(json!({ "keys": [] })),
        "/token" => {
            let claims = form.split('&').find_map(|field| field.strip_prefix("code="))?;
            let signed = format!("{}.{claims}", BASE64URL_NOPAD.encode(br#"{"alg":"HS256"}"#));
            let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()), signed.as_bytes());
            let token = format!("{signed}.{}", BASE64URL_NOPAD.encode(signature.as_ref()));
            Some(json!({ "access_token": "unused", "token_type": "Bearer", "id_token": token }))
        }
        _ => None,
    }
}
