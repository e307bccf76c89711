//! A selection of documents, which lists, counts, feeds and mirrors share.

use knot_api::changes::ChangesQuery;
use knot_api::documents::ListQuery;

use crate::condition::Condition;

/// Selects documents by the start of their key, and by conditions that must all hold.
///
/// ```
/// # use knot_client::{Collection, Error, Field, Query};
/// # async fn open_todos(todos: Collection, owner: &str) -> Result<(), Error> {
/// let open = Query::new().matching(Field::new("owner").eq(owner)).matching(!Field::new("done").eq(true));
/// let count = todos.count(&open).await?;
/// let next = todos.find::<serde_json::Value>(&open).order_by(Field::new("due").ascending()).first(10).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[must_use]
pub struct Query {
    prefix: String,
    conditions: Vec<String>,
    has_conflicts: bool,
}

impl Query {
    /// Selects every document.
    pub fn new() -> Self {
        Self::default()
    }

    /// Selects only keys that begin with `prefix`.
    pub fn prefix(self, prefix: impl Into<String>) -> Self {
        Self { prefix: prefix.into(), ..self }
    }

    /// Adds a condition. A server accepts 16.
    pub fn matching(self, condition: Condition) -> Self {
        self.matching_text(condition.to_string())
    }

    /// Adds a condition in the syntax of the parameter `where`, such as `done.eq.false`. It quotes nothing, so do not
    /// build the text from a user's input.
    pub fn matching_text(mut self, condition: impl Into<String>) -> Self {
        self.conditions.push(condition.into());
        self
    }

    /// Selects only documents that have conflicts. Servers of release 51b150e7 and earlier refuse such a query.
    pub fn with_conflicts(self) -> Self {
        Self { has_conflicts: true, ..self }
    }

    /// The parameters for [`Collection::list`](crate::Collection::list).
    #[must_use]
    pub fn to_list(&self) -> ListQuery {
        let mut list = ListQuery::default();
        list.prefix.clone_from(&self.prefix);
        list.conditions.clone_from(&self.conditions);
        list.conflicts = self.has_conflicts;
        list
    }

    /// The parameters for [`Client::changes`](crate::Client::changes), with values. The feed also reports the
    /// collection of this name in its server's zone.
    #[must_use]
    pub fn to_changes(&self, collection: &str) -> ChangesQuery {
        let mut changes = ChangesQuery::default();
        changes.prefix.clone_from(&self.prefix);
        changes.conditions.clone_from(&self.conditions);
        changes.collection = Some(collection.to_owned());
        changes.values = true;
        changes.conflicts = self.has_conflicts;
        changes
    }
}
