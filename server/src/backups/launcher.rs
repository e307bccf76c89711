//! Decides how this machine runs the operator's backup command.
//!
//! | The machine has | The command runs |
//! |---|---|
//! | a shell with `pipefail` | in that shell, so that a pipeline fails if any of its programs does |
//! | no such shell | in `/bin/sh`, unless it has a pipeline |
//! | no shell, as the image | as one program with its arguments |

use std::path::{Path, PathBuf};
use std::process::Stdio;

use tokio::process::Command;

use crate::shell::{self, SHELL};

/// Holds the backup's file name. The name has no `KNOT_` in front, which `knot` would take for an unknown setting.
const NAME_VARIABLE: &str = "BACKUP_NAME";
/// Debian's `/bin/sh` lacks `pipefail`.
const SHELLS: [&str; 2] = [SHELL, "bash"];
const PIPEFAIL: [&str; 2] = ["-o", "pipefail"];

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LaunchError {
    #[error("no shell on this machine tells whether a pipeline has failed; install bash, or use one program")]
    NoPipefail,
    #[error("this machine has no shell, which `{0}` needs; name one program with its arguments")]
    NeedsShell(String),
    #[error("the program {0} does not exist")]
    NoProgram(String),
}

/// Prepares the command for the backup with this file name. It blocks while it tries the shells.
pub(super) fn prepare(line: &str, name: &str) -> Result<Command, LaunchError> {
    let mut command = if let Some(shell) = SHELLS.into_iter().find(|shell| has_pipefail(shell)) {
        let mut command = Command::new(shell);
        command.args(PIPEFAIL).args(["-c", line]);
        command
    } else if !Path::new(SHELL).exists() {
        without_shell(line, name)?
    } else if line.replace("||", "").contains('|') {
        return Err(LaunchError::NoPipefail);
    } else {
        shell::command(line)
    };

    command.env(NAME_VARIABLE, name);
    Ok(command)
}

/// Fails if this machine cannot run the command.
pub(crate) fn check_command(line: &str) -> Result<(), LaunchError> {
    prepare(line, "").map(drop)
}

fn has_pipefail(shell: &str) -> bool {
    let mut command = std::process::Command::new(shell);
    command.args(PIPEFAIL).args(["-c", ":"]).stdin(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

fn without_shell(line: &str, name: &str) -> Result<Command, LaunchError> {
    let words = split(line, name)?;
    let (program, arguments) = words.split_first().ok_or_else(|| LaunchError::NeedsShell(line.to_owned()))?;

    let mut command = Command::new(find_program(program).ok_or_else(|| LaunchError::NoProgram(program.clone()))?);
    command.args(arguments);
    Ok(command)
}

/// Splits the line as a shell does, and fills in the backup's name. It refuses all else that a shell would interpret.
fn split(line: &str, name: &str) -> Result<Vec<String>, LaunchError> {
    let mut words = shlex::split(line).ok_or_else(|| LaunchError::NeedsShell(line.to_owned()))?;
    let fill = |word: &str, name: &str| {
        word.replace(&format!("${{{NAME_VARIABLE}}}"), name).replace(&format!("${NAME_VARIABLE}"), name)
    };

    for word in &mut words {
        if fill(word, "").contains(['|', '&', ';', '<', '>', '$', '`']) {
            return Err(LaunchError::NeedsShell(word.clone()));
        }
        *word = fill(word, name);
    }
    Ok(words)
}

fn find_program(program: &str) -> Option<PathBuf> {
    if program.contains('/') {
        return Some(PathBuf::from(program)).filter(|path| path.is_file());
    }
    std::env::split_paths(&std::env::var_os("PATH")?).map(|folder| folder.join(program)).find(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_shell_only_quotes_and_the_name_are_interpreted() {
        let words = split(r#"rclone rcat "off site:$BACKUP_NAME" ${BACKUP_NAME}.copy"#, "b").unwrap();
        assert_eq!(words, ["rclone", "rcat", "off site:b", "b.copy"]);

        for line in ["age | rclone", "cat >file", "one && two", "upload $HOME", "upload 'open"] {
            assert!(matches!(split(line, "b"), Err(LaunchError::NeedsShell(_))), "{line}");
        }
        assert_eq!(without_shell("/no/such", "b").err(), Some(LaunchError::NoProgram("/no/such".to_owned())));
    }
}
