//! Which updates the section measures, and how `--only` chooses among them.

use std::fmt;

/// What the documents look like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// Two numbers and a list of small records.
    Generated { kilobytes: usize },
    /// A public set with deep nesting and mixed sizes.
    Real,
    /// YCSB's record: ten fields of 100 bytes.
    Ycsb,
}

/// How a connection chooses among its documents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    /// It has only one.
    Cached,
    /// It takes them in turn, which always misses a cache that evicts the least recently used.
    Uncached,
    /// It draws them at random, the first ones most often, as YCSB does.
    Zipfian,
}

/// What an update changes, and how knot receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Edit {
    /// A PUT in which a top-level field differs.
    PutField,
    /// A PUT in which a value in the middle of the document differs.
    PutElement,
    /// A merge patch that sets one field.
    Merge,
    /// A JSON Patch that adds to the end of the list.
    Append,
    Increment,
}

/// One workload, which has several rows in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Case {
    pub(crate) shape: Shape,
    pub(crate) access: Access,
    pub(crate) edit: Edit,
    /// The share of reads among the requests. The others are updates.
    pub(crate) reads_percent: u64,
}

const YCSB_A_READS_PERCENT: u64 = 50;
const YCSB_B_READS_PERCENT: u64 = 95;

impl Case {
    /// The cases that match any of `filters`, or all without a filter. A filter lists parts of a name, such as
    /// `10kB/cached`, and matches the cases that have all of them.
    pub(crate) fn select(filters: &[&str]) -> Result<Vec<Self>, String> {
        let mut cases = Self::all();
        if let Some(filter) = filters.iter().find(|filter| !cases.iter().any(|case| case.matches(filter))) {
            return Err(format!("--only `{filter}` matches no case"));
        }
        cases.retain(|case| filters.is_empty() || filters.iter().any(|filter| case.matches(filter)));
        Ok(cases)
    }

    /// Whether both cases can run on the same documents.
    pub(crate) fn shares_documents(&self, other: &Self) -> bool {
        (self.shape, self.access) == (other.shape, other.access)
    }

    /// Whether both cases are the same work for a system that only takes whole values.
    pub(crate) fn shares_whole_values(&self, other: &Self) -> bool {
        // Only an append makes the value grow.
        let grows_alike = (self.edit == Edit::Append) == (other.edit == Edit::Append);
        self.shares_documents(other) && grows_alike && self.reads_percent == other.reads_percent
    }

    /// Lists all cases. Those that share documents or whole values are neighbours.
    fn all() -> Vec<Self> {
        let mut cases = Vec::new();
        for shape in [1, 10, 100].map(|kilobytes| Shape::Generated { kilobytes }) {
            for access in [Access::Cached, Access::Uncached] {
                let edits = [Edit::PutField, Edit::PutElement, Edit::Merge, Edit::Increment, Edit::Append];
                cases.extend(edits.map(|edit| Self { shape, access, edit, reads_percent: 0 }));
            }
        }
        for edit in [Edit::PutElement, Edit::Merge] {
            cases.push(Self { shape: Shape::Real, access: Access::Uncached, edit, reads_percent: 0 });
        }
        for reads_percent in [YCSB_A_READS_PERCENT, YCSB_B_READS_PERCENT] {
            cases.push(Self { shape: Shape::Ycsb, access: Access::Zipfian, edit: Edit::Merge, reads_percent });
        }
        cases
    }

    fn matches(&self, filter: &str) -> bool {
        let name = self.to_string();
        filter.split('/').all(|wanted| name.split('/').any(|part| part.eq_ignore_ascii_case(wanted)))
    }
}

impl fmt::Display for Case {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let edit = match self.edit {
            Edit::PutField => "put-field",
            Edit::PutElement => "put-element",
            Edit::Merge => "merge",
            Edit::Append => "append",
            Edit::Increment => "increment",
        };
        let access = if self.access == Access::Cached { "cached" } else { "uncached" };
        match self.shape {
            Shape::Generated { kilobytes } => write!(out, "{kilobytes}kB/{access}/{edit}"),
            Shape::Real => write!(out, "real/{access}/{edit}"),
            Shape::Ycsb => write!(out, "ycsb/{}", if self.reads_percent == YCSB_A_READS_PERCENT { "a" } else { "b" }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_matches_whole_parts_of_names_in_any_order() {
        let names = |filters| Case::select(filters).unwrap().iter().map(Case::to_string).collect::<Vec<_>>();
        assert_eq!(names(&[]).len(), 34);
        assert_eq!(names(&["merge/cached/1kb", "ycsb"]), ["1kB/cached/merge", "ycsb/a", "ycsb/b"]);
        assert!(Case::select(&["ycsb", "real/append"]).unwrap_err().contains("real/append"));
    }
}
