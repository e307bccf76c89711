//! Streams a page of a list in key order. It buffers only [`CHUNK_BYTES`] and the documents that it is reading.
//!
//! A request has one [`KeyRange`] for each prefix that the caller may read, and a [`Walk`] iterates over them in turn.
//! An *entry* is the JSON of one document. The page ends when it is full, or has spent its [`Budget`] of reads.

use std::collections::VecDeque;
use std::sync::Arc;
use std::{fmt, mem};

use bytes::Bytes;
use knot_engine::documents::DocumentId;
use knot_engine::knob;
use knot_node::handle::Handle;

use super::scan::Scanned;
use super::walk::{KeyRange, Metadata, Omitted, Visited, Walk};
use super::{
    Budget, CHUNK_BYTES, Listed, Listing, NAMES_AT_ONCE, PAGE_BUDGET, PAGE_BYTES_MAX, PAGE_START, PageJson, count,
    end_page, plan, write_entry,
};
use crate::documents::error::DocumentError;
use crate::documents::indexes::Indexes;

/// Begins a page in key order. It is streamed unless it fits into one chunk.
pub(super) async fn page(
    handle: &Handle,
    indexes: &Indexes,
    mut listing: Listing,
    mut ranges: Vec<Arc<KeyRange>>,
    after: Option<String>,
) -> Result<Listed, DocumentError> {
    let mut counted = Scanned::default();
    let mut index = None;
    if listing.with_count {
        (counted, index) = count::count(handle, indexes, &mut listing, ranges.clone()).await?;
    }
    if let Some(filter) = &listing.filter {
        index = plan::narrow(handle, indexes, &mut ranges, filter, plan::PAGED_ENTRIES_MAX).await?.or(index);
        listing.range = ranges[0].clone();
    }

    let mut page = Page::begin(handle, listing, ranges, after, counted).await?;
    // An error in the first chunk can still fail the request.
    page.advance().await?;
    let json = if page.is_done { PageJson::Whole(page.json) } else { PageJson::Streamed(Box::new(page)) };
    Ok(Listed { json, index })
}

/// A page in key order.
pub struct Page {
    listing: Listing,
    walk: Walk,
    /// The ranges after that of `walk`, each with the request's position.
    later: VecDeque<(Arc<KeyRange>, Option<String>)>,
    budget: Budget,
    count: Option<usize>,
    damaged: Omitted,
    /// The text that has not been sent yet.
    json: Vec<u8>,
    entries: usize,
    /// The size of all entries so far.
    bytes: usize,
    /// The last visited document, whose key is the cursor of the next page.
    last: Option<DocumentId>,
    is_done: bool,
}

impl fmt::Debug for Page {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Page").field("last", &self.last).finish_non_exhaustive()
    }
}

impl Page {
    /// The next chunk of the text, and the page that follows it.
    pub async fn next(mut self: Box<Self>) -> Option<(Bytes, Box<Self>)> {
        if self.json.is_empty() && !self.is_done {
            // This fails only before the page's first document, which the first chunk has passed.
            self.advance().await.ok()?;
        }
        let chunk = Bytes::from(mem::take(&mut self.json));
        (!chunk.is_empty()).then_some((chunk, self))
    }

    /// Starts to walk the first of `ranges`, which is that of `listing`.
    async fn begin(
        handle: &Handle,
        listing: Listing,
        ranges: Vec<Arc<KeyRange>>,
        after: Option<String>,
        counted: Scanned,
    ) -> Result<Self, DocumentError> {
        // A page that lists every document needs no more than `limit` of them.
        let is_selective = listing.is_selective();
        let names_max = if is_selective { knob!("page_documents", NAMES_AT_ONCE) } else { listing.limit };
        let budget = if is_selective { PAGE_BUDGET } else { Budget { documents: listing.limit, ..PAGE_BUDGET } };

        let with_values = listing.with_values || is_selective;
        let (walk, mut damaged) =
            Walk::begin(handle, listing.range.clone(), after.clone(), names_max, with_values).await?;
        damaged.extend(counted.damaged);

        Ok(Self {
            count: listing.with_count.then_some(counted.count),
            listing,
            walk,
            later: ranges.into_iter().skip(1).map(|range| (range, after.clone())).collect(),
            budget,
            damaged,
            json: PAGE_START.to_vec(),
            entries: 0,
            bytes: 0,
            last: None,
            is_done: false,
        })
    }

    /// Writes the next chunk.
    async fn advance(&mut self) -> Result<(), DocumentError> {
        if self.last.is_none() {
            self.skip_finished_ranges().await?;
        }

        while self.json.len() < CHUNK_BYTES && !self.is_complete() {
            match self.add_next().await {
                Ok(()) => {}
                Err(error) if self.last.is_none() => return Err(error),
                // The page ends early, and the next one begins with the document that has failed.
                Err(_) => return self.finish(true),
            }
        }

        if self.is_complete() {
            self.finish(self.walk.has_more())?;
        }
        Ok(())
    }

    /// Writes the end of the page. If the list `has_more`, that includes the cursor.
    fn finish(&mut self, has_more: bool) -> Result<(), DocumentError> {
        let next = if has_more { self.last.as_ref().map(DocumentId::key) } else { None };

        // Later pages name their own damaged documents. A count lacks those too, so a page with a count names all.
        if self.count.is_none()
            && let Some(last) = next
        {
            self.damaged.keys.retain(|key| key.as_str() <= last);
        }

        end_page(&mut self.json, next, self.count, &self.damaged, &self.listing.caveats)?;
        self.is_done = true;
        Ok(())
    }

    fn is_complete(&self) -> bool {
        let is_full = self.entries == self.listing.limit || self.bytes >= PAGE_BYTES_MAX;
        is_full || self.budget.is_spent() || !self.walk.has_more()
    }

    /// Visits one document, and adds its entry if it matches.
    async fn add_next(&mut self) -> Result<(), DocumentError> {
        let Some((id, visited)) = self.walk.next().await? else { return self.skip_finished_ranges().await };
        self.budget.spend(&visited);

        let Listing { filter, projection, .. } = &self.listing;
        match visited {
            Visited::Live(metadata, Some(json)) if filter.is_some() || projection.is_some() => {
                if let Some(value) = self.listing.parse_if_matching(&json)? {
                    self.add(&id, &metadata, self.listing.shown(json, value));
                }
            }
            Visited::Live(metadata, json) if self.listing.with_values => self.add(&id, &metadata, json),
            Visited::Live(metadata, _) => self.add(&id, &metadata, None),
            Visited::Damaged => drop(self.damaged.keys.insert(id.key().to_owned())),
            Visited::Skipped => {}
        }

        self.last = Some(id);
        self.skip_finished_ranges().await
    }

    /// Moves the walk on to the next range that has documents, unless its own has more.
    async fn skip_finished_ranges(&mut self) -> Result<(), DocumentError> {
        while !self.walk.has_more()
            && let Some((range, after)) = self.later.pop_front()
        {
            self.damaged.extend(self.walk.continue_with(range, after).await?);
        }
        Ok(())
    }

    fn add(&mut self, id: &DocumentId, metadata: &Metadata, value: Option<Bytes>) {
        if self.entries > 0 {
            self.json.push(b',');
        }
        let start = self.json.len();
        write_entry(&mut self.json, id.key(), metadata, value.as_deref());
        self.entries += 1;
        self.bytes += self.json.len() - start;
    }
}
