//! Streams a page of an export: one line for each document, and then an ordinary page without documents.
//!
//! The engine copies a batch of names, and a job appends the line of each stored value. Several batches are read at once.
//! At the first document that has no stored value or that is large, a [`Walk`] takes over for the rest of the page.

use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::{fmt, mem};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use knot_api::documents::PAGE_ROWS_MAX;
use knot_engine::knob;
use knot_formats::export::LineFormat;
use knot_node::handle::{Handle, ServerEngine, Stopped};
use knot_node::storage::Place;

use super::walk::{KeyRange, Omitted, Visited, Walk};
use super::{CHUNK_BYTES, Caveats, PAGE_BYTES_MAX, PAGE_START, end_page};
use crate::documents::error::DocumentError;

/// The names in the first batch. Later ones are sized by the documents so far.
const FIRST_BATCH_NAMES: usize = 64;
const BATCH_NAMES_MAX: usize = 1_024;
/// The size that the lines of a batch should have. A job stops at twice as much.
const BATCH_BYTES: usize = 256 << 10;
const BATCHES_AT_ONCE: usize = 6;

/// A page of an export.
pub struct ExportPage {
    handle: Handle,
    format: Arc<LineFormat>,
    /// The first is being read.
    ranges: VecDeque<Arc<KeyRange>>,
    source: Source,
    /// The key of the last document that the page or an earlier one has passed.
    last: Option<String>,
    documents: usize,
    bytes: usize,
    damaged: Omitted,
    caveats: Caveats,
    is_done: bool,
}

/// Where the next lines of the first range come from.
enum Source {
    Batches(Batches),
    /// A walk, and how many documents it may still visit.
    Walk(Box<Walk>, usize),
}

/// The batches of a range that are being read.
#[derive(Default)]
struct Batches {
    reading: FuturesOrdered<BoxFuture<'static, Result<Batch, Stopped>>>,
    names_reading: usize,
    /// The last name of the last batch, while that is being read.
    after: Option<String>,
    has_taken_all: bool,
}

/// Some names, and the lines of the first of them.
struct Batch {
    format: Arc<LineFormat>,
    names: String,
    /// Where each name ends.
    ends: Vec<usize>,
    text: Vec<u8>,
    lines: usize,
}

impl fmt::Debug for ExportPage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExportPage").field("last", &self.last).finish_non_exhaustive()
    }
}

impl ExportPage {
    pub(super) fn new(
        handle: &Handle,
        format: LineFormat,
        ranges: Vec<Arc<KeyRange>>,
        after: Option<String>,
        caveats: Caveats,
    ) -> Self {
        Self {
            handle: handle.clone(),
            format: Arc::new(format),
            ranges: ranges.into(),
            source: Source::Batches(Batches::default()),
            last: after,
            documents: 0,
            bytes: 0,
            damaged: Omitted::default(),
            caveats,
            is_done: false,
        }
    }

    /// The next chunk of the text, or `None` after the last. It fails only before the page's first document.
    pub async fn next(&mut self) -> Result<Option<Bytes>, DocumentError> {
        let mut text = Vec::new();
        while text.is_empty() && !self.is_done {
            match self.advance(&mut text).await {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => self.finish(&mut text)?,
                Err(error) if self.documents == 0 => return Err(error),
                // The page ends early, and the next one begins with the document that has failed.
                Err(_) => self.finish(&mut text)?,
            }
        }
        Ok((!text.is_empty()).then(|| text.into()))
    }

    /// Writes some lines into `text`, which is empty. Breaks if the page is complete.
    async fn advance(&mut self, text: &mut Vec<u8>) -> Result<ControlFlow<()>, DocumentError> {
        let Some(range) = self.ranges.front().cloned() else { return Ok(ControlFlow::Break(())) };
        match self.source {
            Source::Batches(_) => self.copy_batch(&range, text).await,
            Source::Walk(..) => self.walk(text).await,
        }
    }

    async fn copy_batch(
        &mut self,
        range: &Arc<KeyRange>,
        text: &mut Vec<u8>,
    ) -> Result<ControlFlow<()>, DocumentError> {
        self.start_batches(range).await?;
        let Source::Batches(batches) = &mut self.source else { return Ok(ControlFlow::Continue(())) };
        let Some(batch) = batches.reading.next().await else {
            if !batches.has_taken_all {
                return Ok(ControlFlow::Break(()));
            }
            self.end_range();
            return Ok(ControlFlow::Continue(()));
        };

        let mut batch = batch?;
        batches.names_reading -= batch.ends.len();
        self.documents += batch.lines;
        self.bytes += batch.text.len();
        *text = mem::take(&mut batch.text);
        if let Some(last) = batch.lines.checked_sub(1) {
            self.last = Some(batch.name(last).to_owned());
        }

        if batch.lines < batch.ends.len() {
            let names_max = knob!("page_documents", PAGE_ROWS_MAX);
            let (walk, damaged) = Walk::begin(&self.handle, range.clone(), self.last.clone(), names_max, true).await?;
            self.damaged.extend(damaged);
            self.source = Source::Walk(Box::new(walk), PAGE_ROWS_MAX);
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Starts to read further batches, as long as they are likely to fit into the page.
    async fn start_batches(&mut self, range: &Arc<KeyRange>) -> Result<(), Stopped> {
        let Source::Batches(batches) = &mut self.source else { return Ok(()) };
        let line_bytes = self.bytes.checked_div(self.documents);
        let names_max = line_bytes.map_or(FIRST_BATCH_NAMES, |bytes| (BATCH_BYTES / bytes.max(1)).max(1));
        let names_max = names_max.min(knob!("page_documents", BATCH_NAMES_MAX));
        let batches_max = if line_bytes.is_some() { BATCHES_AT_ONCE } else { 1 };

        while !batches.has_taken_all
            && batches.reading.len() < batches_max
            && self.bytes + batches.names_reading * line_bytes.unwrap_or(0) < PAGE_BYTES_MAX
        {
            let is_first = batches.after.is_none();
            let after = batches.after.take().or_else(|| self.last.clone());
            let (range, format) = (range.clone(), self.format.clone());
            let take = move |engine: &ServerEngine, _| {
                let damaged = if is_first { range.damaged(engine, after.as_deref()) } else { Omitted::default() };
                (Batch::new(engine, &range, after.as_deref(), names_max, format), damaged)
            };
            let ((batch, places), damaged) = self.handle.query(take).await?;

            self.damaged.extend(damaged);
            batches.has_taken_all = places.len() < names_max;
            let Some(last) = places.len().checked_sub(1) else { break };
            batches.after = Some(batch.name(last).to_owned());
            batches.names_reading += places.len();

            // A task of its own goes on while the client is slow, and so gives its permit back.
            let handle = self.handle.clone();
            let reading = tokio::spawn(async move {
                let _permit = handle.value_permit().await?;
                handle.copy_stored(places, batch, Batch::append).await
            });
            batches.reading.push_back(Box::pin(async { reading.await.map_err(|_| Stopped)? }));
        }
        Ok(())
    }

    async fn walk(&mut self, text: &mut Vec<u8>) -> Result<ControlFlow<()>, DocumentError> {
        let Source::Walk(walk, visits_left) = &mut self.source else { return Ok(ControlFlow::Continue(())) };
        while text.len() < CHUNK_BYTES {
            if *visits_left == 0 || self.bytes >= PAGE_BYTES_MAX {
                return Ok(ControlFlow::Break(()));
            }
            let Some((id, visited)) = walk.next().await? else {
                self.end_range();
                break;
            };

            let start = text.len();
            match visited {
                Visited::Live(_, json) => self.format.append(text, id.key(), &json.unwrap_or_default()),
                Visited::Damaged => drop(self.damaged.keys.insert(id.key().to_owned())),
                Visited::Skipped => {}
            }
            *visits_left -= 1;
            self.documents += 1;
            self.bytes += text.len() - start;
            self.last = Some(id.key().to_owned());
        }
        Ok(ControlFlow::Continue(()))
    }

    fn end_range(&mut self) {
        self.ranges.pop_front();
        self.source = Source::Batches(Batches::default());
    }

    /// Writes the page that ends the text. Unless all ranges have ended, it has a cursor.
    fn finish(&mut self, text: &mut Vec<u8>) -> Result<(), DocumentError> {
        let next = if self.ranges.is_empty() { None } else { self.last.as_deref() };
        if let Some(last) = next {
            // Later pages name their own damaged documents.
            self.damaged.keys.retain(|key| key.as_str() <= last);
        }

        text.extend_from_slice(PAGE_START);
        end_page(text, next, None, &self.damaged, &self.caveats)?;
        text.push(b'\n');
        self.is_done = true;
        Ok(())
    }
}

impl Batch {
    /// Takes the next names from the engine. Also returns their places.
    fn new(
        engine: &ServerEngine,
        range: &KeyRange,
        after: Option<&str>,
        names_max: usize,
        format: Arc<LineFormat>,
    ) -> (Self, Vec<Place>) {
        let ends = Vec::with_capacity(names_max);
        let mut batch = Self { format, names: String::new(), ends, text: Vec::new(), lines: 0 };
        let mut places = Vec::with_capacity(names_max);
        engine.visit_names((&range.scope, &range.collection, &range.prefix), after, names_max, &mut |name, place| {
            batch.names.push_str(name);
            batch.ends.push(batch.names.len());
            places.push(*place);
        });
        (batch, places)
    }

    fn name(&self, index: usize) -> &str {
        name_at(&self.names, &self.ends, index)
    }

    /// Appends the line of the next name, unless its document is large. A slow client would keep one in each batch.
    fn append(&mut self, json: &[u8]) -> ControlFlow<()> {
        if json.len() > BATCH_BYTES {
            return ControlFlow::Break(());
        }

        self.format.append(&mut self.text, name_at(&self.names, &self.ends, self.lines), json);
        if self.lines == 0 {
            self.text.reserve((self.text.len() * self.ends.len() * 9 / 8).min(2 * BATCH_BYTES));
        }

        self.lines += 1;
        if self.text.len() < 2 * BATCH_BYTES { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}

fn name_at<'a>(names: &'a str, ends: &[usize], index: usize) -> &'a str {
    let start = index.checked_sub(1).map_or(0, |before| ends[before]);
    &names[start..ends[index]]
}
