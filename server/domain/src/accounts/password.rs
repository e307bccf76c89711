//! Password hashing with argon2id.

use std::sync::Arc;

use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use argon2::{Algorithm, Argon2, Params, Version};
use tokio::sync::Semaphore;

use super::refusal::Refusal;
use super::secret::Secret;
use crate::unicode::{password_forms, prepared_password};

/// The shortest password, counted in characters after normalization.
pub const PASSWORD_CHARS_MIN: usize = 8;
/// The longest password. It has room for a hundred emoji, which take up to 3,500 bytes.
pub const PASSWORD_BYTES_MAX: usize = 4_096;
/// Each hash occupies a core and much memory.
const CONCURRENT_HASHES_MAX: usize = 2;

/// The cost of one hash. The defaults follow OWASP's recommendation for one pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PasswordCost {
    /// The memory that one hash uses.
    pub memory_kib: u32,
    /// How often argon2 passes over that memory.
    pub passes: u32,
}

impl Default for PasswordCost {
    fn default() -> Self {
        Self { memory_kib: 46 << 10, passes: 1 }
    }
}

impl PasswordCost {
    /// The least that argon2 accepts for one lane.
    pub const MEMORY_KIB_MIN: u32 = 8;
    /// 1 GiB. It also bounds the cost that a replicated sealed token can demand.
    pub const MEMORY_KIB_MAX: u32 = 1 << 20;
    /// Bounds the configuration, and the cost that a replicated sealed token can demand.
    pub const PASSES_MAX: u32 = 64;
}

/// Hashes and verifies passwords, two at a time. Clones share that limit.
#[derive(Clone, Debug)]
pub struct Passwords {
    argon2: Arc<Argon2<'static>>,
    permits: Arc<Semaphore>,
    /// The hash that is verified for an unknown user, so that the login takes equally long.
    dummy: Arc<str>,
    /// Hash on the calling task, for deterministic simulation.
    inline: bool,
}

/// The result of [`Passwords::verify`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The password does not match, or there is no valid hash.
    Wrong,
    /// Correct, and the stored hash is current.
    Right,
    /// Correct, but hashed at another cost or without normalization.
    RightButStale,
}

impl Passwords {
    /// Computes one hash before it returns. With `inline`, later hashes run on the calling task instead of a blocking
    /// thread.
    pub fn new(cost: PasswordCost, inline: bool) -> Result<Self, argon2::Error> {
        let params = Params::new(cost.memory_kib, cost.passes, 1, None)?;
        let argon2 = Arc::new(Argon2::new(Algorithm::Argon2id, Version::V0x13, params));
        let dummy = hash_with(&argon2, &[0; 32], &[0; 16]).ok_or(argon2::Error::OutputTooShort)?.into();
        Ok(Self { argon2, permits: Arc::new(Semaphore::new(CONCURRENT_HASHES_MAX)), dummy, inline })
    }

    /// Returns a PHC string. Fails if the password is too short or too long.
    pub async fn hash(&self, password: &Secret, salt: [u8; 16]) -> Result<String, Refusal> {
        let prepared = prepared_password(password.reveal());
        check_length(&prepared)?;
        let argon2 = self.argon2.clone();
        let hashed = self.run_limited(move || hash_with(&argon2, prepared.as_bytes(), &salt)).await.flatten();
        hashed.ok_or_else(|| Refusal::invalid("password", "cannot be hashed; choose another"))
    }

    /// Checks a password against a PHC string. For `None`, it verifies a dummy hash, so that timing does not reveal an
    /// unknown user.
    pub async fn verify(&self, password: &Secret, stored: Option<String>) -> Verdict {
        let is_known = stored.is_some();
        let stored = stored.unwrap_or_else(|| self.dummy.to_string());
        let argon2 = self.argon2.clone();
        let password = password.clone();
        let verdict = self.run_limited(move || verify_with(&argon2, &password, &stored)).await;

        // The password of the dummy hash is no secret, so a match with it must not count.
        if is_known { verdict.unwrap_or(Verdict::Wrong) } else { Verdict::Wrong }
    }

    pub(super) fn cost(&self) -> PasswordCost {
        let params = self.argon2.params();
        PasswordCost { memory_kib: params.m_cost(), passes: params.t_cost() }
    }

    /// Derives an encryption key from one of the [`password_forms`]. A fresh salt makes it independent of the stored
    /// hash.
    pub(super) async fn key(&self, form: String, salt: [u8; 16], cost: PasswordCost) -> Option<[u8; 32]> {
        let derive = move || {
            let params = Params::new(cost.memory_kib, cost.passes, 1, None).ok()?;
            let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
            let mut key = [0; 32];
            argon2.hash_password_into(form.as_bytes(), &salt, &mut key).ok()?;
            Some(key)
        };
        self.run_limited(derive).await.flatten()
    }

    /// Runs `work` once fewer than [`CONCURRENT_HASHES_MAX`] others run.
    async fn run_limited<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        // The closure owns the permit, because it outlives a cancelled caller.
        let permit = self.permits.clone().acquire_owned().await.ok()?;
        let work = move || {
            let _permit = permit;
            work()
        };
        if self.inline { Some(work()) } else { tokio::task::spawn_blocking(work).await.ok() }
    }
}

fn check_length(text: &str) -> Result<(), Refusal> {
    if text.chars().count() < PASSWORD_CHARS_MIN {
        return Err(Refusal::invalid("password", format!("at least {PASSWORD_CHARS_MIN} characters")));
    }
    if text.len() > PASSWORD_BYTES_MAX {
        return Err(Refusal::invalid("password", format!("at most {PASSWORD_BYTES_MAX} bytes")));
    }
    Ok(())
}

fn hash_with(argon2: &Argon2<'static>, password: &[u8], salt: &[u8]) -> Option<String> {
    argon2.hash_password_with_salt(password, salt).ok().map(|hash: PasswordHash| hash.to_string())
}

fn verify_with(argon2: &Argon2<'static>, password: &Secret, stored: &str) -> Verdict {
    let Ok(hash) = PasswordHash::new(stored) else { return Verdict::Wrong };
    let forms = password_forms(password.reveal());
    let Some(matched) = forms.iter().position(|form| argon2.verify_password(form.as_bytes(), &hash).is_ok()) else {
        return Verdict::Wrong;
    };

    let is_normalized = matched == 0;
    let has_current_cost = Params::try_from(&hash)
        .is_ok_and(|params| params.m_cost() == argon2.params().m_cost() && params.t_cost() == argon2.params().t_cost());
    if is_normalized && has_current_cost { Verdict::Right } else { Verdict::RightButStale }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cheap(passes: u32) -> Passwords {
        Passwords::new(PasswordCost { memory_kib: 8, passes }, false).unwrap()
    }

    #[tokio::test]
    async fn a_password_is_checked_against_its_hash() {
        let passwords = cheap(1);
        let stored = passwords.hash(&Secret::new("correct horse"), [1; 16]).await.unwrap();
        assert!(stored.starts_with("$argon2id$v=19$m=8,t=1,p=1$"), "{stored}");
        assert_eq!(passwords.verify(&Secret::new("correct horse"), Some(stored.clone())).await, Verdict::Right);
        assert_eq!(passwords.verify(&Secret::new("wrong horse"), Some(stored.clone())).await, Verdict::Wrong);
        assert_eq!(cheap(2).verify(&Secret::new("correct horse"), Some(stored)).await, Verdict::RightButStale);
    }

    #[tokio::test]
    async fn accents_are_equal_composed_or_not_also_in_hashes_of_earlier_versions() {
        const FORMS: [&str; 2] = ["cr\u{e8}me br\u{fb}l\u{e9}e", "cre\u{300}me bru\u{302}le\u{301}e"];
        let passwords = cheap(1);
        for set in FORMS {
            let stored = passwords.hash(&Secret::new(set), [1; 16]).await.unwrap();
            let earlier = hash_with(&passwords.argon2, set.as_bytes(), &[1; 16]).unwrap();
            for typed in FORMS.map(Secret::new) {
                assert_eq!(passwords.verify(&typed, Some(stored.clone())).await, Verdict::Right);
                assert_ne!(passwords.verify(&typed, Some(earlier.clone())).await, Verdict::Wrong);
            }
        }
        let decomposed = hash_with(&passwords.argon2, FORMS[1].as_bytes(), &[1; 16]);
        assert_eq!(passwords.verify(&Secret::new(FORMS[0]), decomposed).await, Verdict::RightButStale);
    }

    #[tokio::test]
    async fn malformed_hashes_and_unknown_users_fail() {
        let passwords = cheap(1);
        assert_eq!(passwords.verify(&Secret::new("anything"), None).await, Verdict::Wrong);
        assert_eq!(passwords.verify(&Secret::new("anything"), Some("rubbish".to_owned())).await, Verdict::Wrong);
        let dummy = Secret::new(String::from_utf8(vec![0; 32]).unwrap());
        assert_eq!(passwords.verify(&dummy, None).await, Verdict::Wrong);
    }

    #[tokio::test]
    async fn lengths_are_bounded() {
        for bad in ["short", "e\u{301}e\u{301}e\u{301}e\u{301}", &"x".repeat(PASSWORD_BYTES_MAX + 1)] {
            assert!(cheap(1).hash(&Secret::new(bad), [1; 16]).await.is_err());
        }
        let families = "\u{1f468}\u{200d}\u{1f469}\u{200d}\u{1f467}\u{200d}\u{1f466}".repeat(100);
        assert!(cheap(1).hash(&Secret::new(families), [1; 16]).await.is_ok());
    }
}
