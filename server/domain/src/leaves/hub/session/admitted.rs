//! Serves a leaf that the hub has admitted: answers its requests, and tells it of new rights and changed documents.
//!
//! | Term | Meaning |
//! |---|---|
//! | announcement | a message that names changed documents, which the leaf then pulls |
//! | addendum | an extension of a message, which leaves of release 4847fd2 (0.1.0) ignore; the first is the *welcome* |
//! | report | the leaf's description of itself |
//! | roster | the replicated list of leaves, which holds their reports |
//! | budget | the server time, audit entries and roster writes that one user's leaves may use |
//! | bucket | a range of hashes of document names; the leaf finds differences by comparing sums over buckets |

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::time::Duration;

use knot_engine::documents::{CHANGE_BYTES_MAX, DocumentId, Scope};
use knot_engine::knob;
use knot_node::handle::ServerEngine;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::{ACCOUNT_COST, LOG_TARGET, Rights, SERVERS_MAX, Services, syncable_documents};
use crate::accounts::{AccountError, LoginFrom, PASSWORD_BYTES_MAX, Refusal, Secret};
use crate::defects::planted;
use crate::leaves::hub::budget::Budget;
use crate::leaves::hub::documents::{Requester, Served};
use crate::leaves::hub::records;
use crate::leaves::link::{Link, decode_extended, malformed};
use crate::leaves::roster::{Report, RosterEntry};
use crate::leaves::selection::SyncSet;
use crate::leaves::status::{Login, LoginError, Problem};
use crate::leaves::wire::{
    Addendum, BATCH_MAX, Bucket, Contents, DroppedCreations, FromHub, PADDING, Request, Response, ServerState,
    WINDOW_BYTES,
};

/// Leaves room for a window, one more change, and the names of the documents.
const REQUEST_BYTES_MAX: usize = 2 * WINDOW_BYTES + CHANGE_BYTES_MAX;
/// How often a session records the token's use and the last contact.
const REFRESH_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// A comparison runs on the async runtime, so it must be brief.
const COMPARE_TIME_MAX: Duration = Duration::from_millis(5);
/// These costs are charged to the budget, beside the measured time.
const REQUEST_COST: Duration = Duration::from_micros(250);
const WRITE_COST: Duration = Duration::from_micros(500);
const BYTE_COST_NS: u64 = 50;

/// The session of an admitted leaf.
pub(super) struct HubSession<'a> {
    pub(super) hub: &'a Services,
    /// The leaf with its rights at the hello. Requests use [`HubSession::requester`] instead.
    pub(super) by: Requester,
    pub(super) from: IpAddr,
    pub(super) roster_entry: RosterEntry,
    pub(super) budget: Budget,
    pub(super) rights: watch::Sender<Rights>,
    /// `None` for a leaf of release 4847fd2.
    pub(super) welcome: Option<Addendum>,
}

/// The state of a session that its requests change.
struct Conversation {
    /// What the leaf has been told.
    rights: Rights,
    /// The URLs for failover that the leaf has been told.
    servers: Vec<String>,
    /// Whether the leaf has sent a report. Until then it may only ping.
    has_reported: bool,
    report: Report,
    /// Whether the report must be written to the roster, once the budget allows that.
    is_report_due: bool,
    /// What follows the next response.
    addendum: Option<Addendum>,
    /// What follows that addendum.
    server_state: Option<ServerState>,
    /// Whether the session has ever exceeded its budget.
    is_throttled: bool,
}

impl Conversation {
    fn new(rights: Rights) -> Self {
        Self {
            rights,
            servers: Vec::new(),
            has_reported: false,
            report: Report::default(),
            is_report_due: false,
            addendum: None,
            server_state: None,
            is_throttled: false,
        }
    }
}

impl HubSession<'_> {
    /// Checks the token again whenever the user's rights may have changed. Returns once the leaf has lost its access.
    pub(super) async fn follow_rights(&self) -> Result<Infallible, Problem> {
        let hub = self.hub;
        let leaf = &self.roster_entry.leaf;
        let cluster = self.rights.borrow().grant.cluster;

        let mut right = hub.store.handle().rights().of(Some(&leaf.user_id));
        let mut refresh_at = Instant::now() + REFRESH_INTERVAL;
        loop {
            if timeout_at(refresh_at, right.changed(|| hub.clock.now())).await.is_err() {
                refresh_at = Instant::now() + REFRESH_INTERVAL;
                self.roster_entry.note_contact().await;
            }

            let check = right.begin_check();
            let access = Box::pin(hub.leaf_tokens.access(&leaf.token_id)).await??;
            self.rights.send_replace(hub.rights(cluster, &access, self.welcome.is_some()));
            right.confirm(check, access.expires_at);
        }
    }

    /// Answers requests, and sends the leaf its new rights and the announcements of changes.
    pub(super) async fn converse(&self, link: &mut Link) -> Result<Infallible, Problem> {
        // The welcome names the first rights. If they change meanwhile, the receiver reports it.
        let mut rights = self.rights.subscribe();
        let mut conversation = Conversation::new(rights.borrow().clone());
        let mut recent = self.hub.feed.subscribe().await;
        let mut position = recent.borrow().end;
        link.send(&(FromHub::Grant(conversation.rights.grant.clone()), &self.welcome)).await?;

        // At most one announcement follows each request, so that the leaf sets the pace.
        let mut may_announce = false;
        loop {
            tokio::select! {
                biased;
                _ = rights.changed() => {
                    let new = rights.borrow_and_update().clone();
                    if new != conversation.rights {
                        conversation.rights = new.clone();
                        let readable = self.welcome.is_some().then_some(Addendum::Readable(new.readable));
                        link.send(&(FromHub::Grant(new.grant), readable)).await?;
                    }
                }
                bytes = link.receive_bytes(REQUEST_BYTES_MAX) => {
                    let response = link.while_working(Box::pin(self.on_message(bytes?, &mut conversation))).await?;
                    let addendum = conversation.addendum.take();
                    link.send(&(FromHub::Response(response), addendum, conversation.server_state.take())).await?;
                    may_announce = conversation.has_reported;
                }
                _ = recent.changed(), if may_announce => {}
            }

            if may_announce && let Some(synced) = self.sync_set(&self.requester()?, &conversation) {
                let readable = Cow::Borrowed(synced.readable);
                planted!(grants, AllAnnounced, let readable = Cow::Owned(crate::accounts::Coverage::all()));
                let announcement =
                    recent.borrow_and_update().announce(&mut position, SyncSet { readable: &readable, ..synced });
                if let Some(announcement) = announcement {
                    link.send(&announcement).await?;
                    may_announce = false;
                }
            }
        }
    }

    /// The leaf with the rights that its user has right now.
    fn requester(&self) -> Result<Requester, Problem> {
        let tokens = &self.hub.leaf_tokens;
        let grants = self.rights.borrow().token_grants.clone();
        let access = tokens.documents(&self.roster_entry.leaf.user_id, grants.as_ref())?;
        let readable = syncable_documents(&access, self.welcome.is_some());
        Ok(Requester { access, readable, node: self.by.node, selection: self.by.selection.clone() })
    }

    /// The documents to compare and announce: those that the leaf was last told it may read. `None` if the user has
    /// lost one of those rights since. Skipping only the affected changes would lose them if the right returned before
    /// the next check.
    fn sync_set<'a>(&'a self, by: &'a Requester, conversation: &'a Conversation) -> Option<SyncSet<'a>> {
        let readable = &conversation.rights.readable;
        if readable.is_empty() || !by.readable.covers(readable) {
            return None;
        }
        Some(SyncSet { selection: &self.by.selection, readable, access: Some(&by.access) })
    }

    /// Decodes and answers one request, and charges it to the user's budget.
    async fn on_message(&self, bytes: Vec<u8>, conversation: &mut Conversation) -> Result<Response, Problem> {
        let _turn = self.budget.turn().await;
        self.budget.charge(REQUEST_COST + Duration::from_nanos(BYTE_COST_NS * bytes.len() as u64));

        let Served { response, work, refusal } = match decode_extended(&bytes)? {
            (Request::Ping, Some(dropped)) if conversation.has_reported => {
                self.on_dropped_creations(dropped, conversation).await?.into()
            }
            // netcheck loads the link with padded pings, and expects padded pongs.
            (Request::Ping, None) if bytes.len() > PADDING.len() => {
                conversation.addendum = Some(Addendum::Padding(PADDING.into()));
                Response::Pong { leaves: 0, servers: None }.into()
            }
            (request, _) => self.on_request(request, conversation).await?,
        };

        let is_over_budget = self.budget.charge(work);
        if is_over_budget && !conversation.is_throttled {
            conversation.is_throttled = true;
            if self.budget.take_audit_entry() {
                self.audit("leaf.throttle", "exceeded its user's budget and is slowed down").await;
            }
        }
        if let Some(refusal) = refusal {
            self.audit_refusal(&refusal).await;
        }
        Ok(response)
    }

    async fn on_request(&self, request: Request, conversation: &mut Conversation) -> Result<Served, Problem> {
        let by = self.requester()?;

        // netcheck only pings, and is not listed as a leaf.
        let needs_report = !matches!(request, Request::Report(_) | Request::Ping);
        if needs_report && !conversation.has_reported {
            return Err(malformed("the first request must be a report"));
        }

        match request {
            Request::Report(report) => {
                conversation.report = report.bounded();
                conversation.is_report_due = true;
                conversation.has_reported = true;
                self.pong(conversation).await.map(Served::from)
            }
            Request::Ping => self.pong(conversation).await.map(Served::from),
            Request::Login { name, password } => {
                let response = Response::Login(self.login(&name, password.0).await);
                Ok(Served { response, work: ACCOUNT_COST, refusal: None })
            }
            Request::Records(held) => Ok(self.on_records(held, conversation)),
            Request::Compare(buckets) => Ok(self.on_compare(&by, &buckets, conversation)),
            Request::Pull(pulls) => {
                check_names(pulls.iter().map(|pull| &pull.id))?;
                Ok(self.hub.documents.pull(by, pulls).await?)
            }
            Request::Push(pushes) => {
                self.hub.ensure_staying()?;
                let count = check_names(pushes.iter().map(|(id, _)| id))?;
                self.budget.charge(WRITE_COST * count);

                // A busy or stopping server ends the session. The leaf keeps its changes and reconnects.
                self.hub.documents.push(by, pushes).await.map_err(|error| Problem::Unreachable(error.to_string()))
            }
        }
    }

    /// Updates the leaf's records to what its user may see. `held` has a digest of each record on the leaf.
    fn on_records(&self, held: Vec<u64>, conversation: &mut Conversation) -> Served {
        let began = Instant::now();
        let visible = self.hub.records.visible_to(&self.hub.store.directory(), &self.roster_entry.leaf.user_id);
        conversation.rights.grant.records = records::sum(&visible);

        let response = records::difference(&visible, held);
        Served { response, work: began.elapsed(), refusal: None }
    }

    fn on_compare(&self, by: &Requester, buckets: &[(Bucket, bool)], conversation: &Conversation) -> Served {
        let began = Instant::now();
        let contents = self.sync_set(by, conversation).map(|synced| self.compare(synced, buckets)).unwrap_or_default();
        Served { response: Response::Compared(contents), work: began.elapsed(), refusal: None }
    }

    /// Purges the actors of creations that the leaf has replayed, so that an old copy of its folder cannot create
    /// those documents a second time.
    async fn on_dropped_creations(
        &self,
        dropped: DroppedCreations,
        conversation: &mut Conversation,
    ) -> Result<Response, Problem> {
        let count = check_names(dropped.0.iter().map(|creation| &creation.id))?;
        self.budget.charge(WRITE_COST * count);

        let is_done = self.hub.documents.purge_creators(&self.requester()?, dropped.0).await?;
        conversation.addendum = is_done.then_some(Addendum::CreationsPurged);
        // The leaf reads only the addendum, so a new list of servers must wait for its next ping.
        Ok(Response::Pong { leaves: 0, servers: None })
    }

    /// Writes the leaf's entry in the roster, and audits a leaf or token that is new there.
    async fn on_report(&self, report: Report) {
        match self.roster_entry.report(report).await {
            Ok(is_new) if is_new && self.budget.take_audit_entry() => {
                self.audit("leaf.connect", &format!("connected from {}", self.from)).await
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(target: LOG_TARGET, %error, "cannot list a leaf"),
        }
    }

    /// Answers a ping or a report, and keeps the leaf's entry in the roster current.
    async fn pong(&self, conversation: &mut Conversation) -> Result<Response, Problem> {
        let query = |engine: &ServerEngine, now| {
            (engine.has_earlier_member(), engine.completeness(&Scope::Global, now).is_complete())
        };
        let (has_earlier_member, is_complete) = self.hub.store.handle().query(query).await?;
        conversation.server_state = Some(ServerState { is_complete });
        // The leaf may write changes that keep a deadline only if no member runs a release that would misread them.
        conversation.addendum = (self.welcome.is_some() && !has_earlier_member).then_some(Addendum::KeepsDeadlines);

        if conversation.has_reported {
            let status = self.roster_entry.status().await?;
            // Another running leaf has the same node key. A pong has room for only one addendum.
            if status.is_copied {
                conversation.addendum = Some(Addendum::Copied);
            }
            conversation.is_report_due |= status.is_outdated;
        }
        if conversation.is_report_due && self.budget.take_roster_write() {
            conversation.is_report_due = false;
            self.on_report(conversation.report.clone()).await;
        }

        let urls = |engine: &ServerEngine, _| {
            let members = engine.members().filter(|member| member.is_expected());
            members.map(|member| member.record.url.clone()).take(SERVERS_MAX).collect()
        };
        let servers: Vec<String> = self.hub.store.handle().query(urls).await?;
        let have_servers_changed = servers != conversation.servers;
        conversation.servers.clone_from(&servers);

        let leaves = u32::try_from(self.hub.budgets.sessions()).unwrap_or(u32::MAX);
        Ok(Response::Pong { leaves, servers: have_servers_changed.then_some(servers) })
    }

    /// Answers for the first buckets, until the response is large or has taken long.
    fn compare(&self, synced: SyncSet<'_>, buckets: &[(Bucket, bool)]) -> Vec<Contents> {
        let began = Instant::now();
        let mut compared = Vec::new();
        let mut bytes = 0;
        for (bucket, is_empty_on_leaf) in buckets.iter().take(BATCH_MAX) {
            let contents = self.hub.feed.catalog().contents(synced, *bucket, *is_empty_on_leaf);
            if let Contents::Documents(listed) = &contents {
                for (id, fingerprint) in listed {
                    bytes += id.collection().len() + id.key().len() + size_of_val(fingerprint);
                }
            }
            compared.push(contents);

            if bytes > knob!("leaf_window_bytes", WINDOW_BYTES) || began.elapsed() > COMPARE_TIME_MAX {
                break;
            }
        }
        compared
    }

    /// Verifies a password that was entered on the leaf. A leaf can test only the password of its own user.
    async fn login(&self, name: &str, password: String) -> Result<Login, LoginError> {
        let hub = self.hub;
        let user = &self.roster_entry.leaf.user_id;
        if password.len() > PASSWORD_BYTES_MAX
            || hub.store.directory().find_user(name).is_none_or(|named| named.id != *user)
        {
            return Err(LoginError::WrongPassword);
        }

        let password_mark = hub.leaf_tokens.password_mark(user).await.map_err(|_| LoginError::Offline)?;
        let from = LoginFrom { address: self.from, agent: String::new(), session: None };
        match hub.logins.verify(name, &Secret::new(password), &from).await {
            Ok(user) => Ok(Login { user: user.id, password_mark }),
            Err(AccountError::Refused(Refusal::TooManyTries { wait_s })) => Err(LoginError::TooManyTries { wait_s }),
            Err(AccountError::Refused(_)) => Err(LoginError::WrongPassword),
            Err(_) => Err(LoginError::Offline),
        }
    }

    pub(super) async fn audit_refusal(&self, what: &str) {
        if self.budget.take_audit_entry() {
            self.audit("leaf.refuse", what).await;
        }
    }

    async fn audit(&self, event: &'static str, what: &str) {
        let leaf = &self.roster_entry.leaf;
        let details = format!("a leaf with the token {:?} {what}", leaf.token_name);
        let about = [("leaf_id", leaf.id.as_str()), ("token_id", &leaf.token_id), ("user_id", &leaf.user_id)];
        Box::pin(self.hub.audit.record(self.by.access.caller(), event, details, &about)).await;
    }
}

/// Checks that the names of a request are valid, few and distinct, and returns their number. The changes of a repeated
/// document would escape a joint check.
fn check_names<'a>(ids: impl Iterator<Item = &'a DocumentId>) -> Result<u32, Problem> {
    let mut seen = BTreeSet::new();
    for id in ids {
        id.check().map_err(malformed)?;
        if !seen.insert(id) || seen.len() > BATCH_MAX {
            return Err(malformed("repeated or too many documents"));
        }
    }
    u32::try_from(seen.len()).map_err(malformed)
}
