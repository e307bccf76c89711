//! Compares the index with a list of records that is searched in full for each query.

use knot_measure::sampled;

use super::*;
use crate::Random;

const SECRET: [u8; 32] = [3; 32];
const COLLECTIONS: [&str; 3] = ["a", "notes", "notes2"];

#[derive(Default)]
struct Model {
    records: BTreeMap<DocKey, DocumentRecord>,
    hidden: BTreeSet<DocKey>,
}

struct Trace {
    index: Index,
    model: Model,
    random: Random,
    sequence: u64,
}

fn scopes() -> [Scope; 2] {
    [Scope::Global, Scope::Zone("au".into())]
}

impl Trace {
    fn new(seed: u8) -> Self {
        let index = Index::new(SECRET, DocumentRecords::default(), Faults::default());
        Self { index, model: Model::default(), random: Random::new(&[seed; 32], "index"), sequence: 0 }
    }

    /// Names share prefixes, and their lengths surround those of a word and of an inline name.
    fn name(&mut self) -> String {
        let prefix = "p".repeat([0, 0, 5, 6, 12, 20, 21, 60][self.random.index(8)]);
        (0..=self.random.index(3)).fold(prefix, |name, _| name + ["a", "p", "é", " "][self.random.index(4)])
    }

    fn id(&mut self) -> DocumentId {
        let (scope, collection) = (self.random.index(5) / 4, [0, 1, 1, 1, 1, 2][self.random.index(6)]);
        DocumentId::new(scopes()[scope].clone(), COLLECTIONS[collection], &self.name()).unwrap()
    }

    /// Half of the keys share their first bytes, which real hashes do only among millions.
    fn key(id: &DocumentId) -> DocKey {
        let mut key = DocKey::new(&SECRET, id);
        if key.0[23].is_multiple_of(2) {
            key.0[SCOPE_TAG_BYTES..][..9].fill(u8::MAX);
        }
        key
    }

    fn some_key(&mut self) -> DocKey {
        let at = self.random.index(self.model.records.len() * 9 / 8 + 1);
        self.model.records.keys().nth(at).copied().unwrap_or_else(|| Self::key(&self.id()))
    }

    fn base(&mut self) -> Rank {
        let mut base = Rank::default();
        base.changes = [0, 0, 0, 2, 7][self.random.index(5)];
        base
    }

    fn record(&mut self, id: DocumentId) -> DocumentRecord {
        self.sequence += 1 + self.random.below(3);
        let heads = [0, 1, 1, 1, 1, 2, 3][self.random.index(7)];
        let (deleted, is_revived_or_expired) = (self.random.index(3) == 0, self.random.index(2) == 0);
        DocumentRecord {
            id,
            heads: (0..heads).map(|_| ChangeHash(self.random.bytes())).collect(),
            deleted,
            revived: is_revived_or_expired && !deleted,
            expired: is_revived_or_expired && deleted,
            sequence: self.sequence,
            modified: self.random.below(1 << 50).cast_signed(),
            changes: [8, 9][self.random.index(2)],
            verified: [0, 3, 8][self.random.index(3)],
            quarantined: [0, 0, 0, 1, 4][self.random.index(5)],
            base: self.base(),
            countdowns: None,
        }
    }

    /// `updates` of 16 steps are updates.
    fn step(&mut self, updates: usize) {
        if self.random.index(16) < updates {
            let id = self.id();
            let (key, record) = (Self::key(&id), self.record(id));
            self.index.update(key, record.clone());
            self.model.records.insert(key, record);
            return;
        }
        let (key, base) = (self.some_key(), self.base());
        match (self.random.index(8), self.model.records.get_mut(&key)) {
            (0, Some(record)) => {
                assert_eq!(self.index.set_base(&key, base), base.changes.saturating_sub(record.base.changes));
                (record.base, record.verified) = (base, record.verified.max(base.changes));
            }
            (1, Some(record)) => {
                self.index.set_verified(&key, 9);
                record.verified = record.changes;
            }
            (2, _) => {
                let is_hidden = !self.model.hidden.remove(&key) && self.model.hidden.insert(key);
                self.index.set_hidden(key, is_hidden);
            }
            _ => {
                self.index.remove(&key);
                self.model.records.remove(&key);
            }
        }
    }

    /// Pushes the records in a random order, some after an outdated one.
    fn restart(&mut self) {
        let mut rows: Vec<_> = self.model.records.clone().into_iter().collect();
        self.random.shuffle(&mut rows);
        let mut records = DocumentRecords::default();
        for (key, record) in rows.iter().take(self.random.index(2) * 20) {
            records.push(*key, &self.record(record.id.clone()));
        }
        rows.iter().for_each(|(key, record)| records.push(*key, record));
        self.index = Index::new(SECRET, records, Faults::default());
        assert_eq!(self.index.sequence(), rows.iter().map(|(_, record)| record.sequence).max().unwrap_or(0));
        self.model.hidden.clear();
    }

    fn check(&mut self) {
        let (probe, sequence) = (self.some_key(), self.random.below(self.sequence + 2));
        let (name, limit) = (self.name(), [1, 7, usize::MAX][self.random.index(3)]);
        let after = (self.random.index(3) > 0).then(|| self.name());
        let prefix: String = name.chars().take(self.random.index(8)).collect();
        let Self { index, model, .. } = self;
        model.check_documents(index, probe);
        model.check_feed(index, sequence, limit);
        for scope in scopes() {
            model.check_collections(index, &scope);
            for collection in COLLECTIONS {
                model.check_list(index, (&scope, collection), &prefix, after.as_deref(), limit);
                model.check_tombstones(index, (&scope, collection), sequence / 2..=sequence, limit);
            }
            for depth in [0, 1, 2, 9, 16] {
                model.check_sums(index, &scope, &probe.0[SCOPE_TAG_BYTES..][..depth]);
            }
        }
    }
}

impl Model {
    fn summary(&self, key: &DocKey) -> Option<Summary> {
        self.records.get(key).filter(|_| !self.hidden.contains(key)).map(summary)
    }

    fn collection(&self, (scope, name): (&Scope, &str), deleted: bool) -> Vec<(&DocKey, &DocumentRecord)> {
        let is_in = |id: &DocumentId| id.scope() == scope && id.collection() == name;
        self.records.iter().filter(|(_, record)| is_in(&record.id) && record.deleted == deleted).collect()
    }

    fn check_documents(&self, index: &Index, probe: DocKey) {
        assert_eq!(index.is_empty(), self.records.is_empty());
        for key in self.records.keys().chain([&probe]) {
            let record = self.records.get(key);
            assert_eq!((index.record(key).as_ref(), index.contains(key)), (record, record.is_some()));
            assert_eq!(index.heads(key), record.map(|record| &record.heads[..]));
            assert_eq!(index.id(key).as_ref(), record.map(|record| &record.id));
            assert_eq!(index.is_deleted(key), record.is_some_and(|record| record.deleted));
            assert_eq!(index.summary(key), self.summary(key));
        }
        let quarantined = || self.records.values().filter(|record| record.quarantined > 0);
        assert!(index.with_quarantined().eq(quarantined().map(|record| (record.id.clone(), record.quarantined))));
        assert_eq!(index.quarantined(), quarantined().map(|record| u64::from(record.quarantined)).sum::<u64>());
    }

    fn check_feed(&self, index: &Index, after: u64, limit: usize) {
        let mut later: Vec<_> = self.records.clone().into_iter().filter(|(_, it)| it.sequence > after).collect();
        later.sort_by_key(|(_, record)| record.sequence);
        assert_eq!(index.updated_after(after).collect::<Vec<_>>(), later);
        let shown: Vec<_> = later.iter().filter_map(|(key, _)| self.summary(key)).take(limit).collect();
        assert_eq!(index.changes_since(after, limit), shown);
    }

    fn check_collections(&self, index: &Index, scope: &Scope) {
        let counted = |deleted| {
            let counts = COLLECTIONS.map(|name| (Arc::from(name), self.collection((scope, name), deleted).len()));
            counts.into_iter().filter(|(_, count)| *count > 0)
        };
        assert_eq!(index.collections(scope), counted(false).collect::<Vec<_>>());
        assert!(index.with_tombstones(scope).eq(counted(true).map(|(name, _)| name)));
        let status = index.scopes().into_iter().find(|status| status.scope == *scope);
        let totals = [false, true].map(|deleted| counted(deleted).map(|(_, count)| count as u64).sum::<u64>());
        assert_eq!(status.map_or([0, 0], |status| [status.documents, status.deleted]), totals);
    }

    fn check_list(&self, index: &Index, of: (&Scope, &str), prefix: &str, after: Option<&str>, limit: usize) {
        let mut listed: Vec<_> = self.collection(of, false).iter().filter_map(|(key, _)| self.summary(key)).collect();
        listed.retain(|summary| summary.id.key().starts_with(prefix) && Some(summary.id.key()) > after);
        listed.sort_by(|one, other| one.id.cmp(&other.id));
        listed.truncate(limit);
        assert_eq!(index.list(of.0, of.1, prefix, after, limit), listed);
    }

    fn check_tombstones(&self, index: &Index, of: (&Scope, &str), range: RangeInclusive<u64>, limit: usize) {
        let mut found: Vec<_> = self.collection(of, true).iter().map(|(key, it)| (it.sequence, **key)).collect();
        found.retain(|(sequence, _)| range.contains(sequence));
        found.sort_unstable();
        found.truncate(limit);
        assert_eq!(index.tombstones(of.0, &of.1.into(), range, limit), found);
    }

    fn check_sums(&self, index: &Index, scope: &Scope, prefix: &[u8]) {
        let is_in = |key: &DocKey, id: &DocumentId| id.scope() == scope && key.0[SCOPE_TAG_BYTES..].starts_with(prefix);
        let found = || self.records.iter().filter(|(key, it)| is_in(key, &it.id)).map(|(key, it)| (key, &it.heads[..]));
        assert!(index.range(scope, prefix).eq(found()));
        let (mut root, mut sums) = (Sum::default(), vec![Sum::default(); FANOUT]);
        for (key, heads) in found() {
            let bytes: Vec<u8> = key.0.into_iter().chain(heads.iter().flat_map(|head| head.0)).collect();
            let hash = u128::from_le_bytes(*blake3::keyed_hash(&SECRET, &bytes).as_bytes().first_chunk().unwrap());
            sums[usize::from(*key.0.get(SCOPE_TAG_BYTES + prefix.len()).unwrap_or(&0))].add(hash);
            root.add(hash);
        }
        assert_eq!(index.split(scope, prefix), sums);
        assert!(!prefix.is_empty() || index.root(scope) == root);
    }
}

#[test]
fn the_index_agrees_with_a_plain_model_while_it_grows_restarts_and_empties() {
    for seed in 0..sampled(4) {
        let (mut run, mut most) = (Trace::new(seed), 0);
        for updates in [15, 8, 0, 12, 0, 0] {
            // The checks take most of the time. A sample has fewer, among as many steps and restarts.
            for _ in 0..sampled(50) {
                (0..2_000 / sampled(50)).for_each(|_| run.step(updates));
                if run.random.index(sampled(20)) == 0 {
                    run.restart();
                }
                run.check();
                most = most.max(run.model.records.len());
            }
        }
        assert!(most > 600 && run.index.is_empty(), "{most} documents fill more than a page");
    }
}

#[test]
fn a_record_with_another_id_replaces_the_old_name() {
    let mut run = Trace::new(9);
    let [old, new] = ["a", "notes"].map(|collection| DocumentId::new(Scope::Global, collection, collection).unwrap());
    let key = Trace::key(&new);
    for id in [old, new] {
        let record = DocumentRecord { deleted: false, ..run.record(id) };
        run.index.update(key, record.clone());
        run.model.records.insert(key, record);
        run.check();
    }
}

/// A planted bug repeats sequence numbers. The feed then loses documents, but the index must not fail.
#[test]
fn documents_with_equal_sequence_numbers_can_be_found_and_removed() {
    let mut run = Trace::new(10);
    for step in 0..3_000 {
        run.sequence = run.random.below(40);
        run.step(10);
        if step % 500 == 0 {
            run.restart();
        }
        assert!(run.index.updated_after(0).map(|(_, record)| record.sequence).is_sorted_by(|one, next| one < next));
    }
    let probe = run.some_key();
    run.model.check_documents(&run.index, probe);
    run.model.records.keys().for_each(|key| run.index.remove(key));
    assert!(run.index.is_empty() && run.index.changes_since(0, 1).is_empty());
}

#[test]
fn keys_and_etags_are_those_of_earlier_releases() {
    let mut run = Trace::new(11);
    run.index.add_scope(Scope::Global);
    for id in scopes().map(|scope| DocumentId::new(scope, "notes", "one").unwrap()) {
        let [tag, name] =
            [id.scope().to_string(), "notes/one".into()].map(|it| blake3::keyed_hash(&SECRET, it.as_bytes()));
        assert_eq!(run.index.key(&id).0[..], [&tag.as_bytes()[..8], &name.as_bytes()[..16]].concat());
    }
    let material = [&[0; 4][..], &[7; 32]].concat();
    assert_eq!(etag(&[ChangeHash([7; 32])]).0, blake3::derive_key("knot 2026 etag", &material)[..16]);
}
