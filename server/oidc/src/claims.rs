//! What a provider says about a user.

use serde_json::{Map, Value};

/// The values of `amr` (RFC 8176) that prove more than a password.
const SECOND_FACTORS: [&str; 3] = ["mfa", "otp", "hwk"];

/// The verified claims of one login. They lack `email` unless the provider has verified that address.
#[derive(Clone, Debug, Default)]
pub struct Claims(Map<String, Value>);

impl Claims {
    pub(crate) fn new(claims: Value) -> Self {
        let Value::Object(mut claims) = claims else { return Self::default() };
        if claims.get("email_verified") != Some(&Value::Bool(true)) {
            claims.remove("email");
        }
        Self(claims)
    }

    /// Adds the claims that these lack.
    pub(crate) fn or(self, mut others: Self) -> Self {
        others.0.extend(self.0);
        others
    }

    /// The value of a claim that is a string, such as `sub`.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name)?.as_str()
    }

    /// The texts of a claim: itself, the elements of an array, or the keys of an object.
    #[must_use]
    pub fn texts(&self, name: &str) -> Vec<&str> {
        match self.get(name) {
            Some(Value::String(text)) => vec![text],
            Some(Value::Array(items)) => items.iter().filter_map(Value::as_str).collect(),
            Some(Value::Object(fields)) => fields.keys().map(String::as_str).collect(),
            _ => Vec::new(),
        }
    }

    /// Whether the provider reports that it has checked a second factor.
    #[must_use]
    pub fn has_second_factor(&self) -> bool {
        self.texts("amr").iter().any(|method| SECOND_FACTORS.contains(method))
    }

    /// Finds a claim by its name, or by a path such as `realm.roles`. A name may be a URL, so its dots form a path only
    /// if no claim has the whole name.
    pub(crate) fn get(&self, name: &str) -> Option<&Value> {
        if let Some(claim) = self.0.get(name) {
            return Some(claim);
        }

        let (first, rest) = name.split_once('.')?;
        rest.split('.').try_fold(self.0.get(first)?, |value, field| value.get(field))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn groups_are_read_in_the_forms_that_providers_send() {
        let claims = json!({"one": "a", "realm": {"roles": ["a", 1]}, "https://x.example/g": ["a"], "keys": {"a": {}}});
        for name in ["one", "realm.roles", "https://x.example/g", "keys"] {
            assert_eq!(Claims::new(claims.clone()).texts(name), ["a"], "{name}");
        }
    }

    #[test]
    fn an_address_counts_only_with_its_own_verification() {
        let claims = Claims::new(json!({"email": "a@x"})).or(Claims::new(json!({"email_verified": true})));
        assert_eq!(claims.text("email"), None);
    }
}
