//! Validates a swarm's scenario, and refuses what the checkers cannot judge.
//!
//! A *mark* is the number of an edit. The edit leaves it in its document, so a value shows which edits it holds.
//!
//! Each workload has its own documents: *ledgers* only grow; *leases* expire unless a client renews them; *notes* hold
//! secrets that rights protect; *shelves* have a schema and a quota. The step `stock` writes to a shelf. The step
//! `brief` writes a secret into a group's template.

use std::collections::{BTreeMap, BTreeSet};

use knot_engine::documents::{DocumentId, Scope};

use super::{BOARDS, CREDENTIALS, LEASES, NO_DEADLINE, Right, Step, Verb, View};
use super::{COLLECTIONS, LEASE_TTL_MAX_S, LEDGERS, LONG_TTL_S, MARK_MAX, NOTES, RIGHTS, SET_UP_MS, Swarm, TABLE};
use crate::scenario::{Fault, FaultKind, Target};

/// A digit of a counter has room for three attempts.
const ATTEMPTS_MAX: usize = 3;
const REQUESTS_MAX: usize = 100_000;
/// The setup must create all users before [`SET_UP_MS`].
const OTHER_USERS_MAX: usize = 4;
/// A request with a large value stays below the limit of a body.
const VALUE_BYTES_MAX: usize = 900_000;

impl Swarm {
    /// Returns the first problem of the scenario as a message for its author.
    pub(crate) fn check(&self) -> Result<(), String> {
        self.check_scenario()?;
        self.check_settings().map_err(|why| format!("[{TABLE}]: {why}"))?;

        let mut used = UsedMarks::default();
        for step in &self.steps {
            self.check_step(step, &mut used)
                .map_err(|why| format!("[{TABLE}]: the request at {} ms: {why}", step.at_ms))?;
        }
        Ok(())
    }

    fn check_scenario(&self) -> Result<(), String> {
        // A swarm has its own rule for faults without an end, so the general check sees each with an end.
        let mut finite = self.scenario.clone();
        for fault in &mut finite.faults {
            fault.for_ms.get_or_insert(finite.quiet_at_ms.saturating_sub(fault.at_ms));
        }
        finite.check()?;

        let unsupported = self.unsupported_features();
        if !unsupported.is_empty() {
            return Err(format!("a swarm does not support: {}", unsupported.join(", ")));
        }
        if self.scenario.faults.iter().any(|fault| fault.at_ms < SET_UP_MS) {
            return Err(format!("the faults of a swarm begin at {SET_UP_MS} ms or later"));
        }
        if self.servers().all(|node| self.is_disk_destroyed(node) || self.starts_late(node)) {
            return Err(
                "a swarm needs a server that starts on time, and whose disk is neither lost nor damaged".to_owned()
            );
        }
        self.check_newcomers()
    }

    /// The names of the features that the scenario uses and that only ordinary scenarios support.
    fn unsupported_features(&self) -> Vec<&'static str> {
        let scenario = &self.scenario;
        let has_clone = self.has_clone();
        let has_eviction = scenario.faults.iter().any(|fault| matches!(fault.kind, FaultKind::Evict { .. }));
        let has_endless_fault =
            scenario.faults.iter().any(|fault| fault.for_ms.is_none() && !self.allows_failover(fault));

        let features = [
            ("clients", !scenario.clients.is_empty()),
            ("operations", !scenario.operations.is_empty()),
            ("administrators", scenario.administrators),
            ("tenants", scenario.tenants),
            ("core", !scenario.core.is_empty()),
            ("own_cluster", scenario.nodes.iter().any(|node| node.own_cluster)),
            ("clone beside leaves", self.has_leaves() && has_clone),
            ("clone beside spaces", self.has_spaces() && has_clone),
            ("evict beside leaves", self.has_leaves() && has_eviction),
            ("faults without an end", has_endless_fault),
        ];
        features.into_iter().filter(|(_, is_used)| *is_used).map(|(name, _)| name).collect()
    }

    /// Whether a fault loses or damages the machine's disk.
    fn is_disk_destroyed(&self, node: usize) -> bool {
        let lost = FaultKind::DiskLost { node };
        self.scenario.faults.iter().any(|fault| fault.kind == lost || fault.kind.damages() == Some(node))
    }

    /// Whether the fault partitions one leaf from only some of the servers, so that the leaf can use another.
    fn allows_failover(&self, fault: &Fault) -> bool {
        let FaultKind::Partition { left, right, .. } = &fault.kind else { return false };
        matches!(left[..], [leaf] if self.is_leaf(leaf)) && right.len() < self.servers().count()
    }

    fn check_settings(&self) -> Result<(), String> {
        if self.steps.len() > REQUESTS_MAX {
            return Err(format!("there are more than {REQUESTS_MAX} requests"));
        }
        if self.settings.other_users > OTHER_USERS_MAX {
            return Err(format!("other_users is at most {OTHER_USERS_MAX}"));
        }

        // All sessions of the provider have the same lifetime.
        if self.steps.iter().any(Step::issues_session)
            && self.steps.iter().any(|step| step.needs_provider() && !step.issues_session())
        {
            return Err("issue needs ttl_s beside other logins at the identity provider".to_owned());
        }

        for name in &self.settings.earlier {
            if !self.servers().any(|node| self.scenario.nodes[node].name == *name) {
                return Err(format!("earlier names {name}, which is no server"));
            }
        }

        if let Some(name) = self.settings.collections.iter().find(|name| is_reserved(name)) {
            return Err(format!("the collection {name} belongs to a built-in workload or to the server"));
        }
        for name in &self.settings.collections {
            DocumentId::new(Scope::Global, name, "key").map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn check_step<'a>(&self, step: &'a Step, used: &mut UsedMarks<'a>) -> Result<(), String> {
        let target = step.target();
        DocumentId::new(target.scope(), &target.collection, &target.key).map_err(|error| error.to_string())?;
        if !self.machines().contains(&step.node) {
            return Err(format!("there is no node {}", step.node));
        }
        if !(SET_UP_MS..=self.scenario.quiet_at_ms).contains(&step.at_ms) {
            return Err(format!("at_ms must be from {SET_UP_MS} to quiet_at_ms"));
        }

        check_document(step)?;
        self.check_machine(step, &target)?;
        check_options(step)?;
        self.check_rights(step)?;
        self.check_mark(step, used)
    }

    /// Checks that the step's machine can carry it out.
    fn check_machine(&self, step: &Step, target: &Target) -> Result<(), String> {
        let node = &self.scenario.nodes[step.node];
        let is_leaf = self.is_leaf(step.node);
        if step.zone.is_some() && (step.collection != LEDGERS || is_leaf) {
            return Err("only the ledgers of servers can belong to a zone".to_owned());
        }
        if !target.is_held_in(&node.zone) {
            return Err(format!("{} is not in the document's zone", node.name));
        }

        let applies = if is_leaf { applies_to_leaves(step) } else { !needs_leaf(step.action) };
        if !applies {
            return Err(format!("{} does not apply to {}", step.action.name(), node.name));
        }
        Ok(())
    }

    /// Checks the user, the right and the grants of a step.
    fn check_rights(&self, step: &Step) -> Result<(), String> {
        let verb = step.action;
        let name = verb.name();
        if !self.users().contains(&step.user) {
            return Err(format!("there is no user {}", step.user));
        }
        if step.right.is_some() != matches!(verb, Verb::Withdraw | Verb::Return) {
            return Err("withdraw and return need a right, and nothing else takes one".to_owned());
        }
        if step.access.is_some() != (verb == Verb::Access) {
            return Err("the action access needs the key access, and nothing else takes it".to_owned());
        }
        if step.access.as_ref().is_some_and(|request| !request.is_in_range()) {
            return Err("access names a record or a document that does not exist, or is of the wrong kind".to_owned());
        }
        if !self.settings.grants && matches!(verb, Verb::Grant | Verb::GrantTokens | Verb::Share) {
            return Err(format!("{name} needs grants = true"));
        }

        // A leaf keeps its data until a restored cluster has accepted it, and that needs an active user.
        if step.right == Some(Right::Account) && self.has_step(|verb| verb == Verb::RestoreCluster) {
            return Err("the right `account` cannot be combined with restore_cluster".to_owned());
        }

        if verb == Verb::Return && step.right.is_some_and(|right| !right.can_return()) {
            return Err("sessions and leaf_tokens cannot be returned".to_owned());
        }
        let connects = |verb: Verb| matches!(verb, Verb::Reconnect | Verb::Deselect | Verb::RestoreCluster);
        if step.right == Some(Right::LeafTokens) && self.has_step(connects) {
            return Err("the right `leaf_tokens` cannot be combined with a new token for a leaf".to_owned());
        }

        // The oracle knows each user's first tokens, and changes their grants with the first session.
        let needs_permissions = step.right.is_some_and(|right| right != Right::Group) || connects(verb);
        if self.settings.grants && needs_permissions {
            return Err(format!("this {name} cannot be combined with grants = true"));
        }
        Ok(())
    }

    /// Checks that only the retries of an edit use its mark again, and adds the step to `used`.
    fn check_mark<'a>(&self, step: &'a Step, used: &mut UsedMarks<'a>) -> Result<(), String> {
        if matches!(step.action, Verb::Note | Verb::Brief) && !used.secrets.insert(step.mark) {
            return Err(format!("another secret has the mark {}", step.mark));
        }
        if step.action == Verb::Access && !used.of_access.insert(step.mark) {
            return Err(format!("another step access has the mark {}", step.mark));
        }
        if !step.action.is_write() {
            return Ok(());
        }

        let attempts = used.edits.entry((step.target(), step.mark)).or_default();
        for earlier in attempts.iter() {
            self.check_retry(earlier, step)?;
        }
        attempts.push(step);
        if attempts.len() > ATTEMPTS_MAX {
            return Err(format!("an edit has at most {ATTEMPTS_MAX} attempts"));
        }
        Ok(())
    }

    fn check_retry(&self, earlier: &Step, step: &Step) -> Result<(), String> {
        let is_same_edit = earlier.action == step.action
            && earlier.based == step.based
            && earlier.ttl_s == step.ttl_s
            && earlier.bytes == step.bytes
            && self.user_of(earlier) == self.user_of(step);
        if earlier.keyed && step.keyed && is_same_edit {
            return Ok(());
        }
        Err(format!(
            "the writes with mark {} must be keyed, and have the same action, base, ttl_s, bytes and user",
            step.mark
        ))
    }
}

/// The marks of the steps that have passed the check so far.
#[derive(Default)]
struct UsedMarks<'a> {
    /// The attempts of each edit, by document and mark.
    edits: BTreeMap<(Target, u32), Vec<&'a Step>>,
    secrets: BTreeSet<u32>,
    of_access: BTreeSet<u32>,
}

fn is_reserved(collection: &str) -> bool {
    COLLECTIONS.contains(&collection) || NOTES.contains(&collection) || collection.starts_with("knot.")
}

/// Checks that the collection and the key suit the step's action.
fn check_document(step: &Step) -> Result<(), String> {
    let verb = step.action;
    let name = verb.name();
    let collections = verb.collections();
    if collections.is_empty() {
        if !step.collection.is_empty() || !step.key.is_empty() {
            return Err(format!("{name} takes no collection and no key"));
        }
    } else if !collections.contains(&step.collection.as_str()) {
        return Err(format!("{name} applies only to {}", collections.join(", ")));
    }

    let needs_key = verb.is_write()
        || step.concerns_logins()
        || step.is_administration()
        || step.collection == CREDENTIALS
        || matches!(verb, Verb::Read | Verb::Stock);
    if needs_key && step.key.is_empty() {
        return Err(format!("{name} needs a key"));
    }
    if step.collection == RIGHTS && step.revocable().is_none() {
        return Err(format!("{:?} is no kind of right, such as role or share", step.key));
    }
    if !step.key.chars().all(|letter| letter.is_ascii_alphanumeric() || ":-_".contains(letter)) {
        return Err("a key has only letters, digits, `:`, `-` and `_`".to_owned());
    }
    Ok(())
}

const fn needs_leaf(verb: Verb) -> bool {
    matches!(verb, Verb::Reconnect | Verb::Deselect | Verb::LogInToLeaf)
}

fn applies_to_leaves(step: &Step) -> bool {
    if step.action.collections().is_empty() {
        return needs_leaf(step.action) || matches!(step.action, Verb::CopyDisk | Verb::RestoreDisk);
    }
    !matches!(step.action, Verb::Peek | Verb::History | Verb::Issue | Verb::Listen | Verb::Import)
        && !step.concerns_logins()
        && !step.is_administration()
}

fn check_options(step: &Step) -> Result<(), String> {
    let name = step.action.name();
    if step.based && !step.action.takes_base() {
        return Err(format!("{name} takes no base"));
    }
    if step.keyed && !step.based && !step.action.takes_key() {
        return Err(format!("{name} takes no idempotency key"));
    }
    if step.bytes > 0 && (!step.action.takes_bytes() || [BOARDS, LEASES].contains(&step.collection.as_str())) {
        return Err("only set, bulk and create of ledgers and jobs take bytes".to_owned());
    }
    if step.bytes > VALUE_BYTES_MAX {
        return Err(format!("bytes is at most {VALUE_BYTES_MAX}"));
    }
    if step.restart && step.action.key_stage().is_none() {
        return Err(format!("{name} takes no restart"));
    }
    if !has_valid_ttl(step) {
        return Err(format!(
            "ttl_s is 1 to {LEASE_TTL_MAX_S} for renew, extend, count, issue and reconnect, or {LONG_TTL_S} for any edit"
        ));
    }
    if step.mark > MARK_MAX {
        return Err(format!("a mark is at most {MARK_MAX}"));
    }
    if !has_valid_view(step) {
        return Err(format!("{name} does not take this view"));
    }
    Ok(())
}

fn has_valid_ttl(step: &Step) -> bool {
    let verb = step.action;
    let needs_ttl = verb.is_renewal() || verb == Verb::Count;
    match step.ttl_s {
        Some(LONG_TTL_S) => verb.leaves_mark() || verb.is_renewal(),
        Some(NO_DEADLINE) => verb.leaves_mark() && step.collection == LEDGERS,
        Some(ttl_s) => {
            (needs_ttl || matches!(verb, Verb::Issue | Verb::Reconnect)) && (1..=LEASE_TTL_MAX_S).contains(&ttl_s)
        }
        None => !needs_ttl,
    }
}

fn has_valid_view(step: &Step) -> bool {
    match step.view {
        View::All => true,
        View::Matching | View::Conflicts => matches!(step.action, Verb::Follow | Verb::Peek),
        View::Feed | View::One => step.action == Verb::Peek,
    }
}
