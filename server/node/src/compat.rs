//! Released names that newer ones have replaced. Each is a wrapper, and no code of the workspace calls it.

use std::path::Path;
use std::sync::Arc;

use knot_engine::documents::{Editor, IdempotencyKey};
use knot_engine::{EditError, EditOptions, EditRequest, Edited, Wall};

use crate::handle::{Handle, Stopped, Submission};
use crate::links::{LinkProblem, Links};
use crate::storage::{DowngradeError, Folder, JournaledStorage, StorageError, downgrade_to};

impl Handle {
    /// Like [`Handle::edit_with`], with the default options.
    #[deprecated = "use `edit_with`"]
    pub async fn edit(&self, request: EditRequest) -> Result<Result<Edited, EditError>, Stopped> {
        Ok(self.submit(request, Submission::InOrder(None)).await?.outcome)
    }

    /// Like [`Handle::edit_with`], with only an [editor](EditOptions::editor).
    #[deprecated = "use `edit_with` and `EditOptions::by`"]
    pub async fn edit_by(
        &self,
        editor: Option<Editor>,
        request: EditRequest,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        Ok(self.submit(request, Submission::InOrder(editor)).await?.outcome)
    }

    /// Like [`Handle::edit_with`], with only an [editor](EditOptions::editor) and a [key](EditOptions::key).
    #[deprecated = "use `edit_with` and `EditOptions::with_key`"]
    pub async fn edit_once(
        &self,
        editor: Option<Editor>,
        request: EditRequest,
        key: IdempotencyKey,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        self.edit_with(request, EditOptions::by(editor).with_key(key)).await
    }

    /// Like [`Handle::edit_with`], and saves [`Handle::issue_token`] a call to the driver if the request makes no
    /// further edit.
    #[deprecated = "use `edit_with`"]
    pub async fn edit_and_cover(
        &self,
        request: EditRequest,
        options: EditOptions,
    ) -> Result<Result<Edited, EditError>, Stopped> {
        Ok(self.submit(request, Submission::Covered(options)).await?.outcome)
    }
}

impl Links {
    /// The earlier name of [`Links::problems`].
    #[deprecated = "use `problems`"]
    #[must_use]
    pub fn troubles(&self, now: Wall) -> Vec<LinkProblem> {
        self.problems(now)
    }
}

impl JournaledStorage {
    /// Like [`JournaledStorage::open_for`], for a server that is not a cluster member.
    ///
    /// # Errors
    /// See [`JournaledStorage::open`].
    #[deprecated = "use `open_for`"]
    pub fn open_in(folder: &Arc<Folder>) -> Result<Self, StorageError> {
        Self::open_for(folder, false)
    }
}

/// Like [`downgrade_to`], to format 2.
///
/// # Errors
/// See [`downgrade_to`].
#[deprecated = "use `downgrade_to`"]
pub fn downgrade(data_dir: &Path) -> Result<(), DowngradeError> {
    downgrade_to(data_dir, 2)
}
