//! Names frames for the log without decoding them.

/// Membership messages, by tag.
const MESSAGES: [&str; 9] = ["ping", "ack", "ping request", "vouch", "nack", "gossip", "digest", "table", "goodbye"];
/// Frames from tag 2 on; tag 1 is membership.
const FRAMES: [&str; 13] = [
    "push",
    "held",
    "roots",
    COMPARE,
    "differences",
    "want",
    WINDOW,
    "adopt",
    "relay",
    "evicted",
    "circuit",
    "history",
    HINT,
];
pub(crate) const COMPARE: &str = "compare";
pub(crate) const HINT: &str = "hint";
pub(crate) const WINDOW: &str = "window";

/// The name of a frame's type.
pub(crate) fn frame(bytes: &[u8]) -> &'static str {
    match bytes {
        [1, message, ..] => message_name(*message),
        [tag, ..] => {
            let index = usize::from(*tag).checked_sub(2);
            index.and_then(|index| FRAMES.get(index)).copied().unwrap_or("unknown frame")
        }
        [] => "nothing",
    }
}

fn message_name(tag: u8) -> &'static str {
    MESSAGES.get(usize::from(tag)).unwrap_or(&"unknown message")
}
