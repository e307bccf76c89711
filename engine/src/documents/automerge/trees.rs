//! Holds every value that was written to a document, and knows which change has seen which.
//!
//! | Module | Job |
//! |---|---|
//! | [`history`] | says which change has seen which, and to which life it belongs |
//! | [`pool`] | numbers the operations, and holds the texts |
//! | [`tree`] | stores the values of one tree, the overwritten ones included |
//! | [`roots`] | names the top-level maps that reads use |
//! | [`steps`] | decodes the operations of a change for the trees |
//! | [`copies`] | says which merged values the copies in the plain tree stand for |
//! | [`legacy_change`] | applies a change without a note to the merged tree |
//! | [`apply`] | holds the two trees, and applies the operations of a change to both |
//!
//! # Two trees
//!
//! The *merged tree* holds the values as the notes mean them, and serves reads. The *plain tree* holds the same
//! operations without their notes, as the Automerge library stores them. It validates changes, and tells the next
//! writer what a reader without notes has to work with.
//!
//! There are two such readers, the library and release 0.1.0, and they can differ. Of concurrent objects in one field,
//! the library shows one, while the release unites them.
//!
//! Suppose that a client moves `x` to the end of `[x, y]`. In the plain tree, that deletes `x` and inserts a *copy*, a
//! value that only stands in for one of the merged tree. In the merged tree, `x` itself gets a new position. If another
//! client concurrently edits `x`, the merged tree shows that edit, and the copy lacks it. Such a difference between the
//! trees is *drift*, and the next edit repairs it.
//!
//! # Inside a tree
//!
//! A *slot* is a field or array element, with every value that was written to it. A value is live until a change
//! overwrites it.
//!
//! *Object* and *array* are the words for JSON. A tree stores them in *containers*, which Automerge calls *maps* and
//! *lists*. Concurrent containers can unite, so one object can consist of several maps, and one array of several lists.
//!
//! A *position* is a place in a list. An insertion creates a position, which is also the slot of the new element. A
//! move creates a *marker*: a position that holds no value, and only names the moved element.
//!
//! Overwriting a container also *covers* what its author had seen inside. Any other write in there was concurrent, and
//! is *stranded*: a read reports the removed value as a conflict. For example, A removes the object `{"x": 1}` while B
//! adds `"y": 2` to it. The removal covers `x`, and `y` is stranded.
//!
//! A *life* lasts from one creation of the document to its delete. Each life has its own top-level map, which Automerge
//! calls the root, so a document that is created again shows none of its old values.
//!
//! # Two types that all higher layers use
//!
//! A [`Serial`] is the local number of an operation, and so names the value, slot or position that it created. Unlike
//! an `Id`, it means nothing to another server. A [`Stamp`] names a change, and says which others it has seen.

mod apply;
mod copies;
mod history;
mod legacy_change;
mod pool;
mod roots;
mod steps;
mod tree;

pub(crate) use self::apply::{MergeOutcome, TreePair};
pub(crate) use self::copies::Copies;
pub(crate) use self::history::{AuthorPrefix, History, Life, Stamp, Stamps, VectorClock, all_lives, lives_left};
pub(crate) use self::pool::{Pool, Serial, Serials, narrow};
pub(crate) use self::roots::{LifeRoots, ReplacedLife};
pub(crate) use self::steps::{StepAction, TreeStep, TreeSteps};
pub(crate) use self::tree::{
    Datum, ElementKey, Flag, FlagSet, IncrementTally, Journal, Layout, LivePositions, Overwrite, SeenOps,
    SharedEntries, SlotIter, SlotKey, Tag, Tree, TreeAddress, TreeRef, Writer,
};
