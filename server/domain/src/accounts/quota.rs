//! Quotas, which limit the documents under a grant. `docs/develop/quotas.md` states the laws.
//!
//! Grants add up, so a write needs room under only one of the grants that cover its document.

use std::collections::BTreeSet;
use std::fmt;

use knot_engine::documents::DocumentId;

use super::access::prefix_for;
use super::directory::Directory;
use super::grant::{Grant, USER_ID};
use super::refusal::Refusal;
use super::user::User;

const BYTE_UNITS: [(&str, u64); 8] = [
    ("", 1),
    ("B", 1),
    ("kB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
];

/// The limits of a [`Grant`]. The default has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Quota {
    /// The number of documents.
    pub documents: Option<u64>,
    /// The bytes of their keys, and of their values as compact JSON.
    pub bytes: Option<u64>,
}

/// The documents that one grant gives to one user.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[doc(hidden)]
pub struct Area {
    /// A name, or the start of names followed by `*`.
    pub collection: String,
    pub prefix: String,
}

/// One right of a user to write.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Allowance {
    pub(crate) writable: Area,
    /// For a share, all of the giver's grant.
    pub(crate) counted: Area,
    pub(crate) quota: Quota,
}

impl Quota {
    /// `None` is unlimited.
    #[must_use]
    pub const fn new(documents: Option<u64>, bytes: Option<u64>) -> Self {
        Self { documents, bytes }
    }

    /// Whether it has a limit.
    #[must_use]
    pub const fn is_limited(self) -> bool {
        self.documents.is_some() || self.bytes.is_some()
    }

    /// Reads options such as `documents=100` and `bytes=5MB`.
    pub(super) fn parse<'a>(options: impl Iterator<Item = &'a str>) -> Result<Self, Refusal> {
        let mut quota = Self::default();
        for option in options {
            let invalid = || {
                let why = format!("{option:?} is invalid or repeated; write +share, +documents=100 or +bytes=5MB");
                Refusal::invalid("grants", why)
            };
            match (option.split_once('='), quota) {
                (Some(("documents", count)), Self { documents: None, .. }) => {
                    quota.documents = Some(count.parse().map_err(|_| invalid())?)
                }
                (Some(("bytes", size)), Self { bytes: None, .. }) => {
                    quota.bytes = Some(parse_bytes(size).ok_or_else(invalid)?)
                }
                _ => return Err(invalid()),
            }
        }
        Ok(quota)
    }

    fn is_within(self, other: Self) -> bool {
        let is_within = |ours: Option<u64>, theirs: Option<u64>| ours.unwrap_or(u64::MAX) <= theirs.unwrap_or(u64::MAX);
        is_within(self.documents, other.documents) && is_within(self.bytes, other.bytes)
    }
}

/// As it follows the access in the text form of a grant.
impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.documents.iter().try_for_each(|count| write!(f, "+documents={count}"))?;
        self.bytes.iter().try_for_each(|bytes| write!(f, "+bytes={bytes}"))
    }
}

impl Area {
    pub(crate) fn of(grant: &Grant, user: &str) -> Self {
        Self { collection: grant.collection().to_owned(), prefix: prefix_for(grant, Some(user)) }
    }

    pub(crate) fn contains(&self, id: &DocumentId) -> bool {
        matches_collection(&self.collection, id.collection()) && id.key().starts_with(&self.prefix)
    }
}

impl Directory {
    /// All rights of the user to write by grants and shares. Empty if none of them has a quota.
    pub(super) fn allowances(&self, user: &User) -> BTreeSet<Allowance> {
        // What the user may write, and whose grant that comes from.
        let rights = || {
            let own = self.user_grants(user).map(|grant| (grant, user, grant));
            let shares = self.shares_to(user).filter_map(|share| Some((&share.grant, self.user(&share.giver)?)));
            let shared = shares.filter(|(_, giver)| giver.active).flat_map(|(shared, giver)| {
                self.sharing_grants(giver, shared).map(move |grant| (shared, giver, grant))
            });
            own.chain(shared).filter(|(given, ..)| given.allows_writes())
        };
        if !rights().any(|(.., grant)| grant.quota().is_limited()) {
            return BTreeSet::new();
        }
        let allowance = |(given, owner, grant): (&Grant, &User, &Grant)| Allowance {
            writable: Area::of(given, &owner.id),
            counted: Area::of(grant, &owner.id),
            quota: grant.quota(),
        };
        rights().map(allowance).collect()
    }
}

/// Whether the holder of `held` gives no more room than it has if it gives `wanted` to `user`, or to anybody for `None`.
///
/// The areas must be equal. A part of an area would be counted by itself, so two parts would double the quota.
pub(super) fn is_within_quota(wanted: &Grant, user: Option<&str>, held: &Grant, holder: &str) -> bool {
    let user = user.or((!wanted.prefix().contains(USER_ID)).then_some(holder));
    user.is_some_and(|user| Area::of(wanted, user) == Area::of(held, holder))
        && held.allows_writes()
        && wanted.quota().is_within(held.quota())
}

pub(crate) fn matches_collection(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start))
}

fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|letter: char| !letter.is_ascii_digit()).unwrap_or(text.len()));
    let (_, factor) = BYTE_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit.trim()))?;
    number.parse::<u64>().ok()?.checked_mul(*factor)
}
