//! What the workloads of accounts and of spaces have seen.
//!
//! A *call* is one request about a user, a token or a space. A *view* is what one server shows after the faults. Each
//! start of a space has a new *generation*, and its *host* is the server that runs it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use knot_engine::Instant;
use serde_json::Value;

use crate::harness::{ContainerEvent, rows};
use crate::swarm::scenario::{Step, Swarm, Verb};

/// The id of the role Admin.
pub(crate) const ADMIN_ROLE: &str = "00000000000000000000000000000000";
/// The fields of a user that `change_user` sets.
pub(crate) const USER_FIELDS: [&str; 3] = ["zone", "github_username", "preferred_shell"];
/// The web ports of every space.
pub(crate) const WEB_PORTS: [u16; 2] = [80, 81];

/// The requests of both workloads, and the final views.
#[derive(Debug, Default)]
pub(crate) struct Administration {
    /// All requests, in the order of sending.
    pub(crate) calls: Vec<Call>,
    /// The containers that servers have started.
    pub(crate) starts: Vec<ContainerEvent>,
    /// The containers that a step has removed after their servers had reported them as running.
    pub(crate) removals: Vec<ContainerEvent>,
    /// `None` unless the run has reached the end of its audit.
    pub(crate) end: Option<FinalViews>,
}

/// One request and its response.
#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) step: Step,
    /// The id of the user, token or space. It is empty for a creation whose id the client has not learned.
    pub(crate) id: String,
    pub(crate) request: Value,
    pub(crate) sent: Instant,
    /// The time and the status of the response. After a lost response or a server error it is `None`, and the request
    /// may take effect at any time.
    pub(crate) answered: Option<(Instant, u16)>,
    pub(crate) response: Value,
}

/// The last views that the audit has read.
#[derive(Debug, Default)]
pub(crate) struct FinalViews {
    pub(crate) accounts: Views<AccountsView>,
    /// The spaces whose creation a server has acknowledged, by id.
    pub(crate) spaces: BTreeMap<String, FinalSpace>,
    /// The names of the documents with unplaced edits.
    pub(crate) listed: BTreeSet<String>,
}

/// What each server shows, or why it has not answered.
pub(crate) type Views<T> = BTreeMap<usize, Result<T, String>>;

/// What one server shows of the accounts.
#[derive(Debug, PartialEq)]
pub(crate) struct AccountsView {
    /// The records of the workload's users, and of all administrators.
    pub(crate) users: Vec<Value>,
    /// The ids of the revoked tokens that the server accepts.
    pub(crate) accepted_tokens: BTreeSet<String>,
}

/// A space on the servers, and in their container runtimes.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct FinalSpace {
    /// A view is `None` if the server has no such space.
    pub(crate) views: Views<Option<SpaceView>>,
    /// The server and the generation of each running container.
    pub(crate) running: Vec<(usize, u64)>,
    /// The servers with a container or a volume of the space.
    pub(crate) holders: Vec<usize>,
}

/// What one server shows of a space.
#[derive(Debug, PartialEq)]
pub(crate) struct SpaceView {
    pub(crate) state: String,
    /// The host's name, or its id if this server has never met it.
    pub(crate) host: String,
    pub(crate) generation: u64,
    /// The audience of each of the [`WEB_PORTS`].
    pub(crate) audiences: Vec<String>,
}

impl Administration {
    pub(crate) fn calls_to(&self, verb: Verb) -> impl Iterator<Item = &Call> {
        self.calls.iter().filter(move |call| call.step.action == verb)
    }

    /// The calls with this action that concern one user, token or space.
    pub(crate) fn calls_about(&self, verb: Verb, id: &str) -> Vec<&Call> {
        self.calls_to(verb).filter(|call| call.id == id).collect()
    }

    /// The first such call that a server has acknowledged. A repeated deletion or demotion may write nothing.
    pub(crate) fn first_accepted(&self, verb: Verb, id: &str) -> Option<&Call> {
        self.calls_to(verb).filter(|call| call.id == id && call.is_accepted()).min_by_key(|call| call.answered)
    }
}

impl Call {
    pub(crate) fn is_accepted(&self) -> bool {
        matches!(self.answered, Some((_, 200..300)))
    }

    /// When the server acknowledged the request, if it did.
    pub(crate) fn accepted_at(&self) -> Option<Instant> {
        if let Some((at, 200..300)) = self.answered { Some(at) } else { None }
    }

    /// Names the call in a violation or in the log.
    pub(crate) fn name(&self) -> String {
        format!("{} of {} ({})", self.step.action.name(), self.step.key, self.id)
    }
}

impl AccountsView {
    pub(crate) fn user(&self, id: &str) -> Option<&Value> {
        self.users.iter().find(|user| user["user_id"] == id)
    }

    pub(crate) fn has_unique_names(&self) -> bool {
        let names: BTreeSet<String> =
            self.users.iter().map(|user| user["username"].to_string().to_lowercase()).collect();
        names.len() == self.users.len()
    }
}

impl FinalSpace {
    /// Whether the servers and their runtimes have no work left for this space.
    pub(crate) fn is_settled(&self, swarm: &Swarm) -> bool {
        match agreed(&self.views) {
            Ok(Some(view)) => (!view.awaits_host() || view.is_host_gone(swarm)) && self.runs_as(view, swarm),
            Ok(None) => self.holders.is_empty(),
            Err(_) => self.is_host_gone(swarm),
        }
    }

    /// Whether each server shows the space on a host that is gone, or not at all.
    pub(crate) fn is_host_gone(&self, swarm: &Swarm) -> bool {
        self.views.values().all(|view| match view {
            Ok(Some(view)) => view.is_host_gone(swarm),
            Ok(None) => true,
            Err(_) => false,
        })
    }

    /// A running space has one running container, of its generation and on its host. Any other space has none.
    pub(crate) fn runs_as(&self, view: &SpaceView, swarm: &Swarm) -> bool {
        match view.living_host(swarm) {
            Some(host) if view.state == "running" => self.running == [(host, view.generation)],
            Some(_) | None => self.running.is_empty(),
        }
    }
}

impl SpaceView {
    pub(crate) fn awaits_host(&self) -> bool {
        matches!(self.state.as_str(), "pending" | "starting" | "stopping" | "deleting")
    }

    /// Whether the host is unknown or dead, or its name can stand for a member that was replaced.
    pub(crate) fn is_host_gone(&self, swarm: &Swarm) -> bool {
        self.living_host(swarm).is_none_or(|host| swarm.replaces(host))
    }

    fn living_host(&self, swarm: &Swarm) -> Option<usize> {
        swarm.living_servers().into_iter().find(|node| swarm.scenario.nodes[*node].name == self.host)
    }
}

/// The view that all servers share, or the first difference.
pub(crate) fn agreed<T: Debug + PartialEq>(views: &Views<T>) -> Result<&T, String> {
    let Some((first, known)) = views.first_key_value() else { return Err("no server is left".to_owned()) };
    if let Some((node, other)) = views.iter().find(|(_, other)| *other != known) {
        return Err(format!("n{first} shows {known:?}, and n{node} shows {other:?}"));
    }
    known.as_ref().map_err(String::clone)
}

/// A user's name without the suffix after `~`, which the loser of a conflict gets.
pub(crate) fn requested_name(user: &Value) -> &str {
    user["username"].as_str().and_then(|name| name.split('~').next()).unwrap_or_default()
}

pub(crate) fn is_administrator(user: &Value) -> bool {
    user["active"] == true && rows(&user["roles"]).any(|role| role == ADMIN_ROLE)
}
