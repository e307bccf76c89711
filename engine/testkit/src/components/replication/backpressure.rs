//! A peer with a full send queue gets no new frames, and does not hold up other peers.

use knot_engine::documents::{Edit, Scope};
use knot_engine::wire::Frame;
use knot_engine::{EditOptions, EditRequest, Limits, SessionEvent, SessionId, Sum, Wall};
use serde_json::json;

use crate::components::fixtures::note;
use crate::components::{Checked, check};
use crate::draw::Draw;
use crate::node::{TestNode, ZONE};

const STEPS: u32 = 4;
/// A repair splits a range of documents into this many parts, and sends the digest of each.
const SUMS_PER_COMPARISON: usize = 256;

/// Reports one peer's queue as empty, at its limit or above it, and checks which peers then get frames.
pub(super) fn run(draw: &mut Draw) -> Checked {
    let queue_bytes_max = Limits::default().peer_queue_bytes;
    let mut server = TestNode::shuffled(draw, Limits::default());
    let [slow, quick] = [0, 1].map(|_| server.connect(ZONE));
    for request in 0..STEPS {
        let queued = *draw.pick(&[0, queue_bytes_max, queue_bytes_max + 1]);
        let report_queue = |server: &mut TestNode| {
            let now = server.now;
            server.engine.handle_session(slow, SessionEvent::Writable { queued }, now);
        };

        // A push skips the slow peer only if its queue exceeds the limit.
        let now = server.now;
        let edit = EditRequest::new(note(None, "k"), Edit::Put(json!({ "k": request })));
        server.engine.edit_with(edit, EditOptions::default(), Wall(1), now);
        report_queue(&mut server);
        let pushed = recipients(&mut server, |frame| matches!(frame, Frame::Push { .. }));
        let expected = if queued <= queue_bytes_max { vec![slow, quick] } else { vec![quick] };
        check!(pushed == expected, queued, slow, pushed, expected)?;

        // The same limit applies to the answer to a comparison.
        report_queue(&mut server);
        let sums = vec![Sum::default(); SUMS_PER_COMPARISON];
        server.deliver(slow, &Frame::Compare { request, scope: Scope::Global, prefix: Vec::new(), sums });
        let answered = recipients(&mut server, |frame| matches!(frame, Frame::Differences { .. }));
        let expected = if queued <= queue_bytes_max { vec![slow] } else { Vec::new() };
        check!(answered == expected, queued, slow, answered)?;
    }
    Ok(())
}

/// Lets the server finish its work, takes all its frames, and returns the sessions that got a wanted one.
fn recipients(server: &mut TestNode, is_wanted: impl Fn(&Frame) -> bool) -> Vec<SessionId> {
    server.settle();
    let mut recipients: Vec<SessionId> =
        server.frames.drain(..).filter(|(_, frame)| is_wanted(frame)).map(|(to, _)| to).collect();
    recipients.sort_unstable();
    recipients
}
