use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use tokio::task::JoinHandle;

use super::super::link::{FrameReader, FrameWriter, INPUT};
use super::*;

/// Two bridges, and the network between them.
struct Pair {
    entry: Link,
    hosting: Link,
    network: Arc<Network>,
    hosting_bridge: JoinHandle<()>,
}

struct Network {
    arrivals: mpsc::Sender<Link>,
    /// The nth carrier passes `n * step % 41` frames in each direction, and loses the rest. 0 means no limit.
    step: u64,
    carriers: AtomicU64,
    is_down: AtomicBool,
}

impl Network {
    /// Returns both ends of a new carrier.
    fn carrier(self: &Arc<Self>) -> (Link, Link) {
        let number = self.carriers.fetch_add(1, Ordering::Relaxed) + 1;
        let frames_max = if self.step == 0 { u64::MAX } else { number * self.step % 41 };

        let (entry, mut near) = Link::pair();
        let (hosting, mut far) = Link::pair();
        let network = self.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = pass(&mut near.reader, &mut far.writer, frames_max) => {}
                () = pass(&mut far.reader, &mut near.writer, frames_max) => {}
                () = network.until(true) => {}
            }
        });
        (entry, hosting)
    }

    async fn reopen(self: Arc<Self>) -> Option<Link> {
        self.until(false).await;
        let (entry, hosting) = self.carrier();
        self.arrivals.send(hosting).await.ok()?;
        Some(entry)
    }

    async fn until(&self, is_down: bool) {
        while self.is_down.load(Ordering::Relaxed) != is_down {
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn fail_for(&self, duration: Duration) {
        self.is_down.store(true, Ordering::Relaxed);
        sleep(duration).await;
        self.is_down.store(false, Ordering::Relaxed);
    }
}

async fn pass(from: &mut FrameReader, to: &mut FrameWriter, frames_max: u64) {
    for _ in 0..frames_max {
        let Ok(frame) = from.next().await else { return };
        let _ = to.send(frame[0], &frame[1..]).await;
    }
}

fn pair(step: u64) -> Pair {
    let (sender, arrivals) = mpsc::channel(ARRIVALS_MAX);
    let network = Arc::new(Network { arrivals: sender, step, carriers: 0.into(), is_down: false.into() });
    let (near, far) = network.carrier();
    let open = Open::Web { port: 80 };

    let (entry, bridge) = Bridge::new(Side::Entry, &open);
    let for_entry = network.clone();
    tokio::spawn(bridge.run_on_entry(near, move || for_entry.clone().reopen()));

    let (hosting, bridge) = Bridge::new(Side::Hosting, &open);
    let hosting_bridge = tokio::spawn(bridge.run_on_host(far, arrivals, pending));
    Pair { entry, hosting, network, hosting_bridge }
}

/// Payloads of 4 bytes to 40 kB, all different.
fn payload(number: u32) -> Vec<u8> {
    number.to_be_bytes().repeat(1 + (number as usize * 7_919) % 10_000)
}

async fn send_all(writer: &mut FrameWriter, count: u32) {
    for number in 0..count {
        writer.send(INPUT, &payload(number)).await.unwrap();
    }
}

async fn expect_all(reader: &mut FrameReader, count: u32) {
    for number in 0..count {
        assert!(reader.next().await.unwrap()[1..] == payload(number), "frame {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_frame_arrives_once_and_in_order_although_carriers_are_cut() {
    for step in [1, 7, 23] {
        let Pair { mut entry, mut hosting, network, .. } = pair(step);
        tokio::join!(
            send_all(&mut entry.writer, 300),
            send_all(&mut hosting.writer, 300),
            expect_all(&mut entry.reader, 300),
            expect_all(&mut hosting.reader, 300),
        );
        assert!(network.carriers.load(Ordering::Relaxed) > 10);
    }
}

#[tokio::test(start_paused = true)]
async fn the_last_frames_outlast_the_hosting_stream_and_an_outage() {
    let Pair { mut entry, mut hosting, network, hosting_bridge } = pair(0);
    let end_during_outage = async move {
        sleep(Duration::from_secs(1)).await;
        send_all(&mut hosting.writer, 3).await;
        drop(hosting);
    };
    tokio::join!(network.fail_for(RESUME_TIMEOUT - Duration::from_secs(1)), end_during_outage);

    expect_all(&mut entry.reader, 3).await;
    assert!(timeout(Duration::from_secs(1), entry.reader.next()).await.unwrap().is_err());
    drop(entry);
    timeout(Duration::from_secs(1), hosting_bridge).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_long_outage_cuts_both_streams() {
    let Pair { mut entry, hosting, network, .. } = pair(0);
    network.fail_for(RESUME_TIMEOUT + Duration::from_secs(1)).await;

    assert!(timeout(Duration::from_secs(1), entry.reader.next()).await.unwrap().is_err());
    timeout(Duration::from_secs(1), hosting.closed).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_stalled_stream_blocks_its_writer_and_still_notices_a_disconnect() {
    let Pair { mut entry, mut hosting, .. } = pair(0);
    assert!(timeout(RESUME_TIMEOUT, send_all(&mut entry.writer, 200)).await.is_err());

    // The other direction is not affected.
    tokio::join!(send_all(&mut hosting.writer, 200), expect_all(&mut entry.reader, 200));

    drop(entry);
    timeout(Duration::from_secs(1), hosting.closed).await.unwrap();
}
