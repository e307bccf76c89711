//! Parses what a server says about its members and its scopes.

use std::collections::BTreeMap;

use serde_json::Value;

/// The entries of `scopes` in a server's status, by a label such as `global` or `zone:gb`.
pub(crate) type Scopes = BTreeMap<String, Value>;

/// The names in a response of `/api/cluster?status=alive`, or `None` if it is malformed.
pub(crate) fn alive(members: &Value) -> Option<Vec<String>> {
    members["data"].as_array()?.iter().map(|member| Some(member["name"].as_str()?.to_owned())).collect()
}

/// The scopes in a server's status, or `None` if it is malformed. It skips empty scopes, because servers may omit them.
pub(crate) fn scopes(status: &Value) -> Option<Scopes> {
    let mut held = BTreeMap::new();
    for scope in status["scopes"].as_array()? {
        if scope["documents"].as_u64()? + scope["deleted"].as_u64()? > 0 {
            held.insert(scope["scope"].as_str()?.to_owned(), scope.clone());
        }
    }
    Some(held)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn members_and_scopes_are_parsed() {
        assert_eq!(alive(&json!({ "data": [{ "name": "a" }] })), Some(vec!["a".to_owned()]));
        for none in [json!({}), json!({ "data": {} }), json!({ "data": [{}] }), Value::Null] {
            assert_eq!(alive(&none), None, "{none}");
        }
        let scope = |documents: u64| json!({ "scope": "global", "documents": documents, "deleted": 0, "root": "00" });
        let held = scopes(&json!({ "scopes": [scope(1)] })).unwrap();
        assert_eq!(held, BTreeMap::from([("global".to_owned(), scope(1))]));
        assert_eq!(scopes(&json!({ "scopes": [scope(0)] })), Some(BTreeMap::new()), "as if it were not named");
        for none in [json!({}), json!({ "scopes": null }), json!({ "scopes": [{ "scope": "global" }] })] {
            assert_eq!(scopes(&none), None, "{none}");
        }
    }
}
