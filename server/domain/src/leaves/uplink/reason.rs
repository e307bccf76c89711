//! Why a leaf lists edits as refused.

use crate::leaves::status::Problem;

/// An entry stores only the text, so whatever depends on the reason is decided when the entry is written.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Reason {
    #[error("the document was deleted in the cluster")]
    Deleted,
    #[error("the cluster was restored from a backup, and has deleted a document of this name")]
    DeletedOrLost,
    #[error("the cluster has deleted a document of this name; if it was restored since, that may be an earlier one")]
    EarlierDeleted,
    #[error("the cluster has purged this document, and holds another one of the same name")]
    NameReused,
    #[error("the cluster has deleted an earlier version of this document, and may still restore the later one")]
    PartlyDeleted,
    #[error("the cluster has received this document from the leaf before, and may have deleted it since")]
    ReceivedBefore,
    #[error("the cluster has lost changes of this document, as after a restore")]
    ChangesLost,
    #[error("the cluster no longer has the history of these edits")]
    HistoryGone,
    #[error("the cluster has trimmed the history of these edits, and may have changed their fields")]
    Conflict,
    #[error("the cluster lacked these edits of another server or leaf, which may have delivered them since")]
    OfAnotherAuthor,
    #[error("these values had lost a conflict in the listed document, and this may be their last copy")]
    LostConflict,
    #[error("the document was written before this server became a leaf")]
    BeforeLeaf,
    #[error("this leaf's disk has damaged the document, so its edits may be incomplete, and {0}")]
    Damaged(Box<Self>),
    #[error("the user may not read this collection")]
    Unreadable,
    #[error("the grants do not include this document")]
    NotGranted,
    #[error("the collection is no longer selected")]
    Deselected,
    #[error("the leaf now belongs to another user")]
    OtherUser,
    #[error("{0}")]
    SignedOut(Problem),
    /// The server has refused a push with this message.
    #[error("{0}")]
    Rejected(String),
}
