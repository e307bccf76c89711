//! Computes what an edit makes of a document, and checks that against the schema.
//!
//! The validator's work is limited in *steps*. A small edit first gets a quick check with few steps. Each check also
//! returns the [`Growth`]: the documents and bytes that the edit adds under a quota.

use std::borrow::Cow;

use bytes::Bytes;
use knot_api::ExactValue;
use knot_engine::EditError;
use knot_engine::documents::{Edit, apply_merge_patch};
use knot_formats::size::Size;
use knot_node::handle::Stopped;
use knot_schema::STEPS_MAX;
use serde_json::{Value, json};

use super::ledger::document_bytes;
use super::{DocumentRules, Growth, RuleError, Rules};
use crate::defects::planted;
use crate::documents::error::DocumentError;
use crate::documents::large;

/// A check within these limits runs on the task of its request, and so never waits for the long checks of others.
const QUICK_BYTES_MAX: usize = 32 << 10;
pub(super) const QUICK_STEPS_MAX: usize = 20_000;

impl Rules {
    /// Checks the result of an edit against the schema, and measures it. `before` is the document's JSON, if it exists.
    pub(super) async fn check_edit(
        &self,
        rules: &DocumentRules,
        before: Option<Bytes>,
        edit: &Edit,
    ) -> Result<Result<Growth, DocumentError>, Stopped> {
        if is_quick(before.as_ref().map_or(0, Bytes::len), edit) {
            // Running out of steps also gives a violation, so the full check must confirm each violation.
            match rules.check_edit(before.as_deref(), edit, QUICK_STEPS_MAX) {
                Err(DocumentError::Rule(RuleError::Schema(_))) => {}
                verdict => return Ok(verdict),
            }
        }

        let rules = rules.clone();
        let edit = edit.clone();
        self.run_job(move || rules.check_edit(before.as_deref(), &edit, STEPS_MAX)).await
    }
}

impl DocumentRules {
    /// Checks a change of the document's value against the schema. `None` stands for no document. It can take long.
    pub(crate) fn check_values(&self, before: Option<&Value>, after: Option<&Value>) -> Result<Growth, RuleError> {
        self.check_within(before, after, STEPS_MAX)
    }

    fn check_edit(&self, before: Option<&[u8]>, edit: &Edit, steps: usize) -> Result<Growth, DocumentError> {
        let before = before.map(ExactValue::parse).transpose().map_err(|_| EditError::Unreadable)?;
        let after = match edit {
            Edit::Delete => None,
            Edit::Put(value) => Some(Cow::Borrowed(value)),
            Edit::MergePatch(patch) => {
                let mut value = before.clone().unwrap_or_else(|| json!({}));
                apply_merge_patch(&mut value, patch);
                Some(Cow::Owned(value))
            }
            Edit::JsonPatch(_) | Edit::Increment { .. } => {
                Some(Cow::Owned(large::edit_copy(&self.id, before.as_ref(), edit)?))
            }
        };
        Ok(self.check_within(before.as_ref(), after.as_deref(), steps)?)
    }

    /// Like [`DocumentRules::check_values`], with a limit on the steps of the validator.
    fn check_within(&self, before: Option<&Value>, after: Option<&Value>, steps: usize) -> Result<Growth, RuleError> {
        if let (Some(schema), Some(after)) = (&self.schema, after) {
            let schema = schema.as_ref().map_err(|why| RuleError::UnusableSchema(why.clone()))?;
            planted!(grants, OldValueChecked, let after = before.unwrap_or(after));
            let report = schema.check(after, steps);

            // An invalid document stays editable: the full check refuses only a violation that the write adds.
            let violation = match (report.first(), before) {
                (Some(_), Some(before)) if steps == STEPS_MAX => report.first_beyond(&schema.check(before, steps)),
                (first, _) => first,
            };
            if let Some(violation) = violation {
                return Err(RuleError::Schema(Box::new(violation.clone())));
            }
        }

        let bytes = |value: &Value| document_bytes(&self.id, value.to_string().len());
        Ok(Growth::between(before.map(bytes), after.map(bytes)))
    }
}

/// Whether the result of the edit is certainly small enough for a check on the task of the request.
fn is_quick(document_bytes: usize, edit: &Edit) -> bool {
    match edit {
        // Each copy can double the document.
        Edit::JsonPatch(Value::Array(operations)) if operations.iter().any(|operation| operation["op"] == "copy") => {
            false
        }
        Edit::Put(value) | Edit::MergePatch(value) | Edit::JsonPatch(value) => {
            document_bytes + Size::of(value).change_bytes() <= QUICK_BYTES_MAX
        }
        Edit::Increment { .. } | Edit::Delete => document_bytes <= QUICK_BYTES_MAX,
    }
}
