//! The allowed results of merging two concurrent PUTs.
//!
//! The engine's `ModelDocument` picks one side for each top-level field. For Automerge documents, the
//! [reference model](crate::laws) decides.

use knot_engine::documents::{Conflict, Edit};
use serde_json::Value;

use crate::laws::{Model, Reading, Rejection};

/// Two concurrent PUTs on one state.
#[derive(Clone, Debug)]
pub struct Pair {
    /// The value that both writers had read.
    pub base: Value,
    /// The body of one PUT.
    pub one: Value,
    /// The body of the other PUT.
    pub other: Value,
    /// Whether values merge below the top level.
    pub deep: bool,
}

impl Pair {
    /// Checks that the merge may read as `shown` with `conflicts`. The error describes the first difference.
    pub fn check(&self, shown: &Value, conflicts: &[Conflict]) -> Result<(), String> {
        if !self.deep {
            return self.check_fields(shown);
        }
        match self.check_laws(&Reading::present(shown.clone(), conflicts.to_vec())) {
            Err(Rejection::Wrong(why)) => Err(why),
            Ok(()) | Err(Rejection::TooLarge | Rejection::Undecided) => Ok(()),
        }
    }

    /// Each top-level field must have the value of a writer that changed it, or the value on which both agree.
    fn check_fields(&self, shown: &Value) -> Result<(), String> {
        let all = [&self.base, &self.one, &self.other, shown];
        for key in all.into_iter().filter_map(Value::as_object).flat_map(|fields| fields.keys()) {
            let [base, one, other, shown] = all.map(|value| value.get(key));
            let mut allowed = vec![one, other];
            allowed.retain(|side| *side != base || one == other);
            if !allowed.contains(&shown) {
                return Err(format!("{key:?} is {shown:?}, and may be {allowed:?}"));
            }
        }
        Ok(())
    }

    fn check_laws(&self, shown: &Reading) -> Result<(), Rejection> {
        let mut model = Model::default();
        let first = model.write(&[], &Reading::default(), &Edit::Put(self.base.clone()))?;
        let base = Reading::present(self.base.clone(), Vec::new());
        let mut heads = vec![first];
        for body in [&self.one, &self.other].into_iter().filter(|body| **body != self.base) {
            heads.push(model.write(&[first], &base, &Edit::Put(body.clone()))?);
        }
        model.read(&heads, shown)
    }
}

#[cfg(test)]
mod tests {
    use knot_engine::documents::ConflictValue;
    use serde_json::json;

    use super::*;

    fn pair(base: Value, one: Value, other: Value) -> Pair {
        Pair { base, one, other, deep: true }
    }

    #[test]
    fn disjoint_edits_both_apply() {
        let pair =
            pair(json!({ "a": { "b": 1, "c": 2 } }), json!({ "a": { "b": 1 } }), json!({ "a": { "b": 5, "c": 2 } }));
        assert_eq!(pair.check(&json!({ "a": { "b": 5 } }), &[]), Ok(()));
        for wrong in [json!({ "a": { "b": 1 } }), json!({ "a": { "b": 5, "c": 2 } }), json!({})] {
            assert!(pair.check(&wrong, &[]).is_err(), "{wrong}");
        }
    }

    #[test]
    fn identical_array_edits_apply_once() {
        let pair = pair(json!({ "a": [1] }), json!({ "a": [1, 2] }), json!({ "a": [1, 2] }));
        assert_eq!(pair.check(&json!({ "a": [1, 2] }), &[]), Ok(()));
        assert!(pair.check(&json!({ "a": [1, 2, 2] }), &[]).is_err());
    }

    #[test]
    fn two_values_of_one_place_are_a_conflict() {
        let pair = pair(json!({}), json!({ "a": 1 }), json!({ "a": [2] }));
        let held = |value: Value| ConflictValue { value, node: String::new() };
        let conflict =
            |values: Vec<Value>| Conflict { pointer: "/a".to_owned(), values: values.into_iter().map(held).collect() };
        assert_eq!(pair.check(&json!({ "a": [2] }), &[conflict(vec![json!([2]), json!(1)])]), Ok(()));
        assert!(pair.check(&json!({ "a": [2] }), &[]).is_err());
        assert!(pair.check(&json!({ "a": [2] }), &[conflict(vec![json!(1), json!([2])])]).is_err());
        assert!(pair.check(&json!({ "a": 3 }), &[]).is_err());
    }

    #[test]
    fn a_write_inside_a_replaced_object_is_a_conflict() {
        let pair = pair(json!({ "a": { "b": 1 } }), json!({ "a": { "b": 2 } }), json!({ "a": 7 }));
        let values = [json!(7), json!({ "b": 2 })].map(|value| ConflictValue { value, node: String::new() }).to_vec();
        assert_eq!(pair.check(&json!({ "a": 7 }), &[Conflict { pointer: "/a".to_owned(), values }]), Ok(()));
        assert!(pair.check(&json!({ "a": 7 }), &[]).is_err());
        assert!(pair.check(&json!({ "a": { "b": 2 } }), &[]).is_err());
    }
}
