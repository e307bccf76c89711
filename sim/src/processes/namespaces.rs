//! One network namespace per server and one for clients, each with a TUN device. The host's network is untouched.

use std::fs::{self, File};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tun_rs::{AsyncDevice, DeviceBuilder};

use crate::machine::unready::{IoContext, Unready};

const PREFIX: &str = "knot-sim-";
const FOLDER: &str = "/var/run/netns";
const DEVICE: &str = "line";
const MTU: &str = "1500";

/// The namespaces of one run: those of the servers in order, and then that of the clients. A drop deletes them.
#[derive(Debug)]
pub(super) struct Namespaces {
    names: Vec<String>,
}

impl Namespaces {
    pub(super) fn new(servers: usize) -> Result<Self, Unready> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        remove_stale();
        let prefix = format!("{PREFIX}{}-{}", std::process::id(), COUNT.fetch_add(1, Ordering::Relaxed));

        // After an error, the drop deletes the namespaces that exist by then.
        let mut namespaces = Self { names: Vec::new() };
        for index in 0..=servers {
            let name = format!("{prefix}-{index}");
            ip(&["netns", "add", &name])?;
            namespaces.names.push(name);
            create_device(namespaces.name(index), address(index))?;
        }
        Ok(namespaces)
    }

    pub(super) fn name(&self, index: usize) -> &str {
        &self.names[index]
    }

    /// Opens the TUN device of each namespace. The caller must be inside a tokio runtime.
    pub(super) fn open_devices(&self) -> Result<Vec<AsyncDevice>, Unready> {
        self.names.iter().map(|name| open_device(name)).collect()
    }

    /// Moves the calling thread into the clients' namespace.
    pub(super) fn enter_as_client(&self) -> Result<(), Unready> {
        self.names.last().map_or(Ok(()), |name| enter(name))
    }
}

/// The address of the namespace with this index.
pub(super) fn address(index: usize) -> Ipv4Addr {
    let last = u8::try_from(index + 1).unwrap_or(u8::MAX);
    Ipv4Addr::new(10, 78, 0, last)
}

/// The inverse of [`address`].
pub(super) fn index_of(address: Ipv4Addr) -> Option<usize> {
    let [10, 78, 0, last] = address.octets() else { return None };
    usize::from(last).checked_sub(1)
}

/// Brings up the loopback and a TUN device with this address in the namespace `name`.
fn create_device(name: &str, address: Ipv4Addr) -> Result<(), Unready> {
    ip(&["-n", name, "link", "set", "lo", "up"])?;
    ip(&["-n", name, "tuntap", "add", "dev", DEVICE, "mode", "tun"])?;
    ip(&["-n", name, "link", "set", "dev", DEVICE, "mtu", MTU])?;
    ip(&["-n", name, "address", "add", &format!("{address}/24"), "dev", DEVICE])?;
    ip(&["-n", name, "link", "set", "dev", DEVICE, "up"])
}

fn open_device(name: &str) -> Result<AsyncDevice, Unready> {
    let context = format!("the device {DEVICE} of {name}");

    // Only a thread inside the namespace can open its device.
    let opened = std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            enter(name)?;
            DeviceBuilder::new().name(DEVICE).build_sync().at(&context)
        });
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    AsyncDevice::new(opened?).at(&context)
}

/// Moves the calling thread into a namespace.
fn enter(name: &str) -> Result<(), Unready> {
    let path = Path::new(FOLDER).join(name);
    let namespace = File::open(&path).at_path(&path)?;
    let entered = move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network));
    entered.map_err(std::io::Error::from).at_path(&path)
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        for name in &self.names {
            let _ = ip(&["netns", "delete", name]);
        }
    }
}

/// Cleans up namespaces and processes left by killed simulators.
fn remove_stale() {
    for entry in fs::read_dir(FOLDER).into_iter().flatten().flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !is_stale(&name) {
            continue;
        }

        let inside = output(&["netns", "pids", &name]).unwrap_or_default();
        for pid in inside.lines().filter_map(|pid| Pid::from_raw(pid.trim().parse().ok()?)) {
            // It may have exited.
            let _ = kill_process(pid, Signal::KILL);
        }
        // Another simulator may have deleted it.
        let _ = ip(&["netns", "delete", &name]);
    }
}

/// Whether a simulator has created the namespace, and is certainly gone. Only then is it safe to kill what runs inside.
fn is_stale(name: &str) -> bool {
    let Some(owner) = owner(name) else { return false };
    matches!(fs::exists(format!("/proc/{owner}")), Ok(false))
}

/// The simulator's pid in a namespace name.
fn owner(name: &str) -> Option<u32> {
    let mut numbers = name.strip_prefix(PREFIX)?.split('-').map(|number| number.parse().ok());
    let [owner, _count, _place] = [numbers.next()??, numbers.next()??, numbers.next()??];
    numbers.next().is_none().then_some(owner)
}

fn ip(arguments: &[&str]) -> Result<(), Unready> {
    output(arguments).map(|_| ())
}

/// Runs `ip`, and returns what it prints.
fn output(arguments: &[&str]) -> Result<String, Unready> {
    let line = format!("ip {}", arguments.join(" "));
    let output = Command::new("ip").args(arguments).output();
    let output = output.map_err(|error| Unready::NoNamespaces(format!("{line}: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(Unready::NoNamespaces(format!("{line}: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_namespaces_have_no_owner() {
        assert_eq!(owner("knot-sim-4711-0-3"), Some(4711));
        for other in ["knot-sim-4711", "knot-sim-4711-0-3-x", "knot-sim-a-0-3", "knot-sim-4711-0-", "knot", "vpn"] {
            assert_eq!(owner(other), None, "{other}");
        }
    }
}
