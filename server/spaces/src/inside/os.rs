//! The calls that only Linux has, and only for a privileged server. Elsewhere they fail, and scripts do the work.

#[cfg(not(target_os = "linux"))]
pub(super) use self::fallback::{enter_network, kill_group};
#[cfg(target_os = "linux")]
pub(super) use self::linux::{enter_network, kill_group};

#[cfg(target_os = "linux")]
mod linux {
    use std::fs::{self, File};
    use std::io;
    use std::os::fd::AsFd;

    use rustix::process::{Pid, Signal, kill_process_group};
    use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

    /// Moves the calling thread into the network namespace of a container's process.
    pub(in super::super) fn enter_network(pid: i64, container_id: &str) -> io::Result<()> {
        let namespace = File::open(format!("/proc/{pid}/ns/net"))?;
        ensure_in_container(pid, container_id)?;
        Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
    }

    /// Kills the process groups that a container's process and its children lead.
    pub(in super::super) fn kill_group(pid: i64, container_id: &str) -> io::Result<()> {
        ensure_in_container(pid, container_id)?;

        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
        for child in children.split_whitespace().filter_map(|child| Pid::from_raw(child.parse().ok()?)) {
            // Most children lead no group.
            let _ = kill_process_group(child, Signal::KILL);
        }

        // For `kill`, the groups 0 and 1 would mean this server's own group and all processes.
        let leader = i32::try_from(pid).ok().filter(|pid| *pid > 1).and_then(Pid::from_raw);
        Ok(kill_process_group(leader.ok_or(io::ErrorKind::InvalidInput)?, Signal::KILL)?)
    }

    /// The runtime's process ids name other processes if this server runs in a container, or on another machine.
    fn ensure_in_container(pid: i64, container_id: &str) -> io::Result<()> {
        let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
        if groups.contains(container_id) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    }
}

#[cfg(not(target_os = "linux"))]
mod fallback {
    use std::io;

    pub(in super::super) fn enter_network(_: i64, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(in super::super) fn kill_group(_: i64, _: &str) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
