//! Which fields of a record are rights, and which of two values of a right is narrower.
//!
//! A right is named for its field, as `active` is, or for a set and its element, as in `roles/ID`. All grants for the
//! same documents are one right, `grants/COLLECTION/PREFIX`, so that a changed access or quota is no new right.
//!
//! The first scopes or grants of a token take all else away. So `limited` stands for all its scopes, and `owner` for
//! all its grants.

use std::collections::BTreeSet;

use knot_records::audience::Audience;
use knot_records::collections::{SPACES, TEMPLATES};
use serde_json::{Value, json};

use super::decisions::Decision;
use crate::accounts::collections::{GROUPS, ROLES, TOKENS, USERS};
use crate::accounts::grant::{self, Grant, Grants};
use crate::accounts::role::SECOND_FACTOR;
use crate::accounts::token::{OWNER, Token};
use crate::accounts::user::{CONFIRMED_UNTIL, IDENTITY, claimed_memberships, given_by_provider};
use crate::records::fields::{set, set_patch};

/// The roles and groups that the identity provider gives to a user. Each login decides about all of them, and so also
/// about those that its server has not seen.
pub(crate) const CLAIMS: &str = "claims";

/// Whether guests may enter a space. The field holds the id of the owner, and counts only while that user owns the
/// space. So it ends with a transfer even on a server of an earlier release, which keeps the field without knowing it.
pub(crate) const GUESTS_ADMITTED_BY: &str = "guests_admitted_by";

/// An unknown scope, which allows nothing. Clients would show an empty list as unlimited.
const NO_SCOPE: &str = "none";
/// Stands for a group without members. An empty list would open a template to all users.
const NO_GROUP: &str = "(nobody)";

#[derive(Debug)]
pub(super) struct Right {
    name: String,
    rule: Rule,
}

/// What the value of a right is, and how two values merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Whether a user or template is active. False wins.
    Unblocked,
    /// Whether a set has an element. False wins.
    Element,
    /// Whether a restriction applies. True wins.
    Restriction,
    /// A number, of which 0 is unlimited. The lower limit wins.
    Limit,
    /// A number that is added to a limit. The lower wins.
    Allowance,
    /// When a sign-on lapses. A refusal, which is 0, wins. Two logins revoke nothing, so the later time holds.
    Confirmation,
    /// An id that gives access. Two different ids give none.
    Admission,
    /// A text that begins with the name of an [`Audience`]. The smaller audience wins.
    Audience,
    /// A list of grants. What both lists allow remains.
    Grants,
    /// A list of ids. Those in both lists remain.
    Claims,
    /// A list of scopes, or true for no limit. Those in both lists remain.
    Scopes,
    /// A list of groups, which is empty for no limit. Those in both lists remain.
    Groups,
    /// A text with one SSH key on each line. Those in both texts remain.
    Keys,
}

/// Whether the records of this collection have fields that are rights.
pub(crate) fn has_rights(collection: &str) -> bool {
    matches!(collection, USERS | GROUPS | ROLES | TOKENS | SPACES | TEMPLATES)
}

impl Right {
    /// Returns `None` if the records of the collection have no such right.
    pub(super) fn new(collection: &str, name: &str) -> Option<Self> {
        let rule = match (collection, split(name)) {
            (USERS | TEMPLATES, ("active", None)) => Rule::Unblocked,
            (USERS, ("max_spaces" | "compute_units" | "storage_units", None)) => Rule::Limit,
            (GROUPS, ("max_spaces" | "compute_units" | "storage_units", None)) => Rule::Allowance,
            (USERS, (CONFIRMED_UNTIL, None)) => Rule::Confirmation,
            (USERS, ("ssh_public_key", None)) => Rule::Keys,
            (TEMPLATES, ("groups", None)) => Rule::Groups,
            (USERS, (CLAIMS, None)) => Rule::Claims,
            (USERS, (IDENTITY, None)) | (SPACES, (GUESTS_ADMITTED_BY, None)) => Rule::Admission,
            (ROLES, ("permissions", Some(SECOND_FACTOR))) => Rule::Restriction,
            (TOKENS, ("limited", None)) => Rule::Scopes,
            (USERS, ("roles" | "groups", Some(_)))
            | (ROLES, ("permissions", Some(_)))
            | (SPACES, ("shares", Some(_))) => Rule::Element,
            (ROLES | TOKENS, ("grants", Some(_))) | (TOKENS, (OWNER, None)) => Rule::Grants,
            (SPACES, ("web_ports", Some(_))) => Rule::Audience,
            _ => return None,
        };
        Some(Self { name: name.to_owned(), rule })
    }

    /// The rights that a merge patch sets or removes.
    pub(super) fn named_by(collection: &str, patch: &Value) -> Vec<Self> {
        let mut names = BTreeSet::new();
        for (field, value) in patch.as_object().into_iter().flatten() {
            match value.as_object() {
                Some(grants) if field == "grants" => {
                    names.extend(grants.keys().filter_map(|text| text.parse().ok()).map(|grant| name_of(&grant)));
                }
                Some(_) if field == "scopes" => names.extend(["limited".to_owned()]),
                Some(set) => names.extend(set.keys().map(|element| format!("{field}/{element}"))),
                None => names.extend([field.clone()]),
            }
        }
        names.iter().filter_map(|name| Self::new(collection, name)).collect()
    }

    pub(super) fn name(&self) -> &str {
        &self.name
    }

    pub(super) fn has_several_fields(&self) -> bool {
        matches!(self.rule, Rule::Grants | Rule::Claims | Rule::Scopes)
    }

    /// The value of the right in a record. It is never null.
    pub(super) fn read(&self, record: &Value) -> Value {
        let field = match split(&self.name) {
            (set, Some(element)) => &record[set][element],
            (field, None) => &record[field],
        };

        match self.rule {
            Rule::Unblocked => json!(*field != false),
            Rule::Element | Rule::Restriction => json!(!field.is_null() && *field != false),
            Rule::Limit | Rule::Allowance | Rule::Confirmation => json!(number(field)),
            Rule::Admission | Rule::Audience | Rule::Keys => json!(field.as_str().unwrap_or_default()),
            Rule::Groups => json!(texts(field)),
            Rule::Grants => self.grants_in(record).iter().map(Grant::to_string).collect(),
            Rule::Claims => json!(claimed_memberships(record)),
            Rule::Scopes if Token::read("", record).limits().is_none() => json!(true),
            Rule::Scopes => json!(set(record, "scopes")),
        }
    }

    /// What concurrent decisions leave of the right. `stored` is its value in the merged fields.
    pub(super) fn settle(&self, stored: &Value, decisions: &[Decision<'_>]) -> Value {
        // The fields count too, because an earlier release revokes only there. But different decisions about a set can
        // each remove what the other has kept, which leaves less than both allow.
        let first = decisions[0].value;
        let is_set = matches!(self.rule, Rule::Grants | Rule::Scopes | Rule::Groups) && self.name != OWNER;
        let may_lack_elements = is_set && decisions.iter().any(|decision| decision.value != first);

        let widest = if may_lack_elements { first } else { stored };
        decisions.iter().fold(widest.clone(), |value, decision| self.narrower(value, decision.value))
    }

    /// The widest value that is no wider than either.
    pub(super) fn narrower(&self, one: Value, other: &Value) -> Value {
        let numbers = [number(&one), number(other)];
        match self.rule {
            Rule::Unblocked | Rule::Element => json!(one == true && *other == true),
            Rule::Restriction => json!(one == true || *other == true),
            Rule::Limit => json!(numbers.into_iter().filter(|limit| *limit != 0).min().unwrap_or(0)),
            Rule::Allowance => json!(numbers.iter().min()),
            Rule::Confirmation if numbers.contains(&0) => json!(0),
            Rule::Confirmation => json!(numbers.iter().max()),
            Rule::Admission if one == *other => one,
            Rule::Admission => json!(""),
            Rule::Audience => std::cmp::min_by_key(one, other.clone(), audience),
            Rule::Grants => grant::common(&grants(&one), &grants(other)).iter().map(Grant::to_string).collect(),
            Rule::Scopes if one == true => other.clone(),
            Rule::Scopes if *other == true => one,
            Rule::Scopes if texts(&one).is_disjoint(&texts(other)) => json!([NO_SCOPE]),
            Rule::Groups if texts(&one).is_empty() => other.clone(),
            Rule::Groups if texts(other).is_empty() => one,
            Rule::Groups if texts(&one).is_disjoint(&texts(other)) => json!([NO_GROUP]),
            Rule::Scopes | Rule::Claims | Rule::Groups => json!(&texts(&one) & &texts(other)),
            Rule::Keys => json!(common_lines(&one, other)),
        }
    }

    /// The merge patch that gives the right this value.
    pub(super) fn patch(&self, record: &Value, value: &Value) -> Value {
        match (self.rule, split(&self.name)) {
            (Rule::Grants, _) => grant::patch(None, &self.grants_in(record), &grants(value)).unwrap_or(json!({})),
            (Rule::Scopes, _) => {
                let wanted = texts(value).into_iter().map(str::to_owned).collect();
                let scopes = set_patch(&set(record, "scopes"), &wanted).unwrap_or(json!({}));
                json!({"limited": *value != true, "scopes": scopes})
            }
            (Rule::Claims, _) => keep_claims(record, &texts(value)),
            (_, (set, Some(element))) if *value == false => json!({set: {element: null}}),
            (_, (set, Some(element))) => json!({set: {element: value}}),
            (_, (field, None)) => json!({field: value}),
        }
    }

    fn grants_in(&self, record: &Value) -> Grants {
        grant::read(record).into_iter().filter(|grant| self.name == OWNER || name_of(grant) == self.name).collect()
    }
}

/// The merge patch that removes all other roles and groups of the identity provider.
fn keep_claims(user: &Value, kept: &BTreeSet<&str>) -> Value {
    let mut patch = json!({});
    for set in ["roles", "groups"] {
        for id in given_by_provider(user, set).iter().filter(|id| !kept.contains(id.as_str())) {
            patch[set][id] = Value::Null;
        }
    }
    patch
}

fn name_of(grant: &Grant) -> String {
    format!("grants/{}/{}", grant.collection(), grant.prefix())
}

/// Splits the name of a right into its field and its element.
fn split(name: &str) -> (&str, Option<&str>) {
    name.split_once('/').map_or((name, None), |(set, element)| (set, Some(element)))
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or(0)
}

fn texts(list: &Value) -> BTreeSet<&str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

fn common_lines(one: &Value, other: &Value) -> String {
    let others: BTreeSet<&str> = other.as_str().unwrap_or_default().lines().collect();
    let common: Vec<&str> = one.as_str().unwrap_or_default().lines().filter(|line| others.contains(line)).collect();
    common.join("\n")
}

fn grants(list: &Value) -> Grants {
    texts(list).into_iter().filter_map(|text| text.parse().ok()).collect()
}

fn audience(choice: &Value) -> Option<Audience> {
    Audience::named(choice.as_str()?.split(' ').next()?)
}
