//! Copies the documents of a range from their stored values into the text of a page, without visiting them one by one.
//!
//! The engine copies a batch of names, and a job writes the entry of each stored value. Several batches are read at
//! once. A batch is *cut* before a document that is large or has no stored value. The page then continues with a
//! [`Walk`](super::walk::Walk).

use std::ops::ControlFlow;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use knot_engine::{ValueView, knob};
use knot_node::handle::{Handle, ServerEngine, Stopped};
use knot_node::storage::Place;

use super::Budget;
use super::form::PageForm;
use super::walk::{KeyRange, Omitted};

const BATCH_NAMES_MAX: usize = 1_024;
const BATCHES_AT_ONCE: usize = 6;

/// The batches of one range.
pub(super) struct Batches {
    handle: Handle,
    range: Arc<KeyRange>,
    form: Arc<PageForm>,
    reading: FuturesOrdered<BoxFuture<'static, Result<Batch, Stopped>>>,
    names_reading: usize,
    /// The last name taken from the engine.
    after: Option<String>,
    has_more_names: bool,
    /// The average size of an entry in the last finished batch.
    entry_bytes: Option<usize>,
}

/// Some names, and the entries of the first of them.
pub(super) struct Batch {
    form: Arc<PageForm>,
    names: String,
    name_ends: Vec<usize>,
    text: Vec<u8>,
    entry_ends: Vec<usize>,
}

impl Batches {
    /// Starts to read after a key. No batch has the keys that are known to be damaged, which go into `damaged`.
    pub(super) async fn begin(
        handle: &Handle,
        range: Arc<KeyRange>,
        form: Arc<PageForm>,
        after: Option<String>,
        room: Budget,
        damaged: &mut Omitted,
    ) -> Result<Self, Stopped> {
        let names = room.documents.min(form.first_batch_names());
        let mut batches = Self {
            handle: handle.clone(),
            range,
            form,
            reading: FuturesOrdered::new(),
            names_reading: 0,
            after,
            has_more_names: true,
            entry_bytes: None,
        };
        batches.start_batch(names, damaged).await?;
        Ok(batches)
    }

    pub(super) fn has_more(&self) -> bool {
        self.has_more_names || !self.reading.is_empty()
    }

    /// The next batch, if the range has one. It is cut after the entry that uses up `room`, which must not be spent.
    pub(super) async fn next(&mut self, room: Budget, damaged: &mut Omitted) -> Result<Option<Batch>, Stopped> {
        while let Some(names) = self.names_to_take(room) {
            self.start_batch(names, damaged).await?;
        }

        let Some(mut batch) = self.reading.next().await.transpose()? else { return Ok(None) };
        self.names_reading -= batch.name_ends.len();
        self.entry_bytes = batch.text.len().checked_div(batch.len());

        batch.entry_ends.truncate(batch.entry_ends.partition_point(|end| *end < room.bytes) + 1);
        batch.text.truncate(batch.entry_ends.last().copied().unwrap_or(0));
        Ok(Some(batch))
    }

    /// The size of a further batch, unless those that are being read are enough, or will probably use up `room`.
    fn names_to_take(&self, room: Budget) -> Option<usize> {
        if !self.has_more_names || self.reading.len() >= BATCHES_AT_ONCE {
            return None;
        }

        let entry_bytes = self.entry_bytes?;
        let fitting = room.documents.min(room.bytes.div_ceil(entry_bytes)).saturating_sub(self.names_reading);
        (fitting > 0).then(|| fitting.min(self.form.batch_bytes().div_ceil(entry_bytes)))
    }

    /// Takes up to `names` further names, and starts their job.
    async fn start_batch(&mut self, names: usize, damaged: &mut Omitted) -> Result<(), Stopped> {
        let names = names.min(knob!("page_documents", BATCH_NAMES_MAX));
        let (range, form, after) = (self.range.clone(), self.form.clone(), self.after.clone());
        let take = move |engine: &ServerEngine, _| {
            let mut batch = Batch::new(form, names);
            let mut places = Vec::with_capacity(names);
            let has_more = batch.take_names(engine, &range, after.as_deref(), names, &mut places);
            (batch, places, has_more, range.damaged(engine, after.as_deref()))
        };
        let (batch, places, has_more, hidden) = self.handle.query(take).await?;
        damaged.extend(hidden);

        self.has_more_names = has_more;
        if let Some(last) = places.len().checked_sub(1) {
            self.after = Some(name_at(&batch.names, &batch.name_ends, last).to_owned());
            self.names_reading += places.len();

            // Without a task of its own, the job would keep its permit for as long as a slow client delays the page.
            let handle = self.handle.clone();
            let reading = tokio::spawn(async move {
                let _permit = handle.value_permit().await?;
                handle.copy_stored(places, batch, Batch::append).await
            });
            self.reading.push_back(Box::pin(async { reading.await.map_err(|_| Stopped)? }));
        }
        Ok(())
    }
}

impl Batch {
    /// The number of entries.
    pub(super) const fn len(&self) -> usize {
        self.entry_ends.len()
    }

    /// Whether some of the names have no entry.
    pub(super) const fn is_cut(&self) -> bool {
        self.len() < self.name_ends.len()
    }

    /// The key of the last entry.
    pub(super) fn last_key(&self) -> Option<&str> {
        Some(name_at(&self.names, &self.name_ends, self.len().checked_sub(1)?))
    }

    pub(super) fn into_text(self) -> Vec<u8> {
        self.text
    }

    fn new(form: Arc<PageForm>, names: usize) -> Self {
        let (name_ends, entry_ends) = (Vec::with_capacity(names), Vec::with_capacity(names));
        Self { form, names: String::new(), name_ends, text: Vec::new(), entry_ends }
    }

    /// Takes up to `limit` names from the engine, and puts their places into `places`. Returns whether more follow.
    fn take_names(
        &mut self,
        engine: &ServerEngine,
        range: &KeyRange,
        after: Option<&str>,
        limit: usize,
        places: &mut Vec<Place>,
    ) -> bool {
        let mut has_more = false;
        engine.visit_names((&range.scope, &range.collection, &range.prefix), after, limit + 1, &mut |name, place| {
            has_more = places.len() == limit;
            if !has_more {
                self.names.push_str(name);
                self.name_ends.push(self.names.len());
                places.push(*place);
            }
        });
        has_more
    }

    /// Appends the entry of the next name, unless its document is large. A slow client would keep one in each batch.
    fn append(&mut self, value: &ValueView<'_>) -> ControlFlow<()> {
        let batch_bytes = self.form.batch_bytes();
        if value.json.len() > batch_bytes {
            return ControlFlow::Break(());
        }

        let key = name_at(&self.names, &self.name_ends, self.entry_ends.len());
        self.form.append_stored(&mut self.text, key, value);
        if self.entry_ends.is_empty() {
            self.text.reserve((self.text.len() * self.name_ends.len() * 9 / 8).min(2 * batch_bytes));
        }

        self.entry_ends.push(self.text.len());
        if self.text.len() < 2 * batch_bytes { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    }
}

fn name_at<'a>(names: &'a str, ends: &[usize], index: usize) -> &'a str {
    let start = index.checked_sub(1).map_or(0, |before| ends[before]);
    &names[start..ends[index]]
}
