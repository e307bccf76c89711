//! Sends one request at a time, and collects the hub's announcements.

use std::sync::Arc;
use std::time::Duration;

use knot_engine::ClusterId;
use knot_engine::documents::DocumentId;
use knot_node::net::{BoxedFuture, BoxedStream};
use tokio::time::timeout;

use crate::accounts::Secret;
use crate::leaves::link::{Link, MESSAGE_BYTES_MAX, timed_out};
use crate::leaves::selection::Selection;
use crate::leaves::status::Problem;
use crate::leaves::wire::{Credential, FromHub, Grant, Hello, Request, Response, VERSION};

const OPEN_TIMEOUT: Duration = Duration::from_secs(15);
const CHANGED_MAX: usize = 16_384;

/// Opens a stream to the server with this base URL.
pub type Dial = Arc<dyn Fn(String) -> BoxedFuture<'static, Result<BoxedStream, Problem>> + Send + Sync>;

pub(super) struct Connection {
    pub(super) link: Link,
    pub(super) grant: Grant,
    pub(super) is_grant_new: bool,
    pub(super) changed: Vec<(DocumentId, Option<u64>)>,
    pub(super) must_compare: bool,
    /// The hub announces nothing more before the next request.
    pub(super) owes_request: bool,
}

pub(super) struct Ended {
    pub(super) problem: Problem,
    pub(super) cluster: Option<ClusterId>,
    pub(super) signs_out: bool,
}

impl<T: Into<Problem>> From<T> for Ended {
    fn from(problem: T) -> Self {
        Self { problem: problem.into(), cluster: None, signs_out: false }
    }
}

impl Connection {
    pub(super) async fn open(
        dial: &Dial,
        server: &str,
        token: &Secret,
        public: [u8; 32],
        collections: Selection,
    ) -> Result<Self, Ended> {
        let hello = Hello { version: VERSION, token: Credential(token.reveal().to_owned()), public, collections };
        let open = async {
            let mut link = Link::new(dial(server.to_owned()).await?);
            link.send(&hello).await?;
            match link.receive(MESSAGE_BYTES_MAX).await? {
                FromHub::Grant(grant) => Ok(Self {
                    link,
                    grant,
                    is_grant_new: true,
                    changed: Vec::new(),
                    must_compare: true,
                    owes_request: false,
                }),
                FromHub::Denied { problem, cluster, signs_out } => {
                    Err(Ended { problem, cluster: Some(cluster), signs_out })
                }
                FromHub::Changed(_) | FromHub::Lagged | FromHub::Response(_) => Err(unexpected()),
            }
        };
        timeout(OPEN_TIMEOUT, open).await.map_err(|_| timed_out())?
    }

    pub(super) async fn ask(&mut self, request: &Request) -> Result<Response, Ended> {
        self.link.send(request).await?;
        loop {
            if let Some(response) = self.receive().await? {
                self.owes_request = false;
                return Ok(response);
            }
        }
    }

    /// Cancel safe.
    pub(super) async fn receive(&mut self) -> Result<Option<Response>, Ended> {
        match self.link.receive(MESSAGE_BYTES_MAX).await? {
            FromHub::Response(response) => return Ok(Some(response)),
            FromHub::Denied { problem, cluster, signs_out } => {
                return Err(Ended { problem, cluster: Some(cluster), signs_out });
            }
            FromHub::Grant(grant) => {
                self.must_compare |= grant.may_read != self.grant.may_read;
                (self.grant, self.is_grant_new) = (grant, true);
            }
            FromHub::Changed(changed) if self.changed.len() < CHANGED_MAX => {
                self.changed.extend(changed);
                self.owes_request = true;
            }
            FromHub::Changed(_) | FromHub::Lagged => (self.must_compare, self.owes_request) = (true, true),
        }
        Ok(None)
    }
}

pub(super) fn unexpected() -> Ended {
    Problem::Protocol("unexpected message".to_owned()).into()
}
