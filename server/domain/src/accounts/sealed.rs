//! Revealable tokens (`knot.sealed/{token}`), stored only if `reveal_tokens` is on and the owner opts in.
//!
//! The secret is encrypted with ChaCha20-Poly1305 under an argon2id key derived from the owner's password. The key is
//! never stored, so neither administrators nor a stolen disk can reveal the token. After a password change the owner
//! cannot either.

use std::collections::BTreeSet;
use std::sync::Arc;

use chacha20poly1305::aead::{Aead, Payload};
use chacha20poly1305::{ChaCha20Poly1305, KeyInit};
use data_encoding::HEXLOWER;
use serde_json::{Value, json};

use super::audit::about;
use super::caller::Caller;
use super::collections::SEALED;
use super::error::AccountError;
use super::fields::{number, text};
use super::login::LoginFrom;
use super::password::{PasswordCost, Passwords};
use super::refusal::Refusal;
use super::secret::Secret;
use super::service::Accounts;
use super::token::Token;
use super::unicode::{password_forms, prepared_password};

const SALT_BYTES: usize = 16;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Sealed {
    salt: [u8; SALT_BYTES],
    cost: PasswordCost,
    text: Vec<u8>,
    /// The password mark at sealing time.
    mark: String,
}

impl Sealed {
    /// `salt` must be fresh.
    pub(super) async fn seal(
        passwords: &Passwords,
        password: &Secret,
        mark: String,
        salt: [u8; SALT_BYTES],
        token: &Token,
        secret: &Secret,
    ) -> Option<Self> {
        let cost = passwords.cost();
        let key = passwords.key(prepared_password(password.reveal()), salt, cost).await?;
        let payload = Payload { msg: secret.reveal().as_bytes(), aad: token.id.as_bytes() };
        let text = ChaCha20Poly1305::new(&key.into()).encrypt(&NONCE.into(), payload).ok()?;
        Some(Self { salt, cost, text, mark })
    }

    pub(super) async fn open(&self, passwords: &Passwords, password: &Secret, token: &Token) -> Option<Secret> {
        for form in password_forms(password.reveal()) {
            let key = passwords.key(form, self.salt, self.cost).await?;
            let payload = Payload { msg: &self.text, aad: token.id.as_bytes() };
            if let Ok(text) = ChaCha20Poly1305::new(&key.into()).decrypt(&NONCE.into(), payload) {
                let secret = Secret::new(String::from_utf8(text).ok()?);
                return (secret.digest() == token.id).then_some(secret);
            }
        }
        None
    }

    /// `None` if the document is malformed or its cost is excessive.
    pub(super) fn read(value: &Value) -> Option<Self> {
        let cost = PasswordCost { memory_kib: number(value, "memory_kib"), passes: number(value, "passes") };
        let is_bounded = cost.memory_kib <= PasswordCost::MEMORY_KIB_MAX && cost.passes <= PasswordCost::PASSES_MAX;
        let bytes = |name: &str| HEXLOWER.decode(text(value, name).as_bytes()).ok();
        Some(Self { salt: bytes("salt")?.try_into().ok()?, cost, text: bytes("text")?, mark: text(value, "mark") })
            .filter(|_| is_bounded)
    }

    pub(super) fn document(&self) -> Value {
        let PasswordCost { memory_kib, passes } = self.cost;
        let (salt, text) = (HEXLOWER.encode(&self.salt), HEXLOWER.encode(&self.text));
        json!({"salt": salt, "memory_kib": memory_kib, "passes": passes, "text": text, "mark": self.mark})
    }
}

/// Safe because each key is used once.
const NONCE: [u8; 12] = [0; 12];

impl Accounts {
    /// Whether this server creates and reveals revealable tokens.
    #[must_use]
    pub fn reveals_tokens(&self) -> bool {
        self.reveals_tokens
    }

    /// A wrong password counts as a failed login.
    pub async fn create_revealable_token(
        self: &Arc<Self>,
        by: &Caller,
        (name, scopes, expires_at): (String, BTreeSet<String>, Option<i64>),
        password: &Secret,
        from: &LoginFrom,
    ) -> Result<(Token, Secret), AccountError> {
        self.check_reveals()?;
        self.ready().await?;
        let secret = self.fresh_secret();
        let token = Token::fresh(&secret, name, scopes, expires_at);
        self.check_new_token(by, &token)?;
        let mark = self.verify_own_password(by, password, from).await?;
        let sealed = Sealed::seal(&self.passwords, password, mark, self.fresh_bytes(), &token, &secret).await;
        let sealed = sealed.ok_or_else(|| Refusal::invalid("password", "cannot be hashed"))?;
        let token = self.create_token_of(by, token, Some(sealed.document())).await?;
        Ok((token, secret))
    }

    /// A wrong password counts as a failed login.
    pub async fn reveal_token(
        self: &Arc<Self>,
        by: &Caller,
        id: &str,
        password: &Secret,
        from: &LoginFrom,
    ) -> Result<(Token, Secret), AccountError> {
        self.check_reveals()?;
        self.ready().await?;
        let now = self.now();
        // Bypass the directory, which may still be loading tokens.
        let token = self.stored_token(id).await?.map(|stored| stored.token);
        let token = token.filter(|token| by.user() == Some(&token.user) && token.is_good(now));
        let token = token.ok_or(Refusal::Unknown("token"))?;
        self.verify_own_password(by, password, from).await?;
        let sealed = self.read(SEALED, id).await?.as_ref().and_then(Sealed::read).ok_or(Refusal::NotSealed)?;
        let secret = sealed.open(&self.passwords, password, &token).await.ok_or(Refusal::NotSealed)?;
        self.note(by, "token.reveal", format!("revealed the token {:?}", token.name), about([("token_id", id)])).await;
        Ok((token, secret))
    }

    /// Ids of the `tokens` sealed under the current password.
    pub async fn revealable<'a>(
        &self,
        user: &str,
        tokens: impl IntoIterator<Item = &'a Token>,
    ) -> Result<BTreeSet<String>, AccountError> {
        let mut revealable = BTreeSet::new();
        if !self.reveals_tokens {
            return Ok(revealable);
        }
        let mark = self.password_mark(user).await?;
        for token in tokens {
            let sealed = self.read_intact(SEALED, &token.id).await?;
            if sealed.as_ref().and_then(Sealed::read).is_some_and(|sealed| sealed.mark == mark) {
                revealable.insert(token.id.clone());
            }
        }
        Ok(revealable)
    }

    fn check_reveals(&self) -> Result<(), Refusal> {
        if self.reveals_tokens { Ok(()) } else { Err(Refusal::RevealsNone) }
    }

    /// Returns the password mark.
    async fn verify_own_password(
        self: &Arc<Self>,
        by: &Caller,
        password: &Secret,
        from: &LoginFrom,
    ) -> Result<String, AccountError> {
        let name = {
            let directory = self.directory();
            let user = by.user().and_then(|id| directory.user(id)).ok_or(Refusal::Unknown("user"))?;
            directory.username(user).into_owned()
        };
        let (user, mark) = self.verify_password(&name, password, from).await?;
        if by.user() == Some(&user.id) { Ok(mark) } else { Err(Refusal::WrongPassword.into()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn sealed(password: &str) -> (Passwords, Token, Secret, Sealed) {
        let passwords = Passwords::new(PasswordCost { memory_kib: 8, passes: 1 }, true).unwrap();
        let secret = Secret::fresh([3; 32]);
        let token = Token { id: secret.digest(), ..Token::default() };
        let (mark, password) = (String::new(), Secret::new(password));
        let sealed = Sealed::seal(&passwords, &password, mark, [1; SALT_BYTES], &token, &secret).await.unwrap();
        (passwords, token, secret, sealed)
    }

    #[tokio::test]
    async fn only_the_sealing_password_reveals() {
        let (passwords, token, secret, sealed) = sealed("correct horse").await;
        let stored = Sealed::read(&sealed.document()).unwrap();
        assert_eq!(stored, sealed);
        assert_eq!(stored.open(&passwords, &Secret::new("correct horse"), &token).await, Some(secret.clone()));
        assert_eq!(stored.open(&passwords, &Secret::new("wrong horse"), &token).await, None);
        let other = Token { id: Secret::fresh([4; 32]).digest(), ..token };
        assert_eq!(stored.open(&passwords, &Secret::new("correct horse"), &other).await, None);
        assert!(!sealed.document().to_string().contains(secret.reveal()));
    }

    #[tokio::test]
    async fn malformed_or_expensive_seals_are_rejected() {
        let (_, _, _, sealed) = sealed("correct horse").await;
        for (field, value) in
            [("memory_kib", json!(u32::MAX)), ("passes", json!(65)), ("salt", json!("00")), ("text", json!("0x"))]
        {
            let mut document = sealed.document();
            document[field] = value;
            assert_eq!(Sealed::read(&document), None, "{field}");
        }
    }
}
