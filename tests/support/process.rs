//! The state of another process. Linux shows it in `/proc`, and other systems have `ps`.

pub use self::system::has_children;

/// Whether a stop signal has taken effect.
pub fn is_stopped(pid: u32) -> bool {
    system::state(pid).expect("the process exists") == 'T'
}

/// Whether the process has ended. An orphan may stay a zombie until init reaps it.
pub fn has_ended(pid: u32) -> bool {
    system::state(pid).is_none_or(|state| state == 'Z')
}

#[cfg(target_os = "linux")]
mod system {
    use std::fs;

    /// Whether the process has a child, which may be a zombie.
    pub fn has_children(pid: u32) -> bool {
        fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).is_ok_and(|children| !children.is_empty())
    }

    pub(super) fn state(pid: u32) -> Option<char> {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix("State:"))?.trim().chars().next()
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::process::Command;

    /// Whether the process has a child, which may be a zombie.
    pub fn has_children(pid: u32) -> bool {
        ps(&["-A", "-o", "ppid="]).split_whitespace().any(|parent| parent.parse() == Ok(pid))
    }

    pub(super) fn state(pid: u32) -> Option<char> {
        ps(&["-o", "state=", "-p", &pid.to_string()]).trim().chars().next()
    }

    fn ps(arguments: &[&str]) -> String {
        String::from_utf8(Command::new("ps").args(arguments).output().unwrap().stdout).unwrap()
    }
}
