//! The calls that only Linux has, each with a fallback for other Unix systems.
//!
//! No other module of the server names an operating system or reads `/proc`; `tests/repository/tidy.rs` checks that.
//! The network check is a program of its own, so it has its own such module.

use std::io;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[cfg(not(target_os = "linux"))]
use self::fallback as system;
#[cfg(target_os = "linux")]
use self::linux as system;
pub use self::system::{HAS_LAUNCHD, OPEN_FILES_MAX, abstract_socket, limit_memory, resident_bytes, sync_anywhere};
pub(crate) use self::system::{
    datagram_destination, interface_addresses, preallocates, read_cached, routed_networks, set_user_timeout, uncache,
    update_free_space,
};

/// Limits a resource of this process for good. A lower limit stays.
pub fn lower_limit(resource: Resource, limit: u64) -> io::Result<()> {
    let limit = Some(getrlimit(resource).current.map_or(limit, |current| current.min(limit)));
    Ok(setrlimit(resource, Rlimit { current: limit, maximum: limit })?)
}

#[cfg(target_os = "linux")]
mod linux {
    use std::fs::{self, File};
    use std::io;
    use std::net::{self, Ipv4Addr, Ipv6Addr};
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::SocketAddr;
    use std::time::Duration;

    use rustix::fs::FsWord;
    use rustix::process::Resource;
    use socket2::SockRef;
    use tokio::net::{TcpStream, UdpSocket};

    /// The types of file systems, from `linux/magic.h`.
    const EXT4: FsWord = 0xef53;
    const TMPFS: FsWord = 0x0102_1994;
    const XFS: FsWord = 0x5846_5342;

    /// Whether launchd manages services, and not systemd.
    pub const HAS_LAUNCHD: bool = false;
    /// The highest soft limit of open files, if the hard limit does not tell.
    pub const OPEN_FILES_MAX: Option<u64> = None;

    /// The address of a Unix socket in the abstract namespace.
    pub fn abstract_socket(name: &[u8]) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(name)
    }

    /// Makes this process abort before it uses much more memory than this. Here, that limits its address space.
    pub fn limit_memory(bytes: u64) -> io::Result<()> {
        super::lower_limit(Resource::As, bytes)
    }

    /// The resident memory of this process.
    #[must_use]
    pub fn resident_bytes() -> Option<u64> {
        let status = fs::read_to_string("/proc/self/status").ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        let kilobytes: u64 = line.trim().strip_suffix(" kB")?.trim().parse().ok()?;
        Some(kilobytes * 1_024)
    }

    /// Syncs a file or folder that may be on any file system, such as a network share.
    pub fn sync_anywhere(file: &File) -> io::Result<()> {
        file.sync_all()
    }

    /// Closes the connection if sent data stays unacknowledged for `timeout`.
    pub(crate) fn set_user_timeout(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
        SockRef::from(stream).set_tcp_user_timeout(Some(timeout))
    }

    /// The form of `to` that the socket accepts. Here, a socket on `[::]` accepts an IPv4 address as it is.
    pub(crate) fn datagram_destination(_: &UdpSocket, to: net::SocketAddr) -> net::SocketAddr {
        to
    }

    /// Asks the kernel to drop the file's clean pages from the page cache. A failure is ignored.
    pub(crate) fn uncache(file: &File) {
        let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
    }

    /// Fills `out` without waiting for the disk. Returns whether the page cache had all of it.
    pub(crate) fn read_cached(file: &File, offset: u64, out: &mut [u8]) -> bool {
        let wanted = out.len();
        let read =
            rustix::io::preadv2(file, &mut [io::IoSliceMut::new(out)], offset, rustix::io::ReadWriteFlags::NOWAIT);
        read == Ok(wanted)
    }

    /// Makes the free space of the folder's file system reflect all writes and removals so far. btrfs, for example,
    /// updates it only when it commits a transaction, by default every 30 s.
    pub(crate) fn update_free_space(folder: &File) {
        // The sync also waits for the data of other programs, so it is left out where the number is always current.
        let is_current = rustix::fs::fstatfs(folder).is_ok_and(|disk| [EXT4, TMPFS, XFS].contains(&disk.f_type));
        if !is_current {
            // An error may concern any file. The sync of the affected file still reports it.
            let _ = rustix::fs::syncfs(folder);
        }
    }

    /// Whether the folder's file system allocates blocks behind the end of a growing file, and takes them back when
    /// the disk is full.
    pub(crate) fn preallocates(folder: &File) -> bool {
        rustix::fs::fstatfs(folder).is_ok_and(|disk| disk.f_type == XFS)
    }

    /// The destinations of the IPv4 routing table.
    pub(crate) fn routed_networks() -> Vec<Ipv4Addr> {
        let table = fs::read_to_string("/proc/net/route").unwrap_or_default();
        let destination = |line: &str| u32::from_str_radix(line.split_whitespace().nth(1)?, 16).ok();
        // The first line is a heading, and the addresses are in network byte order.
        table.lines().skip(1).filter_map(destination).map(|network| u32::from_be(network).into()).collect()
    }

    /// The IPv6 addresses of all interfaces.
    pub(crate) fn interface_addresses() -> Vec<Ipv6Addr> {
        let table = fs::read_to_string("/proc/net/if_inet6").unwrap_or_default();
        let address = |line: &str| u128::from_str_radix(line.split_whitespace().next()?, 16).ok();
        table.lines().filter_map(address).map(Ipv6Addr::from).collect()
    }
}

#[cfg(not(target_os = "linux"))]
mod fallback {
    use std::fs::File;
    use std::io;
    use std::net::{self, Ipv4Addr, Ipv6Addr};
    use std::os::unix::net::SocketAddr;
    use std::time::Duration;

    use nix::sys::resource::{UsageWho, getrusage};
    use rustix::io::Errno;
    use tokio::net::{TcpStream, UdpSocket};

    const MEMORY_POLL: Duration = Duration::from_millis(10);

    /// Whether launchd manages services, and not systemd.
    pub const HAS_LAUNCHD: bool = cfg!(target_os = "macos");
    /// `OPEN_MAX` of macOS, which reports an unlimited hard limit and may refuse a higher soft limit.
    pub const OPEN_FILES_MAX: Option<u64> = Some(10_240);

    /// Fails, because only Linux has the abstract namespace.
    pub fn abstract_socket(_: &[u8]) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Makes this process abort before it uses much more memory than this.
    ///
    /// macOS refuses a limit below the present address space, which is hundreds of gigabytes in every process. A thread
    /// therefore watches the peak of the resident memory.
    pub fn limit_memory(bytes: u64) -> io::Result<()> {
        // macOS counts in bytes, and the BSDs in kilobytes.
        let unit_bytes = if cfg!(target_os = "macos") { 1 } else { 1_024 };
        let watch = move || {
            while getrusage(UsageWho::RUSAGE_SELF)
                .is_ok_and(|usage| usage.max_rss().unsigned_abs() * unit_bytes <= bytes)
            {
                std::thread::sleep(MEMORY_POLL);
            }
            std::process::abort()
        };
        std::thread::Builder::new().spawn::<_, ()>(watch).map(drop)
    }

    /// The resident memory is unknown here, so its metric is left out.
    #[must_use]
    pub fn resident_bytes() -> Option<u64> {
        None
    }

    /// Syncs a file or folder that may be on any file system, such as a network share.
    ///
    /// On macOS, `sync_all` is `F_FULLFSYNC`, which SMB and FUSE may refuse. `fsync` then hands over the data, but may
    /// leave it in the drive's cache. That is too weak for the store, which therefore does not use this function.
    pub fn sync_anywhere(file: &File) -> io::Result<()> {
        let Err(error) = file.sync_all() else { return Ok(()) };
        match Errno::from_io_error(&error) {
            Some(Errno::NOTSUP | Errno::NOTTY | Errno::INVAL) => Ok(rustix::fs::fsync(file)?),
            _ => Err(error),
        }
    }

    /// Keepalive, failure detection and the stream's own write timeout still close a dead connection, but later.
    pub(crate) fn set_user_timeout(_: &TcpStream, _: Duration) -> io::Result<()> {
        Ok(())
    }

    /// A socket on `[::]` refuses an IPv4 address, unless that is mapped into IPv6.
    pub(crate) fn datagram_destination(socket: &UdpSocket, to: net::SocketAddr) -> net::SocketAddr {
        if let net::IpAddr::V4(ip) = to.ip()
            && socket.local_addr().is_ok_and(|bound| bound.is_ipv6())
        {
            return (ip.to_ipv6_mapped(), to.port()).into();
        }
        to
    }

    pub(crate) fn uncache(_: &File) {}

    /// The page cache cannot be queried here, so every read goes to a thread that may block.
    pub(crate) fn read_cached(_: &File, _: u64, _: &mut [u8]) -> bool {
        false
    }

    /// One file system cannot be synced alone here, so its free space counts as current.
    pub(crate) fn update_free_space(_: &File) {}

    pub(crate) fn preallocates(_: &File) -> bool {
        false
    }

    /// The routes are unknown here, so a machine without a default route must configure its address.
    pub(crate) fn routed_networks() -> Vec<Ipv4Addr> {
        Vec::new()
    }

    pub(crate) fn interface_addresses() -> Vec<Ipv6Addr> {
        Vec::new()
    }
}

#[cfg(all(test, not(target_os = "linux")))]
mod tests {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpStream, UdpSocket};
    use std::time::Duration;

    use socket2::SockRef;

    use crate::net::{Datagrams, Listener, Network, OsNetwork};

    #[tokio::test]
    async fn a_dual_stack_socket_sends_to_an_ipv4_address() {
        let receiver = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        receiver.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        let sender = OsNetwork.bind((Ipv6Addr::UNSPECIFIED, 0).into()).await.unwrap();

        sender.send_checked(b"ping", receiver.local_addr().unwrap()).unwrap();
        assert_eq!(receiver.recv(&mut [0; 8]).unwrap(), 4);
    }

    #[tokio::test]
    async fn a_connection_that_was_reset_in_the_backlog_does_not_fail_the_listener() {
        for loopback in [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)] {
            let mut listener = OsNetwork.listen((loopback, 0).into()).await.unwrap();
            let address = listener.local_addr().unwrap();
            let reset = TcpStream::connect(address).unwrap();
            SockRef::from(&reset).set_linger(Some(Duration::ZERO)).unwrap();
            drop(reset);

            let next = TcpStream::connect(address).unwrap();
            while listener.accept().await.unwrap().1 != next.local_addr().unwrap() {}
        }
    }
}
