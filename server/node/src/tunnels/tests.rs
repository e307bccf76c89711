//! Tunnels over a modelled link, in virtual time.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use knot_engine::NodeId;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::frame::{self, Message, TunnelId};
use super::multiplexer::{TUNNELS_MAX, WINDOW_BYTES};
use super::routes::relay;
use super::{Offer, SessionTunnels, Tunnel, TunnelError, TunnelOpener};

const TARGET: NodeId = NodeId([7; 16]);
const LONG: Duration = Duration::from_secs(60);

/// A session whose link has an endless buffer. Dropping it ends the session.
struct Session {
    opener: TunnelOpener,
    offers: mpsc::UnboundedReceiver<Offer>,
    /// How long each frame of the opener waits in that buffer.
    queueing: Arc<Mutex<Vec<Duration>>>,
    _tasks: JoinSet<()>,
}

impl Session {
    fn new(bytes_per_second: u32, one_way: Duration) -> Self {
        let ((opener, near), (_, far)) = (TunnelOpener::new(), TunnelOpener::new());
        let (near, far) = (Arc::new(near), Arc::new(far));
        let (offered, offers) = mpsc::unbounded_channel();
        let (queueing, mut tasks) = (Arc::new(Mutex::new(Vec::new())), JoinSet::new());
        for (from, to, waits) in [(near.clone(), far.clone(), queueing.clone()), (far, near, Arc::default())] {
            let (wire, mut arriving) = mpsc::unbounded_channel::<(Instant, Bytes)>();
            tasks.spawn(async move {
                let mut free_at = Instant::now();
                loop {
                    let frame = poll_fn(|context| from.poll_frame(context)).await;
                    let length = u32::try_from(frame.len()).unwrap();
                    free_at = free_at.max(Instant::now()) + Duration::from_secs(1) * length / bytes_per_second;
                    waits.lock().unwrap().push(free_at - Instant::now());
                    wire.send((free_at + one_way, frame)).unwrap();
                }
            });
            let offered = offered.clone();
            tasks.spawn(async move {
                while let Some((at, frame)) = arriving.recv().await {
                    sleep_until(at).await;
                    if let Some(offer) = to.handle_frame(&frame).unwrap() {
                        offered.send(offer).unwrap();
                    }
                }
            });
        }
        Self { opener, offers, queueing, _tasks: tasks }
    }

    fn fast() -> Self {
        Self::new(100_000_000, Duration::from_millis(1))
    }

    async fn tunnel(&mut self) -> (Tunnel, Tunnel) {
        let (near, far) = tokio::join!(self.opener.open(TARGET), async { self.offers.recv().await.unwrap().accept() });
        (near.unwrap(), far)
    }
}

/// The two ends of a tunnel, direct or through a relay, and the sessions under it.
async fn ends(is_relayed: bool) -> (Tunnel, Tunnel, Vec<Session>) {
    let (mut first, mut second) = (Session::fast(), Session::fast());
    if !is_relayed {
        let (near, far) = first.tunnel().await;
        return (near, far, vec![first]);
    }
    let (near, far) = tokio::join!(first.opener.open(TARGET), async {
        let (offer, line) = (first.offers.recv().await.unwrap(), second.opener.clone());
        tokio::spawn(async move { relay(offer, &line).await });
        second.offers.recv().await.unwrap().accept()
    });
    (near.unwrap(), far, vec![first, second])
}

fn pattern(length: usize) -> Vec<u8> {
    (0..=250).cycle().take(length).collect()
}

/// Writes until nothing more is taken, and returns how much was.
async fn fill(tunnel: &mut Tunnel) -> usize {
    let mut total = 0;
    while let Ok(written) = timeout(LONG, tunnel.write(&[1; 50_000])).await {
        total += written.unwrap();
    }
    total
}

#[tokio::test(start_paused = true)]
async fn both_directions_arrive_whole_and_end_one_by_one() {
    for is_relayed in [false, true] {
        for length in [0, 1, WINDOW_BYTES, 3 * WINDOW_BYTES + 5] {
            let (mut near, mut far, sessions) = ends(is_relayed).await;
            tokio::spawn(async move {
                let mut all = Vec::new();
                far.read_to_end(&mut all).await.unwrap();
                far.write_all(&all).await.unwrap();
                far.shutdown().await.unwrap();
            });
            near.write_all(&pattern(length)).await.unwrap();
            near.shutdown().await.unwrap();
            sleep(LONG).await;
            let mut echo = Vec::new();
            near.read_to_end(&mut echo).await.unwrap();
            assert!(echo == pattern(length), "{} of {length} bytes", echo.len());
            drop(near);
            sleep(LONG).await;
            assert!(sessions.iter().all(|session| !session.opener.is_in_use()));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn last_words_arrive_while_the_reader_is_still_writing() {
    for (is_relayed, length) in [(false, WINDOW_BYTES), (true, WINDOW_BYTES + WINDOW_BYTES / 2)] {
        let (mut near, mut far, _sessions) = ends(is_relayed).await;
        fill(&mut near).await;
        far.write_all(&pattern(length)).await.unwrap();
        far.shutdown().await.unwrap();
        drop(far);
        sleep(LONG).await;
        let mut all = Vec::new();
        near.read_to_end(&mut all).await.unwrap();
        assert!(all == pattern(length), "{} bytes", all.len());
        near.closed().await;
        assert_eq!(near.write(b"x").await.unwrap_err().kind(), ErrorKind::BrokenPipe);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_reader_holds_a_window_and_still_learns_of_a_reset() {
    for (is_relayed, windows) in [(false, 1), (true, 3)] {
        let (mut near, mut far, _sessions) = ends(is_relayed).await;
        assert!((WINDOW_BYTES..=windows * WINDOW_BYTES).contains(&fill(&mut near).await));
        assert!(timeout(LONG, far.closed()).await.is_err());
        drop(near);
        timeout(Duration::from_secs(1), far.closed()).await.unwrap();
        assert_eq!(far.read_to_end(&mut Vec::new()).await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
}

#[tokio::test(start_paused = true)]
async fn a_lost_session_is_an_error_and_never_the_end_of_the_data() {
    for (is_relayed, lost) in [(false, 0), (true, 0), (true, 1)] {
        let (near, far, mut sessions) = ends(is_relayed).await;
        sessions.remove(lost);
        for mut end in [near, far] {
            let error = end.read_to_end(&mut Vec::new()).await.unwrap_err();
            assert_eq!(error.to_string(), "the connection between two servers ended");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_fills_the_link_but_not_its_buffer() {
    // The window allows 13 MB/s at a round trip of 80 ms.
    for (bytes_per_second, one_way_ms) in [(1_250_000, 1), (1_250_000, 40), (10_000_000, 20), (100_000_000, 1)] {
        let mut session = Session::new(bytes_per_second, Duration::from_millis(one_way_ms));
        let ((mut near, mut far), (mut keys, mut shell)) = (session.tunnel().await, session.tunnel().await);
        let (mut stalled, _unread) = session.tunnel().await;
        fill(&mut stalled).await;
        session.queueing.lock().unwrap().clear();
        tokio::spawn(async move { while near.write_all(&[1; 50_000]).await.is_ok() {} });
        let (began, seconds) = (Instant::now(), if bytes_per_second > 2_000_000 { 1 } else { 20 });
        let copy = async {
            let mut part = (&mut far).take(u64::from(bytes_per_second) * seconds);
            tokio::io::copy(&mut part, &mut tokio::io::sink()).await.unwrap();
            began.elapsed()
        };
        let keystroke = async {
            sleep(Duration::from_millis(500)).await;
            let pressed = Instant::now();
            keys.write_u8(1).await.unwrap();
            shell.read_u8().await.unwrap();
            pressed.elapsed()
        };
        let (took, echo) = tokio::join!(copy, keystroke);
        let longest = session.queueing.lock().unwrap().iter().copied().max().unwrap();
        let case = format!("{bytes_per_second} B/s, {one_way_ms} ms: took {took:?}, queued {longest:?}, key {echo:?}");
        assert!(took < Duration::from_millis(seconds * 1_250), "{case}");
        // At the start, the budget doubles once more before the delay is known, which queues one round trip.
        let queue_ms = 100 + 2 * one_way_ms;
        assert!(longest < Duration::from_millis(queue_ms), "{case}");
        assert!(echo < Duration::from_millis(queue_ms + one_way_ms), "{case}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_has_its_reason_and_silence_has_a_limit() {
    let mut session = Session::fast();
    let refusing = async { session.offers.recv().await.unwrap().refuse("no") };
    let (refused, ()) = tokio::join!(session.opener.open(TARGET), refusing);
    assert!(matches!(refused, Err(TunnelError::Refused(reason)) if reason == "no"));
    assert!(matches!(session.opener.open(TARGET).await, Err(TunnelError::Silent)));
    assert!(!session.opener.is_in_use());
}

#[test]
fn a_peer_that_breaks_a_rule_ends_the_session() {
    let send =
        |end: &SessionTunnels, id: u64, message: Message<'_>| end.handle_frame(&frame::encode(TunnelId(id), &message));
    let (_line, end) = TunnelOpener::new();
    let _offer = send(&end, 1, Message::Open(TARGET)).unwrap();
    assert!(send(&end, 1, Message::Open(TARGET)).is_err(), "an id in use");
    assert!(send(&end, 2, Message::Open(TARGET)).is_err(), "an id of this end");
    assert!(send(&end, 0, Message::Received(1)).is_err());
    assert!(send(&end, 1, Message::Data(&pattern(WINDOW_BYTES))).is_ok());
    assert!(send(&end, 1, Message::Data(&[1])).is_err());
    for frame in [&[69][..], &[69, 3, 1, 0, 0, 0, 0, 0, 0, 0], &[69, 200, 1, 0, 0, 0, 0, 0, 0, 0]] {
        assert!(end.handle_frame(frame).unwrap().is_none(), "short and unknown frames are skipped");
    }
    let asked = (1..1_000_000).map_while(|number| send(&end, 2 * number + 1, Message::Open(TARGET)).ok());
    let asked: Vec<Option<Offer>> = asked.collect();
    assert_eq!(asked.iter().flatten().count(), TUNNELS_MAX - 1);
    assert!(asked.len() < 10 * TUNNELS_MAX, "the refusals that it does not read are bounded");
}
