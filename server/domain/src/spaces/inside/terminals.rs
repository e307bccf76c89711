//! Terminals that outlive their connection.
//!
//! The hosting server keeps the shell and its recent output, so a client can resume it through any entry server.
//!
//! ```text
//! new --> attached --the connection ends--> detached --KEPT_FOR passes, or the login ends--> hung up
//!          |   ^  ^-----a client resumes it-----'
//!          '---' another client of the same user takes over
//! ```
//!
//! A terminal belongs to one *visitor*: a user in one space, with the API token if there is one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use knot_api::inside::{Event, Reason};
use knot_spaces::inside::{Chunk, Output};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::StreamError;
use super::replay::Replay;

const KEPT_FOR: Duration = Duration::from_secs(8 * 3_600);
const TERMINALS_MAX: usize = 512;
const TERMINALS_A_USER_MAX: usize = 32;
const WAITING_CLIENTS_MAX: usize = 4;

/// Identifies a terminal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    user_id: String,
    /// The visitor's tag. It stands for the space and the API token, and marks all processes of the terminal, so no
    /// other visitor may resume it.
    visitor: String,
    name: String,
}

impl Key {
    fn new(user_id: &str, visitor: &str, name: String) -> Self {
        Self { user_id: user_id.to_owned(), visitor: visitor.to_owned(), name }
    }
}

type Table<C> = BTreeMap<Key, Entry<C>>;

/// The way to a terminal for the clients that resume it.
struct Entry<C> {
    clients: mpsc::Sender<C>,
    detached_at: Option<Instant>,
}

/// The terminals of this server, which pass clients of the type `C` to each other.
pub(super) struct Terminals<C>(Arc<Mutex<Table<C>>>);

/// What has become of a client that asked for a terminal.
pub(super) enum Joined<C> {
    /// An existing terminal has taken the client.
    Resumed,
    /// The terminal is new, and the caller starts its shell.
    New(C, Terminal<C>),
    Refused(C, StreamError),
}

/// The terminal as the task of its shell holds it. Clients can resume it until it is dropped.
pub(super) struct Terminal<C> {
    table: Arc<Mutex<Table<C>>>,
    key: Key,
    clients: mpsc::Receiver<C>,
    recent: Arc<Mutex<Replay>>,
}

impl<C> Default for Terminals<C> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<C> Terminals<C> {
    /// Passes the client to the terminal with this name, or creates that terminal.
    pub(super) fn join(&self, visitor: &str, user_id: &str, name: Option<String>, client: C) -> Joined<C> {
        let mut table = locked(&self.0);
        let name = name.unwrap_or_else(|| Self::default_name(&table, user_id, visitor));
        let key = Key::new(user_id, visitor, name);
        let refused = |client, why: String| Joined::Refused(client, StreamError::new(Reason::TooMany, why));

        if let Some(entry) = table.get_mut(&key) {
            entry.detached_at = None;
            return match entry.clients.try_send(client) {
                Ok(()) => Joined::Resumed,
                Err(full) => refused(full.into_inner(), "other windows are resuming this terminal".to_owned()),
            };
        }

        let own = table.keys().filter(|key| key.user_id == user_id).count();
        if own >= TERMINALS_A_USER_MAX || table.len() >= TERMINALS_MAX {
            let limits = format!("{TERMINALS_A_USER_MAX} terminals of a user, and {TERMINALS_MAX} in all");
            return refused(client, format!("a server keeps {limits}; end some with `exit`"));
        }

        let (sender, clients) = mpsc::channel(WAITING_CLIENTS_MAX);
        table.insert(key.clone(), Entry { clients: sender, detached_at: None });
        Joined::New(client, Terminal { table: self.0.clone(), key, clients, recent: Arc::default() })
    }

    /// The name of the visitor's terminal that was detached last, or else the lowest free number.
    fn default_name(table: &Table<C>, user_id: &str, visitor: &str) -> String {
        let own = table.iter().filter(|(key, _)| key.user_id == user_id && key.visitor == visitor);
        let detached = own.filter_map(|(key, entry)| Some((entry.detached_at?, &key.name)));
        if let Some((_, name)) = detached.max() {
            return name.clone();
        }

        let mut numbers = (1..=TERMINALS_MAX).map(|number| number.to_string());
        numbers.find(|name| !table.contains_key(&Key::new(user_id, visitor, name.clone()))).unwrap_or_default()
    }
}

impl<C> Terminal<C> {
    /// Keeps the end of what passes through the returned output.
    pub(super) fn record(&self, output: Output) -> Output {
        let recent = self.recent.clone();
        let recorded = output.inspect_ok(move |chunk| {
            let Chunk::Stdout(data) = chunk else { return };
            locked(&recent).push(data);
        });
        recorded.fuse().boxed()
    }

    pub(super) fn recent_output(&self) -> Vec<u8> {
        locked(&self.recent).bytes()
    }

    /// Marks the terminal as attached, and returns the event that tells its client.
    pub(super) fn attached(&self, is_new: bool) -> Event {
        self.set_detached_at(None);
        Event::Attached { name: self.key.name.clone(), is_new }
    }

    pub(super) async fn next_client(&mut self) -> Option<C> {
        self.clients.recv().await
    }

    /// Detaches the terminal and waits for its next client. It reads the output meanwhile, so that the programs go on,
    /// and reports each piece. `None` if the shell ends, or no client comes in time.
    pub(super) async fn await_client(&mut self, output: &mut Output, on_output: impl Fn()) -> Option<C> {
        self.set_detached_at(Some(Instant::now()));
        tokio::select! {
            client = timeout(KEPT_FOR, self.clients.recv()) => client.ok()?,
            () = async { while let Ok(Some(_)) = output.try_next().await { on_output() } } => None,
        }
    }

    fn set_detached_at(&self, at: Option<Instant>) {
        if let Some(entry) = locked(&self.table).get_mut(&self.key) {
            entry.detached_at = at;
        }
    }
}

impl<C> Drop for Terminal<C> {
    fn drop(&mut self) {
        locked(&self.table).remove(&self.key);
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_terminal_belongs_to_one_user_in_one_space() {
        let (terminals, name) = (Terminals::default(), || Some("1".to_owned()));
        let own: Vec<_> = (0..TERMINALS_A_USER_MAX).map(|_| terminals.join("web", "ann", None, ())).collect();
        assert!(own.iter().all(|joined| matches!(joined, Joined::New(..))));
        assert!(matches!(terminals.join("web", "ann", name(), ()), Joined::Resumed));
        assert!(matches!(terminals.join("web", "bob", name(), ()), Joined::New(..)));
        assert!(matches!(terminals.join("db", "ann", name(), ()), Joined::Refused(..)));
        drop(own);
        assert!(matches!(terminals.join("web", "ann", name(), ()), Joined::New(..)));
    }
}
