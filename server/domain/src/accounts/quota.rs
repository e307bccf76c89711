//! Quotas, which limit the documents under a grant. `docs/develop/quotas.md` states the laws.
//!
//! Grants add up, so a write needs room under only one of the grants that cover its document.

use std::collections::BTreeSet;
use std::fmt;

use knot_engine::documents::DocumentId;

use super::access::prefix_for;
use super::directory::Directory;
use super::grant::{Grant, USER_ID};
use super::permission::Permission;
use super::refusal::Refusal;
use super::user::User;

/// Trimming can leave 125 versions of a document. With a lower factor, a full area might never get room back.
const HISTORY_FACTOR: u64 = 128;
/// A change takes far more room than a tiny document does.
const HISTORY_BYTES_MIN: u64 = 10_000_000;
/// What a record counts as history, with its tombstone and its audit entry. Without a limit on bytes, a deleted document
/// counts the same.
pub(crate) const RECORD_BYTES: u64 = 1_000;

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
    /// The documents that count against the quota. For a share, these are all documents of the giver's grant.
    pub(crate) counted: Area,
    pub(crate) quota: Quota,
}

/// The grants behind an [`Allowance`].
struct WriteRight<'a> {
    /// What the user may write.
    given: &'a Grant,
    /// The user, or the giver of a share.
    owner: &'a User,
    /// The grant of the owner's role from which `given` comes. Its quota applies.
    source: &'a Grant,
}

impl Quota {
    /// Creates a quota, in which `None` means unlimited.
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

            match option.split_once('=') {
                Some(("documents", count)) if quota.documents.is_none() => {
                    quota.documents = Some(count.parse().map_err(|_| invalid())?)
                }
                Some(("bytes", size)) if quota.bytes.is_none() => {
                    quota.bytes = Some(parse_bytes(size).ok_or_else(invalid)?)
                }
                Some(_) | None => return Err(invalid()),
            }
        }
        Ok(quota)
    }

    /// The lower of each limit.
    pub(super) fn lowest(self, other: Self) -> Self {
        let lower = |one: Option<u64>, other: Option<u64>| one.into_iter().chain(other).min();
        Self { documents: lower(self.documents, other.documents), bytes: lower(self.bytes, other.bytes) }
    }

    /// The limit on the history: old versions, deleted documents, and the records that the user has caused.
    #[doc(hidden)]
    #[must_use]
    pub fn history_bytes(self) -> Option<u64> {
        let bytes = self.bytes.or(self.documents.map(|documents| documents.saturating_mul(RECORD_BYTES)))?;
        Some(bytes.saturating_mul(HISTORY_FACTOR).max(HISTORY_BYTES_MIN))
    }

    /// Whether neither limit exceeds that of `other`.
    fn is_within(self, other: Self) -> bool {
        self.documents.unwrap_or(u64::MAX) <= other.documents.unwrap_or(u64::MAX)
            && self.bytes.unwrap_or(u64::MAX) <= other.bytes.unwrap_or(u64::MAX)
    }
}

/// Writes the options that follow the access in the text form of a grant.
impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(count) = self.documents {
            write!(f, "+documents={count}")?;
        }
        if let Some(bytes) = self.bytes {
            write!(f, "+bytes={bytes}")?;
        }
        Ok(())
    }
}

impl Area {
    pub(crate) fn from_grant(grant: &Grant, user: &str) -> Self {
        Self { collection: grant.collection().to_owned(), prefix: prefix_for(grant, Some(user)) }
    }

    pub(crate) fn contains(&self, id: &DocumentId) -> bool {
        matches_collection(&self.collection, id.collection()) && id.key().starts_with(&self.prefix)
    }
}

impl Directory {
    /// All rights of the user to write by grants and shares. Empty if none of them has a quota.
    pub(super) fn allowances(&self, user: &User) -> BTreeSet<Allowance> {
        if !self.write_rights(user).any(|right| right.source.quota().is_limited()) {
            return BTreeSet::new();
        }

        self.write_rights(user)
            .map(|WriteRight { given, owner, source }| Allowance {
                writable: Area::from_grant(given, &owner.id),
                counted: Area::from_grant(source, &owner.id),
                quota: source.quota(),
            })
            .collect()
    }

    /// The limit on the records that the user causes, which is the largest history of their quotas. `None` without any.
    pub(super) fn record_bytes_max(&self, user: &str) -> Option<u64> {
        let user = self.user(user)?;
        if self.permissions(user).has(Permission::EditDocuments) {
            return None;
        }
        self.write_rights(user).filter_map(|right| right.source.quota().history_bytes()).max()
    }

    fn write_rights<'a>(&'a self, user: &'a User) -> impl Iterator<Item = WriteRight<'a>> {
        let own = self.user_grants(user).map(move |grant| WriteRight { given: grant, owner: user, source: grant });

        // A share gives one right for each grant that allows its giver to share it.
        let shares = self.shares_to(user).filter_map(move |share| Some((&share.grant, self.user(&share.giver)?)));
        let shared = shares.filter(|(_, giver)| self.may_act(giver)).flat_map(move |(given, giver)| {
            self.sharing_grants(giver, given).map(move |source| WriteRight { given, owner: giver, source })
        });

        own.chain(shared).filter(|right| right.given.allows_writes())
    }
}

/// Whether `wanted` has the same area as `held`, and no larger quota. `holder` is the user with `held`, and `user`
/// would receive `wanted`; `None` stands for any user.
///
/// The areas must be equal. A part of an area would be counted by itself, so two parts would double the quota.
pub(super) fn is_within_quota(wanted: &Grant, user: Option<&str>, held: &Grant, holder: &str) -> bool {
    let receiver = match user {
        Some(user) => user,
        // Each receiver would get an area, and so a quota, of their own.
        None if wanted.prefix().contains(USER_ID) => return false,
        // The area is the same for all users, so the holder can stand for them.
        None => holder,
    };

    Area::from_grant(wanted, receiver) == Area::from_grant(held, holder)
        && held.allows_writes()
        && wanted.quota().is_within(held.quota())
}

/// Whether `pattern` is this name, or its start followed by `*`.
pub(crate) fn matches_collection(pattern: &str, name: &str) -> bool {
    pattern.strip_suffix('*').map_or(pattern == name, |start| name.starts_with(start))
}

fn parse_bytes(text: &str) -> Option<u64> {
    let digits = text.bytes().take_while(u8::is_ascii_digit).count();
    let (number, unit) = text.split_at(digits);
    let (_, factor) = BYTE_UNITS.iter().find(|(name, _)| name.eq_ignore_ascii_case(unit.trim()))?;
    number.parse::<u64>().ok()?.checked_mul(*factor)
}
