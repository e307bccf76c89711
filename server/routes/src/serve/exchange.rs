//! Body wrappers that report progress to [`Activity`].

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use tokio::time::Instant;

use super::activity::Activity;
use super::streams::StreamPermit;

/// How often to probe a half-closed event stream. A disconnected client replies with a reset.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// An SSE comment, which clients ignore.
const PROBE: &[u8] = b":\n";

/// A request body. If the handler drops it early, the connection takes back the unread rest.
#[derive(Debug)]
pub(super) struct RequestBody {
    /// `None` after the last frame.
    body: Option<Incoming>,
    activity: Arc<Activity>,
}

impl RequestBody {
    pub(super) fn new(body: Incoming, activity: Arc<Activity>) -> Self {
        activity.unread.on_request();
        Self { body: Some(body), activity }
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        let frame = Pin::new(body).poll_frame(cx);
        self.activity.on_body(frame.is_ready());
        if matches!(frame, Poll::Ready(None)) {
            self.body = None;
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or(SizeHint::with_exact(0), Incoming::size_hint)
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if let Some(body) = self.body.take().filter(|body| !body.is_end_stream()) {
            self.activity.unread.on_dropped(body);
        }
    }
}

/// A response body, whose drop marks the end of the response.
#[derive(Debug)]
pub(super) struct ResponseBody {
    body: Body,
    activity: Arc<Activity>,
    stream: Option<EventStream>,
}

/// The state of a response that is a stream of server-sent events.
#[derive(Debug)]
struct EventStream {
    last_sent: Instant,
    /// A probe must not split a line.
    is_at_line_start: bool,
    _permit: StreamPermit,
}

impl ResponseBody {
    pub(super) fn new(body: Body, activity: Arc<Activity>) -> Self {
        Self { body, activity, stream: None }
    }

    pub(super) fn stream(body: Body, activity: Arc<Activity>, permit: StreamPermit) -> Self {
        activity.on_stream();
        let stream = EventStream { last_sent: Instant::now(), is_at_line_start: true, _permit: permit };
        Self { body, activity, stream: Some(stream) }
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let this = &mut *self;
        let frame = Pin::new(&mut this.body).poll_frame(cx);
        let Some(stream) = &mut this.stream else { return frame };

        // A half-closed client may still be reading, or may be gone. Only a write can tell.
        if frame.is_pending() {
            let is_due = this.activity.is_half_closed() && stream.last_sent.elapsed() >= PROBE_INTERVAL;
            if !is_due || !stream.is_at_line_start {
                return Poll::Pending;
            }
            stream.last_sent = Instant::now();
            return Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(PROBE)))));
        }

        let frame = ready!(frame);
        if let Some(Ok(frame)) = &frame
            && let Some(last) = frame.data_ref().and_then(|data| data.last())
        {
            stream.is_at_line_start = *last == b'\n';
            stream.last_sent = Instant::now();
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        self.activity.on_response_end();
    }
}
