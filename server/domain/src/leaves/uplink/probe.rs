//! Tests a server and a token without being a leaf. These connections send no report, so the cluster lists no leaf.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::connection::{Connection, Dial};
use crate::accounts::Secret;
use crate::leaves::link::{HEARTBEAT, timed_out};
use crate::leaves::selection::Selection;
use crate::leaves::status::Problem;
use crate::leaves::wire::{PADDING, Request};

/// The outcome of [`sustain`].
#[doc(hidden)]
#[derive(Debug)]
pub enum Sustained {
    /// All bytes reached the origin and came back.
    BothWays,
    /// The origin's release sends nothing back.
    OnlyUp,
    /// The transfer ended early: by a timeout if `has_stalled`, and otherwise by an error.
    Stopped { after_bytes: u64, has_stalled: bool },
}

/// Tests an address and a token. Returns the user's name.
pub async fn check(dial: &Dial, server: &str, token: &Secret) -> Result<String, Problem> {
    Ok(connect(dial, server, token).await?.grant.username)
}

/// Like [`check`], but sends `bytes` to the origin and back.
#[doc(hidden)]
pub async fn sustain(dial: &Dial, server: &str, token: &Secret, bytes: u64) -> Result<Sustained, Problem> {
    let mut connection = connect(dial, server, token).await?;

    let mut outcome = Sustained::BothWays;
    for _ in (0..bytes).step_by(PADDING.len()) {
        let after_bytes = connection.link.bytes_sent + connection.link.bytes_received;
        match timeout(HEARTBEAT, connection.ping_padded()).await {
            Ok(Ok(is_pong_padded)) if is_pong_padded => {}
            Ok(Ok(_)) => outcome = Sustained::OnlyUp,
            Ok(Err(ended)) => return Ok(Sustained::Stopped { after_bytes, has_stalled: ended.problem == timed_out() }),
            Err(_) => return Ok(Sustained::Stopped { after_bytes, has_stalled: true }),
        }
    }
    Ok(outcome)
}

/// Like [`check`], but keeps the connection as an idle leaf does. Returns after how long it was cut, if it was.
pub async fn hold(dial: &Dial, server: &str, token: &Secret, duration: Duration) -> Result<Option<Duration>, Problem> {
    let mut connection = connect(dial, server, token).await?;

    let began = Instant::now();
    while began.elapsed() < duration {
        let ended = async { while connection.receive().await.is_ok() {} };
        let idle = HEARTBEAT.min(duration.saturating_sub(began.elapsed()));
        if timeout(idle, ended).await.is_ok() || connection.ask(&Request::Ping).await.is_err() {
            return Ok(Some(began.elapsed()));
        }
    }
    Ok(None)
}

/// Opens a connection without a node key and without collections.
async fn connect(dial: &Dial, server: &str, token: &Secret) -> Result<Connection, Problem> {
    Connection::open(dial, server, token, [0; 32], Selection::default(), None).await.map_err(|ended| ended.problem)
}
