//! Web ports: the addresses of the web applications in spaces, and the logins at those addresses.
//!
//! Each port has the origin `PORT-SPACE.DOMAIN`, to which browsers do not send knot's cookie. It has a cookie of its
//! own, the *pass*, which opens only that port, and only while the session that it came from lasts.
//!
//! ```text
//! port's origin                              knot's origin
//! no pass: sets a nonce in a cookie    --->  checks the session and the right
//! exchanges the ticket for a pass      <---  issues a ticket for that nonce
//! ```
//!
//! The nonce binds the *ticket* to one browser, so a ticket in a log or a link is useless. Tickets and passes are
//! signed with a secret of the cluster key. Any server can therefore check them, and none stores them.
//!
//! Both have the form `PAYLOAD.SIGNATURE`. The payload of a ticket is `USER.SESSION.EXPIRY`, and that of a pass
//! `USER.SESSION`. The signature also covers the port and a *purpose*, so neither is valid at another port or in place
//! of the other.
//!
//! A script cannot follow a login, so a front end has no pass for the port of its API. Each login therefore also gives
//! a *sibling pass*, a cookie for the whole domain. With it, the pages of the port call their *siblings*: the other
//! ports of the same space. The user still needs the right to open each of them.

use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use hyper::Uri;
use knot_records::audience::Audience;
use knot_spaces::record::SpaceRecord;

use super::SpacesParts;
use super::access::web_ports;
use super::admin_tokens;
use super::inside::{Entered, Entrant, EntryRights, EntryServer, StreamError};
use super::local::LocalServer;
use super::store::SpaceStore;
use crate::accounts::authentication::sessions::Sessions;
use crate::accounts::store::IndexedStore;
use crate::accounts::{AccountError, Caller, Refusal, Secret};
use crate::clock::Clock;

const SPACE_ID_CHARS: usize = 32;
const TICKET_MS: i64 = 300_000;
/// The domain of a server on loopback. Browsers resolve all names below `localhost` by themselves. They treat each name
/// directly below it as a separate site, so two ports there could share no cookie.
const LOOPBACK_DOMAIN: &str = ".knot.localhost";
/// The addresses of release 0.1.2, which keep working.
const FORMER_LOOPBACK_DOMAIN: &str = ".localhost";

/// What a pass opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PassKind {
    /// The port at which the user has logged in.
    Port,
    /// The siblings of that port, for its pages.
    Siblings,
}

impl PassKind {
    fn purpose(self) -> &'static str {
        match self {
            Self::Port => "pass",
            Self::Siblings => "sibling pass",
        }
    }
}

/// The cookies of one login.
#[derive(Debug)]
pub struct Passes {
    pub port: String,
    pub siblings: String,
}

/// One port of one space.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WebAddress {
    pub space_id: String,
    pub port: u16,
}

impl WebAddress {
    /// Reads the first label of a host name, under any domain: knot's own pages must never appear on such an origin.
    #[must_use]
    pub fn of_host(host: &str) -> Option<Self> {
        let (label, _domain) = host.split_once('.')?;
        let (port, space_id) = label.split_once('-')?;
        let is_id = space_id.len() == SPACE_ID_CHARS && space_id.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_number = !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit());
        if !is_id || !is_number {
            return None;
        }

        // The shipped proxy files pass `/metrics` for any number. No space has port 0, so too large a one gets a 404.
        Some(Self { port: port.parse().unwrap_or(0), space_id: space_id.to_ascii_lowercase() })
    }
}

/// A web application in a space.
#[derive(Clone, Debug)]
pub struct WebPort {
    /// The label from the template; may be empty.
    pub name: String,
    pub port: u16,
    /// Whether the service in the container speaks TLS.
    pub has_tls: bool,
    pub audience: Audience,
    /// Whether the owner has opened the port. The template names all others.
    pub is_own: bool,
    /// The port's origin, without a final slash. `None` if this server has no wildcard domain.
    pub origin: Option<String>,
}

impl WebPort {
    /// Whether the pages of this port may use a browser's login at another port of the space.
    ///
    /// The users of a wider audience may be able to put scripts into those pages, which must not reach further.
    #[must_use]
    pub fn may_call(&self, other: &Self) -> bool {
        self.audience <= other.audience
    }
}

/// Finds web ports, and issues and checks their tickets and passes.
pub struct WebPorts {
    store: Arc<IndexedStore>,
    clock: Arc<Clock>,
    sessions: Arc<Sessions>,
    local: Arc<LocalServer>,
    records: Arc<SpaceStore>,
    rights: Arc<EntryRights>,
    entry_server: Arc<EntryServer>,
    /// What stands before and after the label in an origin.
    affixes: Option<(String, String)>,
    /// Signs on a server without a cluster key. It lasts until the server restarts.
    own_secret: OnceLock<[u8; 32]>,
}

impl fmt::Debug for WebPorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebPorts").field("affixes", &self.affixes).finish_non_exhaustive()
    }
}

impl WebPorts {
    pub(super) fn new(
        parts: &SpacesParts,
        local: &Arc<LocalServer>,
        records: &Arc<SpaceStore>,
        rights: &Arc<EntryRights>,
        entry_server: &Arc<EntryServer>,
    ) -> Self {
        Self {
            store: parts.store.clone(),
            clock: parts.clock.clone(),
            sessions: parts.sessions.clone(),
            local: local.clone(),
            records: records.clone(),
            rights: rights.clone(),
            entry_server: entry_server.clone(),
            affixes: affixes(local.url(), ""),
            own_secret: OnceLock::new(),
        }
    }

    pub(super) fn with_domain(self, wildcard_domain: &str) -> Self {
        Self { affixes: affixes(self.local.url(), wildcard_domain), ..self }
    }

    /// The web ports of a space. It checks no right.
    #[must_use]
    pub fn of(&self, record: &SpaceRecord) -> Vec<WebPort> {
        let mut ports = web_ports(&self.store.directory(), record);
        for web_port in &mut ports {
            web_port.origin = self.origin(&WebAddress { space_id: record.id.clone(), port: web_port.port });
        }
        ports
    }

    /// The domain that all ports share, as a cookie names it.
    #[must_use]
    pub fn cookie_domain(&self) -> Option<&str> {
        let (_, suffix) = self.affixes.as_ref()?;
        let (_, domain) = suffix.split_once('.')?;
        domain.split(':').next()
    }

    #[must_use]
    pub fn origin(&self, WebAddress { space_id, port }: &WebAddress) -> Option<String> {
        self.affixes.as_ref().map(|(scheme, domain)| format!("{scheme}://{port}-{space_id}{domain}"))
    }

    /// The origin that release 0.1.2 gave the port, if that was another.
    #[must_use]
    pub fn former_origin(&self, address: &WebAddress) -> Option<String> {
        let origin = self.origin(address)?;
        let (before, after) = origin.split_once(LOOPBACK_DOMAIN)?;
        let is_whole_domain = before.ends_with(&address.space_id) && !after.starts_with('.');
        is_whole_domain.then(|| format!("{before}{FORMER_LOOPBACK_DOMAIN}{after}"))
    }

    /// The web port at an address. It checks no right.
    pub async fn find(&self, address: &WebAddress) -> Result<WebPort, AccountError> {
        self.store.ready().await?;
        let (record, _) = self.records.accessible(&Caller::machine(), &address.space_id).await?;
        let found = self.of(&record).into_iter().find(|web_port| web_port.port == address.port);
        Ok(found.ok_or(Refusal::Unknown("web port"))?)
    }

    /// Fails unless the caller may open the port. `by` is `None` for a visitor without a login.
    pub async fn check(&self, by: Option<&Caller>, address: &WebAddress) -> Result<(), AccountError> {
        self.rights.admit_to_port(by, &address.space_id, address.port).await.map(drop)
    }

    /// Opens a stream to the port. While the stream is open, repeat [`WebPorts::check`].
    pub async fn connect(&self, by: Option<&Entrant>, address: &WebAddress) -> Result<Entered, StreamError> {
        self.entry_server.enter_port(by, &address.space_id, address.port).await
    }

    /// The space's page on knot's own origin.
    #[must_use]
    pub fn space_page(&self, address: &WebAddress) -> String {
        format!("{}/spaces/{}", self.local.url().trim_end_matches('/'), address.space_id)
    }

    /// The page that issues tickets.
    #[must_use]
    pub fn login_page(&self, address: &WebAddress) -> String {
        format!("{}/web/{}", self.space_page(address), address.port)
    }

    /// Whether `token` is, or may be, the admin token of another server.
    pub async fn is_foreign_admin_token(&self, token: &Secret) -> Result<bool, AccountError> {
        Ok(admin_tokens::is_of_other_server(&self.store, self.local.node_id(), token).await?)
    }

    #[must_use]
    pub fn fresh_nonce(&self) -> String {
        self.store.fresh_id()
    }

    /// Checks the right, writes the audit entry, and issues a ticket for the browser with this nonce.
    pub async fn ticket(&self, by: &Caller, address: &WebAddress, nonce: &str) -> Result<String, AccountError> {
        let (user, session) = by.user().zip(by.session()).ok_or(Refusal::NeedsUser)?;
        self.audit(by, address).await?;
        let payload = format!("{user}.{session}.{}", self.clock.now() + TICKET_MS);
        self.sign(&payload, address, &format!("ticket {nonce}")).await
    }

    /// Audits that the caller has opened the port. Fails unless the caller may do so.
    pub async fn audit(&self, by: &Caller, address: &WebAddress) -> Result<(), AccountError> {
        let record = self.rights.admit_to_port(Some(by), &address.space_id, address.port).await?;
        let details = format!("opened web port {} of the space {}", address.port, record.name);
        self.records.audit(by, "space.enter", details, &record).await;
        Ok(())
    }

    /// The passes for a valid ticket.
    pub async fn redeem(
        &self,
        ticket: &str,
        address: &WebAddress,
        nonce: &str,
    ) -> Result<Option<Passes>, AccountError> {
        let Some(payload) = self.verify(ticket, address, &format!("ticket {nonce}")).await? else { return Ok(None) };
        let Some((user_and_session, expiry)) = payload.rsplit_once('.') else { return Ok(None) };

        let is_fresh = expiry.parse().is_ok_and(|expiry: i64| self.clock.now() < expiry);
        if !is_fresh {
            return Ok(None);
        }

        let port = self.sign(user_and_session, address, PassKind::Port.purpose()).await?;
        let siblings = self.sign(user_and_session, address, PassKind::Siblings.purpose()).await?;
        Ok(Some(Passes { port, siblings }))
    }

    /// The user of a valid pass from a login at `address`.
    pub async fn holder(
        &self,
        pass: &str,
        kind: PassKind,
        address: &WebAddress,
    ) -> Result<Option<Caller>, AccountError> {
        match self.verify(pass, address, kind.purpose()).await?.and_then(|payload| payload.split_once('.')) {
            Some((user, session)) => self.sessions.caller_of(user, session).await,
            None => Ok(None),
        }
    }

    async fn sign(&self, payload: &str, address: &WebAddress, purpose: &str) -> Result<String, AccountError> {
        Ok(format!("{payload}.{}", self.signatures(payload, address, purpose).await?[0]))
    }

    /// Returns the payload if its signature is valid.
    async fn verify<'a>(
        &self,
        signed: &'a str,
        address: &WebAddress,
        purpose: &str,
    ) -> Result<Option<&'a str>, AccountError> {
        let (payload, signature) = signed.rsplit_once('.').unwrap_or_default();
        let Ok(signature) = blake3::Hash::from_hex(signature) else { return Ok(None) };
        // Hashes are compared in constant time.
        let is_valid = self.signatures(payload, address, purpose).await?.contains(&signature);
        Ok(is_valid.then_some(payload))
    }

    /// The valid signatures of a payload: one for each cluster key, primary first, and at least one.
    async fn signatures(
        &self,
        payload: &str,
        address: &WebAddress,
        purpose: &str,
    ) -> Result<Vec<blake3::Hash>, AccountError> {
        let shared = self.store.handle().query(|engine, _| engine.derive_secrets("web ports")).await?;
        let message = serde_json::json!([purpose, address.space_id, address.port, payload]).to_string();
        if shared.is_empty() {
            let secret = self.own_secret.get_or_init(|| self.store.fresh_key());
            return Ok(vec![blake3::keyed_hash(secret, message.as_bytes())]);
        }
        Ok(shared.iter().map(|(_, secret)| blake3::keyed_hash(secret, message.as_bytes())).collect())
    }
}

/// The scheme, and the domain with its port. `None` if the server has no domain for web ports.
fn affixes(url: &str, wildcard_domain: &str) -> Option<(String, String)> {
    let url: Uri = url.parse().ok()?;
    let scheme = url.scheme_str()?;
    let host = url.host()?.trim_matches(['[', ']']);

    let is_loopback = host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback());
    let domain = match wildcard_domain {
        "" if is_loopback => LOOPBACK_DOMAIN,
        "" => return None,
        domain => domain,
    };
    let (name, port) = match domain.split_once(':') {
        Some((name, port)) => (name, port.parse::<u16>().ok()),
        None => (domain, url.port_u16()),
    };

    // A browser writes an origin in lower case, and without the scheme's default port.
    let name = name.to_ascii_lowercase();
    let suffix = match (scheme, port) {
        (_, None) | ("http", Some(80)) | ("https", Some(443)) => name,
        (_, Some(port)) => format!("{name}:{port}"),
    };
    Some((scheme.to_owned(), suffix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_origin_is_written_as_a_browser_sends_it() {
        for (url, domain, origin) in [
            ("http://127.0.0.1:3000", "", Some("http://X.knot.localhost:3000")),
            ("https://knot.example", "", None),
            ("https://knot.example", ".Spaces.example", Some("https://X.spaces.example")),
            ("https://knot.example:3000", ".spaces.example", Some("https://X.spaces.example:3000")),
            ("https://knot.example:3000", ".spaces.example:443", Some("https://X.spaces.example")),
        ] {
            assert_eq!(affixes(url, domain).map(|(scheme, domain)| format!("{scheme}://X{domain}")).as_deref(), origin);
        }
    }
}
