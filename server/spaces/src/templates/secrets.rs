//! Hides the registry password of a template from users who only use it.

use super::record::Template;
use super::tree::{self, Node, Value};
use super::variables;

/// Replaces a password. A job with this password pulls without a login.
pub(crate) const HIDDEN: &str = "********";
/// Replaces a job in which the password cannot be located.
const HIDDEN_JOB: &str = "# This job is hidden, because it may contain a password.\n";

impl Template {
    /// The template without the password in its job's `auth`. A reference to a variable is no secret, and stays.
    #[must_use]
    pub fn without_secrets(self) -> Self {
        // Only Nomad parses a job file, so a password in it cannot be located. Its volumes may have `secrets`.
        if self.platform == super::NOMAD {
            return Self { job: HIDDEN_JOB.to_owned(), volumes: String::new(), ..self };
        }

        // Only an escape in a quoted key can spell `password` differently.
        if !self.job.contains("password") && !self.job.contains('\\') {
            return self;
        }
        Self { job: hide(&self.job).unwrap_or_else(|| HIDDEN_JOB.to_owned()), ..self }
    }
}

/// The job with its password replaced. `None` if that cannot be done with certainty.
fn hide(job: &str) -> Option<String> {
    let root = tree::yaml(job).ok()?;
    let Some(password) = secret(&root) else { return Some(job.to_owned()) };

    let key_end = tree::find(&root, "auth.password")?.end;
    let value_end = job.get(..password.span.end)?.trim_end().len();
    let hidden = format!("{}: \"{HIDDEN}\"{}", job.get(..key_end)?, job.get(value_end..)?);

    // The result is shown only if it parses, and has no secret in that place.
    let reparsed = tree::yaml(&hidden).ok()?;
    if secret(&reparsed).is_some() {
        return None;
    }
    Some(hidden)
}

/// The value of `auth.password`, unless it is hidden already or has only references.
fn secret(root: &Node) -> Option<&Node> {
    let password = tree::value(tree::value(root, "auth")?, "password")?;
    let is_public = match &password.value {
        Value::Scalar { text, .. } => text == HIDDEN || variables::is_only_references(text),
        Value::List(_) | Value::Map(_) => false,
    };
    (!is_public).then_some(password)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::container;
    use crate::templates::Facts;

    fn shown(job: &str) -> Template {
        Template { job: job.to_owned(), ..Template::default() }.without_secrets()
    }

    #[test]
    fn a_password_is_hidden_however_it_is_written() {
        for auth in [
            "auth: {username: déploy, password: s3cret}",
            "auth: {\"password\": \"s3cret\\\"\", username: deploy}",
            "auth:\n  password: 's3cret' # rotate it\n  username: deploy",
            "auth:\n  password: |\n    s3cret\n    s3cret\n  username: deploy",
            "auth:\n  password: >-\n    s3cret",
            "auth:\n  password:\n    s3cret\n    s3cret",
            "auth:\n  \"p\\x61ssword\": s3cret",
            "auth:\n  password: s3cret${{ .var.suffix }}",
        ] {
            let template = shown(&format!("image: php\n{auth}\nmemory: 1G\n"));
            assert!(!template.job.contains("s3cret") && template.job.contains(HIDDEN), "{auth}\n{}", template.job);
            let spec = container(&template, &Facts::default()).unwrap();
            assert_eq!((spec.registry, spec.memory_bytes), (None, Some(1 << 30)), "{auth}");
        }
        assert_eq!(shown("auth: {password: s3cret").job, HIDDEN_JOB);
    }

    #[test]
    fn a_job_without_a_secret_is_unchanged() {
        for job in ["", "image: php # no password\n", "auth:\n  password: ${{ .var.password }}\n"] {
            assert_eq!(shown(job).job, job);
        }
    }
}
