//! How tokens, sessions and setup links age over hours and weeks.
//!
//! These tests use no socket, so tokio's paused clock may jump from one timer to the next.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use knot_domain::accounts::{Accounts, AuditFilter, Caller, LoginFrom, NewUser, SESSIONS, Secret, TOKENS, Token, USES};
use knot_domain::leaves::{self, Dial, Hub, Problem};
use knot_engine::documents::{DocumentId, Edit, Scope};
use knot_engine::{EditOptions, EditRequest};
use knot_node::net::BoxedStream;
use serde_json::json;

use super::server::{Server, settings};

const HOUR: Duration = Duration::from_secs(3_600);
const DAY_MS: i64 = 24 * 3_600_000;

impl Server {
    fn accounts(&self) -> &Arc<Accounts> {
        &self.running.accounts
    }

    async fn make_user(&self, name: &str) -> Caller {
        let new = NewUser {
            username: name.to_owned(),
            password: Secret::new("correct horse battery"),
            active: true,
            ..NewUser::default()
        };
        let id = self.accounts().create_user(&Caller::machine(), new).await.unwrap();
        let directory = self.accounts().directory();
        directory.caller(directory.user(&id).unwrap(), None, None)
    }

    async fn make_token(&self, by: &Caller, name: &str) -> (Token, Secret) {
        self.accounts().create_token(by, name.to_owned(), BTreeSet::new(), None).await.unwrap()
    }

    async fn accepts(&self, token: &Secret) -> bool {
        self.accounts().by_token(token).await.unwrap().is_some()
    }

    async fn count(&self, collection: &'static str) -> usize {
        self.running
            .handle
            .query(move |engine, _| engine.list(&Scope::Global, collection, "", None, 100).len())
            .await
            .unwrap()
    }

    async fn events(&self, event: &str) -> usize {
        let filter = AuditFilter { event: Some(event.to_owned()), ..AuditFilter::default() };
        self.accounts().audit_log(&filter, 100).await.unwrap().0.len()
    }

    fn tokens_of(&self, by: &Caller) -> Vec<String> {
        self.accounts().directory().tokens_of(by.user().unwrap()).map(|token| token.name.clone()).collect()
    }
}

/// Skips most of the day, and runs just long enough for the hourly maintenance.
async fn pass_a_day() {
    let running = HOUR + Duration::from_secs(60);
    tokio::time::advance(24 * HOUR - running).await;
    tokio::time::sleep(running).await;
}

#[tokio::test(start_paused = true)]
async fn tokens_are_removed_after_two_weeks_without_use_whatever_the_clock_shows() {
    let server = Server::start(settings("n1", "")).await;
    let ann = server.make_user("ann").await;
    let (_, used) = server.make_token(&ann, "used").await;
    let (token, unused) = server.make_token(&ann, "unused").await;
    for day in 0..14 {
        // Correct, 1977, 2099 and two weeks ahead.
        let off = [0, -18_000 * DAY_MS, 26_000 * DAY_MS, 15 * DAY_MS][day % 4];
        server.clock_off_ms.store(off, Ordering::Relaxed);
        assert!(server.accepts(&used).await, "day {day}");
        assert_eq!(server.tokens_of(&ann).len(), 2, "day {day}");
        pass_a_day().await;
    }
    assert!(server.accepts(&used).await);
    pass_a_day().await;
    // Uses and checks both have hourly resolution.
    tokio::time::sleep(2 * HOUR).await;
    assert_eq!(server.tokens_of(&ann), ["used"]);
    assert!(!server.accepts(&unused).await);

    // A use arrives from a partitioned server.
    let uses = DocumentId::new(Scope::Global, USES, &token.id).unwrap();
    let used_elsewhere = Edit::MergePatch(json!({"at": 1_800_000_000_000_i64 + 9 * DAY_MS}));
    server
        .running
        .handle
        .edit_with(EditRequest::new(uses, used_elsewhere), EditOptions::default())
        .await
        .unwrap()
        .unwrap();
    assert!(server.accepts(&unused).await);
    server.accounts().caught_up().await.unwrap();
    assert_eq!(server.tokens_of(&ann).len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_leaf_keeps_its_token_in_use_and_learns_that_it_was_unused() {
    let server = Server::start(settings("n1", "")).await;
    let (ann, hub) = (server.make_user("ann").await, Hub::new(server.accounts().clone(), true));
    tokio::spawn(hub.clone().run());
    let dial: Dial = Arc::new(move |_| {
        let (near, far) = tokio::io::duplex(4_096);
        tokio::spawn(hub.clone().serve(Box::new(far), [127, 0, 0, 1].into()));
        Box::pin(async { Ok(Box::new(near) as BoxedStream) })
    });
    let [(_, used), (_, unused)] = [server.make_token(&ann, "used").await, server.make_token(&ann, "unused").await];
    for day in 0..16 {
        assert_eq!(leaves::check(&dial, "", &used).await.as_deref(), Ok("ann"), "day {day}");
        pass_a_day().await;
    }
    assert_eq!(leaves::check(&dial, "", &unused).await, Err(Problem::TokenUnused));
}

#[tokio::test(start_paused = true)]
async fn setup_link_expires_by_monotonic_time() {
    let server = Server::start(settings("n1", "")).await;
    let code = server.accounts().open_setup().await.unwrap().unwrap();
    server.clock_off_ms.store(20_000 * DAY_MS, Ordering::Relaxed);
    assert!(server.accounts().is_setup_open(&code));
    tokio::time::sleep(HOUR + Duration::from_secs(1)).await;
    assert!(!server.accounts().is_setup_open(&code));
}

#[tokio::test(start_paused = true)]
async fn a_signed_setup_link_expires_by_the_clock() {
    let cluster = "[server.cluster]\nkey = '0123456789abcdefghijklmnopqrstuv'\nbind_addr = '127.0.0.1:0'\n";
    let server = Server::start(settings("n1", cluster)).await;
    let code = server.accounts().open_setup().await.unwrap().unwrap();
    // After the next code, only its signature vouches for the first, as on another member.
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_ne!(server.accounts().open_setup().await.unwrap().unwrap(), code);
    for (minutes, is_valid) in [(0, true), (59, true), (60, false), (-5, true), (-60, false)] {
        server.clock_off_ms.store(minutes * 60_000, Ordering::Relaxed);
        assert_eq!(server.accounts().accepts_setup_code(&code).await.unwrap(), is_valid, "{minutes} minutes");
    }
}

#[tokio::test(start_paused = true)]
async fn sessions_tokens_and_logins_expire_by_running_time_whatever_the_clock_shows() {
    let mut settings = settings("n1", "");
    settings.config.retention.history = 48 * HOUR;
    let server = Server::start(settings).await;
    let (accounts, ann) = (server.accounts(), server.make_user("ann").await);
    let from = LoginFrom { address: [127, 0, 0, 1].into(), agent: String::new(), session: None };
    let session = accounts.login("ann", &Secret::new("correct horse battery"), from).await.unwrap();
    let (_, used) = server.make_token(&ann, "used").await;
    let tomorrow = Some(accounts.now() + DAY_MS);
    let (_, expiring) = accounts.create_token(&ann, "expiring".to_owned(), BTreeSet::new(), tomorrow).await.unwrap();
    assert!(server.accepts(&expiring).await);

    server.clock_off_ms.store(26_000 * DAY_MS, Ordering::Relaxed);
    pass_a_day().await;
    server.clock_off_ms.store(-DAY_MS, Ordering::Relaxed);
    assert!(accounts.by_session(&session).await.unwrap().is_some() && server.accepts(&expiring).await);
    assert_eq!(server.events("user.login").await, 1);

    for day in 1..23 {
        assert!(server.accepts(&used).await, "day {day}");
        assert!(day > 14 || server.count(SESSIONS).await == 1, "day {day}");
        pass_a_day().await;
    }
    assert_eq!([server.count(SESSIONS).await, server.count(TOKENS).await, server.count(USES).await], [0, 1, 1]);
    assert_eq!([server.events("user.login").await, server.events("token.create").await], [0, 2]);
}
