//! Randomized checks of single engine components against reference models.
//!
//! Each check draws a sequence of events from a seed and predicts the outcome independently of the engine. Constants
//! repeat the engine's limits on purpose, so that a changed limit fails a check.
//!
//! They are library code because both `engine/tests` and the simulator's mutation campaign run them.

pub mod documents;
mod fixtures;
pub mod membership;
pub mod replication;
pub mod transport;

use bytes::Bytes;
use knot_engine::NodeKey;
use knot_engine::seal::ClusterKey;

use crate::draw::Draw;

/// The error describes the first failed check.
pub type Checked = Result<(), String>;

/// Runs every check once.
pub fn run(seed: u64) -> Checked {
    transport::run(seed)?;
    documents::run(seed)?;
    membership::run(seed)?;
    replication::run(seed)
}

/// Like `assert!`, but evaluates to a [`Checked`]. The error lists the location, the condition and the given values.
macro_rules! check {
    ($condition:expr $(, $value:expr)* $(,)?) => {
        if $condition {
            $crate::components::Checked::Ok(())
        } else {
            let condition = concat!(file!(), ":", line!(), ": expected `", stringify!($condition), "`");
            Err([condition.to_owned() $(, format!("{} = {:?}", stringify!($value), $value))*].join("\n  "))
        }
    };
}
use check;

fn cluster_text(number: u8) -> String {
    format!("{number:03}-a-cluster-key-of-32-characters").chars().take(32).collect()
}

fn cluster_key(number: u8) -> ClusterKey {
    ClusterKey::new(&cluster_text(number)).expect("a valid key")
}

fn node_key(draw: &mut Draw) -> NodeKey {
    NodeKey::from_bytes(draw.bytes())
}

fn noise(draw: &mut Draw, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    blake3::Hasher::new_keyed(&draw.bytes()).finalize_xof().fill(&mut bytes);
    bytes
}

fn flip_bit(draw: &mut Draw, bytes: &Bytes) -> Bytes {
    let mut other = bytes.to_vec();
    let at = draw.index(other.len());
    let bit = draw.index(8);
    if let Some(byte) = other.get_mut(at) {
        *byte ^= 1 << bit;
    }
    other.into()
}

/// Whether `bytes` contain the start of `secret` in the clear. A very short secret never counts.
fn leaks(bytes: &[u8], secret: &[u8]) -> bool {
    const PREFIX_BYTES: usize = 12;
    secret.len() >= PREFIX_BYTES && bytes.windows(PREFIX_BYTES).any(|window| Some(window) == secret.get(..PREFIX_BYTES))
}
