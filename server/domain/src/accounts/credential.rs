//! What a user logs in with: the document `knot.passwords/{user}`. No client can read it, and no leaf receives it.
//!
//! | Field | Value |
//! |---|---|
//! | `mark` | random, and new with each password |
//! | `hash:{mark}` | the hash of the password |
//! | `hash` | a copy for earlier releases. Without it, the hash is *hidden* from those that would not ask for a code. |
//! | `factor` | the second [`Factor`] |
//! | `used:{factor}:{step or digest}` | true for a code that is spent |
//! | `removal` | random, and new with each removal of a factor |
//!
//! The name of the hash includes its mark. Hiding or rehashing the old password on one server therefore cannot undo a
//! concurrent change of the password on another: the new mark selects the new hash. [`resets`] tells which of several
//! concurrent changes count.
//!
//! A session stores the *login mark*, and is valid only while that is current. The login mark is `{mark}+{factor id}`
//! for a user with a factor, and `{mark}{removal}` for any other.
//!
//! A *step* is the period of 30 s to which a code of the authenticator app belongs. A [`Proof`] identifies an accepted
//! code. The *portable* form is the part of the document that a restore carries into a running cluster.

mod resets;

use serde_json::{Map, Value, json};

pub(crate) use self::resets::Authority;
use self::resets::{FACTOR, PASSWORD};
use super::factor::{Factor, Proof};
use super::rights::DecidingPatch;
use crate::defects::planted;
use crate::records::fields::{flag, text};

const HIDDEN: &str = "hash:";
const HASH_SEPARATOR: &str = " ";
const USED: &str = "used:";
const REMOVAL: &str = "removal";
/// In a login mark, it precedes the proof of a second factor.
pub(super) const WITH_FACTOR: char = '+';
/// Precedes the hash in a state file if the user has a factor. An earlier release restores that as an invalid hash.
const PORTABLE_PREFIX: &str = "factor:";
/// A spent code is remembered for this many periods, which allows for servers with other clocks.
const STEPS_REMEMBERED: u64 = 20;

/// The document, and the merge patches that change it. The default is that of a user without a password.
#[derive(Clone, Default)]
pub(crate) struct Credential(Value);

impl Credential {
    /// Settles the concurrent changes of a stored document.
    pub(super) fn new(mut value: Value) -> Self {
        // Each of several current passwords has revoked the others, unless they are equal. So all hashes must match.
        let marks = PASSWORD.current(&value, &text(&value, "mark"));
        if !marks.is_empty() {
            let hashes: Vec<&str> = marks.iter().filter_map(|mark| value[format!("{HIDDEN}{mark}")].as_str()).collect();
            let hash = hashes.join(HASH_SEPARATOR);
            planted!(grants, RehashCompetes, let hash = text(&value, "hash"));
            value[format!("{HIDDEN}{}", marks.concat())] = hash.into();
            value["mark"] = marks.concat().into();
        }

        // Any factor is narrower than none, so an enrolment loses only to another one.
        let shown = text(&value, "factor");
        let factors = FACTOR.current(&value, &shown);
        if !shown.is_empty()
            && !factors.contains(&shown)
            && let Some(factor) = factors.first()
        {
            value["factor"] = factor.as_str().into();
        }
        Self(value)
    }

    /// The [`Credential::hashes`] as one text.
    pub(super) fn hash(&self) -> Option<&str> {
        let hash = self.0[self.hidden_field()].as_str().or_else(|| self.0["hash"].as_str())?;
        (!hash.is_empty()).then(|| hash.trim_start_matches(PORTABLE_PREFIX))
    }

    /// The hashes that a password must match. There are several after concurrent changes.
    pub(super) fn hashes(&self) -> Vec<String> {
        self.hash().into_iter().flat_map(|hash| hash.split(HASH_SEPARATOR)).map(str::to_owned).collect()
    }

    /// Replaces the hash by another one of the same password, and returns the patch for that.
    pub(super) fn rehash(&mut self, hash: &str) -> Value {
        let mut patch = json!({});
        for field in [self.hidden_field(), "hash".to_owned()] {
            if self.0[&field].is_string() {
                self.0[&field] = hash.into();
                patch[field] = hash.into();
            }
        }
        patch
    }

    pub(super) fn factor(&self) -> Option<Factor> {
        self.0.get("factor").map(|factor| Factor::from_stored(factor.as_str().unwrap_or_default()))
    }

    pub(super) fn password_mark(&self) -> String {
        text(&self.0, "mark")
    }

    /// The current login mark, which changes with the password and with the factor.
    pub(super) fn login_mark(&self) -> String {
        self.login_mark_for(&self.password_mark())
    }

    /// The login mark once the password has this mark.
    pub(super) fn login_mark_for(&self, password_mark: &str) -> String {
        let removal = text(&self.0, REMOVAL);
        planted!(grants, SessionRevived, let removal = String::new());
        match self.factor() {
            Some(factor) => login_mark_with_factor(password_mark, &factor),
            None => format!("{password_mark}{removal}"),
        }
    }

    /// Signs a text with a key that only servers know, and that changes with the password and the factor. Without a
    /// password, the key is no secret.
    pub(super) fn sign(&self, purpose: &str, text: &str) -> blake3::Hash {
        let material = format!("{} {}", self.hash().unwrap_or_default(), self.login_mark());
        blake3::keyed_hash(&blake3::derive_key(purpose, material.as_bytes()), text.as_bytes())
    }

    pub(super) fn is_spent(&self, factor: &Factor, proof: &Proof) -> bool {
        let is_spent = flag(&self.0, &used_field(factor, proof));
        planted!(grants, CodeReused, let is_spent = false);
        is_spent
    }

    /// The patch that sets the password. The hash is hidden if the user has a factor or needs one.
    pub(super) fn patch_password(&self, hash: &str, mark: &str, needs_factor: bool, authority: Authority) -> Value {
        let fields = self.password_fields(Some(hash), mark, needs_factor);
        self.deciding_password(fields, mark, authority).finish()
    }

    /// The patch that removes the password and the factor. It also clears `removal`, so that a restore brings the user
    /// back with their factor.
    pub(super) fn patch_erase(&self, mark: &str, authority: Authority) -> Value {
        let mut fields = self.password_fields(None, mark, false);
        fields["factor"] = Value::Null;
        fields[REMOVAL] = Value::Null;

        let mut patch = self.deciding_password(fields, mark, authority);
        FACTOR.decide(&mut patch, &self.0, authority, "");
        patch.finish()
    }

    /// The patch that hides the hash, or `None` if earlier releases already find none.
    pub(super) fn patch_hide_hash(&self) -> Option<Value> {
        let is_visible = self.0.get("hash").is_some();
        is_visible.then(|| json!({"hash": null, self.hidden_field(): self.hash()}))
    }

    /// The patch that adds or replaces the factor. It hides the hash, and spends `proof`, the code that has confirmed
    /// the factor.
    pub(super) fn patch_set_factor(&self, factor: &Factor, proof: &Proof) -> Value {
        let mut patch = self.patch_remove_fields(|name| name == "hash" || name.starts_with(USED));
        patch[self.hidden_field()] = json!(self.hash());
        patch["factor"] = factor.text().into();
        patch[used_field(factor, proof)] = true.into();

        let mut patch = DecidingPatch::new(&self.0, patch, &factor.id());
        FACTOR.decide(&mut patch, &self.0, Authority::Holder, factor.text());
        patch.finish()
    }

    /// Returns the patch that removes the factor, and the new login mark.
    ///
    /// The mark from before the enrolment would revive the sessions that the factor has ended, because an enrolment
    /// cannot revoke those of a partitioned server. `removal` therefore makes it a new one.
    pub(super) fn patch_remove_factor(&self, removal: &str) -> (Value, String) {
        // Without a factor here, the decision alone counts, against an enrolment that has not arrived.
        let fields = if self.factor().is_some() { json!({"factor": null, REMOVAL: removal}) } else { json!({}) };
        let mut patch = DecidingPatch::new(&self.0, fields, removal);
        FACTOR.decide(&mut patch, &self.0, Authority::Reset, "");
        (patch.finish(), self.password_mark() + removal)
    }

    /// The patch that spends a code, and forgets those that can no longer be valid.
    pub(super) fn patch_spend_code(&self, factor: &Factor, proof: &Proof) -> Value {
        let mut patch = self.patch_remove_fields(|field| is_expired_code(field, proof));
        patch[used_field(factor, proof)] = true.into();
        patch
    }

    /// What a state file holds. It lacks the mark, which would revive the sessions that a password change has ended.
    pub(super) fn portable(&self) -> Option<Value> {
        let Some(factor) = self.factor() else { return Some(json!({"hash": self.hash()?})) };

        let mut value = json!({"hash": format!("{PORTABLE_PREFIX}{}", self.hash()?), "factor": factor.text()});
        for proof in factor.recovery_proofs().filter(|proof| self.is_spent(&factor, proof)) {
            value[used_field(&factor, &proof)] = true.into();
        }
        Some(value)
    }

    /// The patch that takes the password of `saved`, and its factor if the user never had one. `None` if that changes
    /// nothing.
    pub(super) fn patch_restore(&self, saved: &Self, mark: &str) -> Option<Value> {
        let never_had_factor = self.factor().is_none() && self.0.get(REMOVAL).is_none();
        let gains_factor = never_had_factor && saved.factor().is_some();
        if !gains_factor && self.hash() == saved.hash() {
            return None;
        }

        // The portable form brings the factor with its spent recovery codes. Its prefixed hash must not be stored.
        let factor_fields = if gains_factor { saved.portable() } else { None };
        let mut patch = factor_fields.unwrap_or_else(|| json!({}));
        patch["hash"] = Value::Null;

        for (name, value) in self.password_fields(saved.hash(), mark, gains_factor).as_object()? {
            patch[name] = value.clone();
        }
        Some(self.deciding_password(patch, mark, Authority::Reset).finish())
    }

    /// The patch of the fields that hold the password.
    fn password_fields(&self, hash: Option<&str>, mark: &str, needs_factor: bool) -> Value {
        let outdated: &[&str] = &["hash"];
        planted!(grants, PasswordDropsFactor, let outdated = &["hash", "factor"][..]);
        let mut patch = self.patch_remove_fields(|name| outdated.contains(&name) || name.starts_with(HIDDEN));

        patch["mark"] = mark.into();
        patch[format!("{HIDDEN}{mark}")] = json!(hash);
        if !needs_factor && self.factor().is_none() {
            patch["hash"] = json!(hash);
        }
        patch
    }

    fn deciding_password(&self, fields: Value, mark: &str, authority: Authority) -> DecidingPatch<'_> {
        let mut patch = DecidingPatch::new(&self.0, fields, mark);
        PASSWORD.decide(&mut patch, &self.0, authority, mark);
        patch
    }

    fn hidden_field(&self) -> String {
        format!("{HIDDEN}{}", self.password_mark())
    }

    /// The patch that removes the matching fields.
    fn patch_remove_fields(&self, is_removed: impl Fn(&str) -> bool) -> Value {
        let names = self.0.as_object().into_iter().flat_map(Map::keys).filter(|name| is_removed(name));
        names.map(|name| (name.clone(), Value::Null)).collect::<Map<_, _>>().into()
    }
}

pub(super) fn login_mark_with_factor(password_mark: &str, factor: &Factor) -> String {
    format!("{password_mark}{WITH_FACTOR}{}", factor.id())
}

/// The name of the field that marks this code as spent.
fn used_field(factor: &Factor, proof: &Proof) -> String {
    match proof {
        Proof::Step(step) => format!("{USED}{:.8}:{step}", factor.id()),
        Proof::Recovery(digest) => format!("{USED}{:.8}:{digest}", factor.id()),
    }
}

/// Whether `field` marks a spent code of the app whose period is far from that of the `latest` code.
fn is_expired_code(field: &str, latest: &Proof) -> bool {
    let Proof::Step(latest_step) = latest else { return false };
    let Some(code) = field.strip_prefix(USED).and_then(|rest| rest.rsplit(':').next()) else { return false };
    code.parse::<u64>().is_ok_and(|step| latest_step.abs_diff(step) > STEPS_REMEMBERED)
}
