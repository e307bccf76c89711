//! Session and datagram throughput against raw cryptography: `cargo bench -p knot-engine --bench session`.

#![expect(clippy::disallowed_methods, reason = "a bench reads the clock")]
#![expect(clippy::print_stdout, reason = "a table on stdout is the product")]

mod sessions;

use std::hint::black_box;
use std::time::{Duration, Instant};

use chacha20poly1305::{AeadInOut, ChaCha20Poly1305, KeyInit, XChaCha20Poly1305};
use knot_engine::seal::{ClusterKey, Datagrams};
use knot_engine::{Boot, NodeId};
use knot_measure::{is_cargo_bench, keep};
use x25519_dalek::{PublicKey, StaticSecret};

use self::sessions::{KEY, carry, established};

const SAMPLE_TIME: Duration = Duration::from_millis(40);
/// The fastest sample counts.
const SAMPLES: usize = 25;
/// A push, a page, a repair window and the maximum.
const FRAMES: [usize; 4] = [500, 16 << 10, 256 << 10, 1 << 20];
const SEGMENT_BYTES: usize = 65_535 - 16;
/// A probe with its roots.
const DATAGRAM_BYTES: usize = 200;
/// Diffie-Hellman operations per handshake, both sides.
const AGREEMENTS: usize = 6;
const EPHEMERALS: u8 = 2;

fn main() {
    if !is_cargo_bench() {
        return;
    }
    println!(
        "{:<44} {:>12}  {:<36} {:>12}  share of it",
        "both ends, on one core", "a second", "of these alone", "a second"
    );
    handshakes();
    for frame_bytes in FRAMES {
        bytes(frame_bytes);
    }
    datagrams();
}

/// Interleaves the samples, so noise affects both alike.
fn rates(mut ours: impl FnMut(), mut floor: impl FnMut()) -> (f64, f64) {
    let sample = |operation: &mut dyn FnMut()| {
        let (start, mut count) = (Instant::now(), 0_u32);
        while start.elapsed() < SAMPLE_TIME {
            operation();
            count += 1;
        }
        f64::from(count) / start.elapsed().as_secs_f64()
    };
    let each = |_| (sample(&mut ours), sample(&mut floor));
    (0..SAMPLES).map(each).fold((0.0, 0.0), |best: (f64, f64), rate| (best.0.max(rate.0), best.1.max(rate.1)))
}

fn row(what: &str, rate: f64, floor: &str, floor_rate: f64, unit: &str) {
    let rates = (format!("{rate:.0}{unit}"), format!("{floor_rate:.0}{unit}"));
    println!("{what:<44} {:>12}  {floor:<36} {:>12}  {:.0} %", rates.0, rates.1, 100.0 * rate / floor_rate);
}

fn handshakes() {
    let secret = |number| StaticSecret::from([number; 32]);
    let (near, far) = (secret(1), PublicKey::from(&secret(2)));
    let curve = || {
        (0..EPHEMERALS).for_each(|number| keep(PublicKey::from(&secret(number))));
        (0..AGREEMENTS).for_each(|_| keep(near.diffie_hellman(black_box(&far))));
    };
    let (rate, floor) = rates(|| keep(established()), curve);
    row("sessions established", rate, "their work on the curve", floor, "");
}

fn bytes(frame_bytes: usize) {
    let (mut near, mut far) = established();
    let frame = noise(frame_bytes);
    let through = || {
        near.send_frame(&frame).expect("it fits");
        carry(&mut near, &mut far);
        keep(far.poll_event());
    };
    let cipher = ChaCha20Poly1305::new(&[9; 32].into());
    let mut plain = frame.clone();
    let alone = || {
        for segment in plain.chunks_mut(SEGMENT_BYTES) {
            let sealed = cipher.encrypt_inout_detached(&[0; 12].into(), &[], (&mut *segment).into());
            let tag = sealed.expect("short enough");
            keep(cipher.decrypt_inout_detached(&[0; 12].into(), &[], segment.into(), &tag));
        }
    };
    let (rate, floor) = rates(through, alone);
    let mb = |rate: f64| rate * frame_bytes as f64 / 1e6;
    let what = format!("frames of {frame_bytes} B");
    row(&what, mb(rate), "ChaCha20-Poly1305, both ways", mb(floor), " MB");
}

fn datagrams() {
    let key = || Some(ClusterKey::new(KEY).expect("a valid key").into());
    let [(near, near_boot), (far, far_boot)] = [1, 2].map(|number| (NodeId([number; 16]), Boot([number; 16])));
    let mut sender = Datagrams::new(key(), near, near_boot);
    let mut receiver = Datagrams::new(key(), far, far_boot);
    let body = [7; DATAGRAM_BYTES];
    let through = || {
        let datagram = sender.seal(far, far_boot, &body).expect("it fits");
        keep(receiver.open(&datagram, |_| Some(near_boot)).expect("an honest peer"));
    };
    let cipher = XChaCha20Poly1305::new(&[9; 32].into());
    let mut plain = body;
    let alone = || {
        let sealed = cipher.encrypt_inout_detached(&[0; 24].into(), &[], plain.as_mut_slice().into());
        let tag = sealed.expect("short enough");
        keep(cipher.decrypt_inout_detached(&[0; 24].into(), &[], plain.as_mut_slice().into(), &tag));
    };
    let (rate, floor) = rates(through, alone);
    row(
        &format!("datagrams of {DATAGRAM_BYTES} B sealed and opened"),
        rate,
        "XChaCha20-Poly1305, both ways",
        floor,
        "",
    );
}

/// Incompressible bytes.
fn noise(bytes: usize) -> Vec<u8> {
    let mut noise = vec![0; bytes];
    blake3::Hasher::new().finalize_xof().fill(&mut noise);
    noise
}
