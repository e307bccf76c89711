//! Sends several feeds in one stream.
//!
//! The feeds take turns, and only one works at a time. A feed holds permits of the whole server while it reads values,
//! so it must not be left halfway when a slow reader stops the stream. The others only wait for their next update.

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use knot_api::build;
use knot_api::feeds::{FeedRefusal, FeedSwitch};

use super::Feed;
use super::event::push_named;

/// The feeds of one connection, each with its index. The stream ends when one of them does.
#[derive(Debug, Default)]
pub struct Multiplexer {
    waiting: FuturesUnordered<BoxFuture<'static, (usize, Feed)>>,
    /// The feed that has sent a part of an event, and so keeps its turn.
    unfinished: Option<(usize, Feed)>,
    /// The feed that has sent the last event.
    current: Option<usize>,
    /// The text that precedes the next chunk.
    preface: Vec<u8>,
}

impl Multiplexer {
    pub fn add(&mut self, index: usize, mut feed: Feed) {
        self.waiting.push(Box::pin(async move {
            feed.wait_for_work().await;
            (index, feed)
        }));
    }

    /// Tells the reader that this feed has not opened.
    pub fn refuse(&mut self, index: usize, refusal: &FeedRefusal) {
        self.switch_to(index);
        push_named(&mut self.preface, "refused", refusal);
    }

    /// The next chunk of events, and the stream that follows it.
    pub async fn next(mut self) -> Option<(Bytes, Self)> {
        if !self.preface.is_empty() {
            return Some((std::mem::take(&mut self.preface).into(), self));
        }

        let (index, mut feed) = self.next_with_events().await?;
        let mut chunk = feed.take_chunk().await?;
        self.switch_to(index);
        if !self.preface.is_empty() {
            self.preface.extend_from_slice(&chunk);
            chunk = std::mem::take(&mut self.preface).into();
        }

        if feed.is_mid_event {
            self.unfinished = Some((index, feed));
        } else {
            self.add(index, feed);
        }
        Some((chunk, self))
    }

    /// Lets the feeds take steps until one has something to send. Returns `None` if one has ended.
    async fn next_with_events(&mut self) -> Option<(usize, Feed)> {
        if let Some(unfinished) = self.unfinished.take() {
            return Some(unfinished);
        }

        loop {
            let (index, mut feed) = self.waiting.next().await?;
            if feed.out.is_empty() {
                feed.step().await?;
            }
            if !feed.out.is_empty() {
                return Some((index, feed));
            }
            self.add(index, feed);
        }
    }

    fn switch_to(&mut self, index: usize) {
        if self.current.replace(index) != Some(index) {
            push_named(&mut self.preface, "feed", &build!(FeedSwitch { index }));
        }
    }
}
