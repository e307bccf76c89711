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
const CHILDREN: usize = 256;

pub(super) fn run(draw: &mut Draw) -> Checked {
    let most = Limits::default().peer_queue_bytes;
    let mut server = TestNode::shuffled(draw, Limits::default());
    let [slow, quick] = [0, 1].map(|_| server.connect(ZONE));
    for request in 0..STEPS {
        let queued = *draw.pick(&[0, most, most + 1]);
        let slow_down = |server: &mut TestNode| {
            let now = server.now;
            server.engine.handle_session(slow, SessionEvent::Writable { queued }, now);
        };
        let now = server.now;
        let edit = EditRequest::new(note(None, "k"), Edit::Put(json!({ "k": request })));
        server.engine.edit_with(edit, EditOptions::default(), Wall(1), now);
        slow_down(&mut server);
        let pushed = recipients(&mut server, |frame| matches!(frame, Frame::Push { .. }));
        let expected = if queued <= most { vec![slow, quick] } else { vec![quick] };
        check!(pushed == expected, queued, slow, pushed, expected)?;

        slow_down(&mut server);
        let sums = vec![Sum::default(); CHILDREN];
        server.deliver(slow, &Frame::Compare { request, scope: Scope::Global, prefix: Vec::new(), sums });
        let answered = recipients(&mut server, |frame| matches!(frame, Frame::Differences { .. }));
        let expected = if queued <= most { vec![slow] } else { Vec::new() };
        check!(answered == expected, queued, slow, answered)?;
    }
    Ok(())
}

fn recipients(server: &mut TestNode, is_meant: impl Fn(&Frame) -> bool) -> Vec<SessionId> {
    server.settle();
    let mut recipients: Vec<SessionId> =
        server.frames.drain(..).filter(|(_, frame)| is_meant(frame)).map(|(to, _)| to).collect();
    recipients.sort_unstable();
    recipients
}
