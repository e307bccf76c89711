//! Finds the users that a restore or `state set` would lock out, and asks the operator first.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read};

use clap::Args;
use knot_domain::accounts::{ADMINISTRATOR, PASSWORDS, SHARES, TOKENS, Token, USERS, User, portable_value};
use knot_engine::documents::DocumentId;
use serde_json::Value;

use crate::cli::error::CliError;
use crate::cli::output::printable;
use crate::start::wall;

const NAMES_SHOWN_MAX: usize = 10;
const ANSWER_BYTES_MAX: u64 = 256;

#[derive(Args, Clone, Copy, Debug)]
pub(in crate::cli) struct Consent {
    /// Do not ask before users, or the last administrator, lose access
    #[arg(long)]
    yes: bool,
}

/// Users, password hashes, tokens and revoked shares, by document key.
#[derive(Clone, Debug, Default)]
pub(super) struct Access {
    users: BTreeMap<String, User>,
    hashes: BTreeMap<String, Value>,
    /// The users of single sign-on, who need no hash.
    sso_users: BTreeSet<String>,
    tokens: BTreeMap<String, Token>,
    revoked_shares: BTreeSet<String>,
}

/// What stops working when one [`Access`] replaces another.
#[derive(Debug)]
pub(super) struct Lockout {
    warnings: Vec<String>,
    loses_last_administrator: bool,
}

impl Access {
    /// Whether the document affects which users and tokens can authenticate.
    pub(super) fn depends_on(id: &DocumentId) -> bool {
        matches!(id.collection(), USERS | PASSWORDS | TOKENS)
    }

    /// Records a user, a password, a token or a revoked share. It ignores all other documents.
    pub(super) fn insert(&mut self, id: &DocumentId, value: &Value) {
        let key = id.key();
        match id.collection() {
            USERS => self.insert_user(id, value),
            PASSWORDS => {
                let portable = portable_value(id, value.clone()).unwrap_or_default();
                // The hash of a user with a second factor begins with `factor:`, which is no part of the password.
                let hash = portable["hash"].as_str().and_then(|hash| hash.rsplit(':').next());
                self.hashes.insert(key.to_owned(), hash.into());
            }
            TOKENS => {
                self.tokens.insert(key.to_owned(), Token::read(key, value));
            }
            SHARES if value.get("revoked_at").is_some() => {
                self.revoked_shares.insert(key.to_owned());
            }
            _ => {}
        }
    }

    fn insert_user(&mut self, id: &DocumentId, value: &Value) {
        let key = id.key();
        // `subject` links the user to an account at the identity provider.
        if value["subject"].is_string() {
            self.sso_users.insert(key.to_owned());
        }
        if let Some(user) = portable_value(id, value.clone()).and_then(|settled| User::read(key, &settled)) {
            self.users.insert(key.to_owned(), user);
        } else {
            self.users.remove(key);
        }
    }

    /// The access after `saved` is written and nothing is deleted.
    pub(super) fn overlaid(&self, saved: Self) -> Self {
        let mut merged = self.clone();
        merged.users.extend(saved.users);
        merged.hashes.extend(saved.hashes);
        merged.sso_users.extend(saved.sso_users);
        merged.tokens.extend(saved.tokens);
        merged
    }

    /// Describes the token or share that `id` names, if it is revoked.
    pub(super) fn revoked(&self, id: &DocumentId) -> Option<String> {
        match id.collection() {
            TOKENS => {
                let token = self.tokens.get(id.key())?;
                token.revoked_at.is_some().then(|| format!("the token {}", self.describe(token)))
            }
            SHARES => self.revoked_shares.get(id.key()).map(|key| format!("the share {key}")),
            _ => None,
        }
    }

    /// Lists the logins and tokens that work now, and would not work with `after`.
    pub(super) fn lockout(&self, after: &Self) -> Lockout {
        let (kept, lost): (Vec<_>, Vec<_>) = self.logins().partition(|user| after.can_log_in(&user.id));
        let reset = kept.into_iter().filter(|user| self.hashes.get(&user.id) != after.hashes.get(&user.id));

        let now = wall().0;
        let is_kept = |token: &Token| after.tokens.get(&token.id).is_some_and(|kept| kept.revoked_at.is_none());
        let revoked = self.tokens.values().filter(|token| token.is_good(now) && !is_kept(token));

        let warnings = [
            list("users who can no longer log in", lost.into_iter().map(|user| user.username.clone())),
            list("users whose password is replaced", reset.map(|user| user.username.clone())),
            list("tokens that are revoked, which cannot be undone", revoked.map(|token| self.describe(token))),
        ];
        Lockout {
            warnings: warnings.into_iter().flatten().collect(),
            loses_last_administrator: self.has_administrator() && !after.has_administrator(),
        }
    }

    fn can_log_in(&self, id: &str) -> bool {
        self.users.get(id).is_some_and(|user| user.active)
            && (self.sso_users.contains(id) || self.hashes.get(id).is_some_and(Value::is_string))
    }

    fn logins(&self) -> impl Iterator<Item = &User> {
        self.users.values().filter(|user| self.can_log_in(&user.id))
    }

    fn has_administrator(&self) -> bool {
        self.logins().any(|user| user.roles.contains(ADMINISTRATOR))
    }

    fn describe(&self, token: &Token) -> String {
        format!("{:?} of {}", token.name, self.users.get(&token.user).map_or(&token.user, |user| &user.username))
    }
}

impl Lockout {
    /// Prints the warnings, and asks on a terminal. A script is stopped only if it would remove the last administrator.
    ///
    /// `unchanged` starts the error, and says what the command has not written.
    pub(super) fn confirm(&self, consent: Consent, is_dry_run: bool, unchanged: &str) -> Result<(), CliError> {
        const LAST: &str = "no administrator would be able to log in";
        for warning in &self.warnings {
            eprintln!("warning: {}", printable(warning));
        }
        if self.loses_last_administrator {
            eprintln!("warning: {LAST}; `knot user create NAME --admin` on a server's machine adds one");
        } else if self.warnings.is_empty() {
            return Ok(());
        }

        if consent.yes || is_dry_run {
            return Ok(());
        }
        match ask() {
            Some(true) => Ok(()),
            Some(false) => Err(CliError::Usage(format!("{unchanged}: the lock-out was not confirmed"))),
            None if self.loses_last_administrator => {
                Err(CliError::Usage(format!("{unchanged}: {LAST}; confirm with --yes")))
            }
            None => Ok(()),
        }
    }
}

/// Asks whether to continue, or returns `None` if there is no terminal. Standard input may carry the data, so this
/// reads the terminal itself.
fn ask() -> Option<bool> {
    if !io::stderr().is_terminal() {
        return None;
    }
    let terminal = File::open("/dev/tty").ok()?;

    eprint!("Continue? [y/N] ");
    let mut answer = String::new();
    let is_read = BufReader::new(terminal.take(ANSWER_BYTES_MAX)).read_line(&mut answer).is_ok();
    Some(is_read && matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

/// Formats a warning with the first few names. Returns `None` if there are no names.
fn list(title: &str, mut names: impl Iterator<Item = String>) -> Option<String> {
    let shown: Vec<String> = names.by_ref().take(NAMES_SHOWN_MAX).collect();
    let more = match names.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    (!shown.is_empty()).then(|| format!("{title}: {}{more}", shown.join(", ")))
}
