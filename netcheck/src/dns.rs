//! Single DNS queries, for what the system's resolver functions do not offer. The server's SRV lookups share them.

use std::io;
use std::net::SocketAddr;

use resolv_conf::Config;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, TYPE, header_buffer};
use tokio::net::UdpSocket;

use crate::network::udp_socket;
use crate::wire::random;

const PORT: u16 = 53;
/// glibc and musl ask at most this many name servers.
const NAME_SERVERS_MAX: usize = 3;
const DATAGRAM_BYTES_MAX: usize = 4_096;

#[must_use]
pub fn name_servers(config: &Config) -> Vec<SocketAddr> {
    let servers = config.get_nameservers_or_local().into_iter().take(NAME_SERVERS_MAX);
    servers.map(|server| SocketAddr::new(server.into(), PORT)).collect()
}

#[must_use]
pub fn is_in_hosts_file(name: &str) -> bool {
    let file = std::fs::read("/etc/hosts").unwrap_or_default();
    String::from_utf8_lossy(&file).lines().any(|line| {
        // A line has the form `ADDRESS NAME... # COMMENT`.
        let entry = line.split('#').next().unwrap_or_default();
        let mut names = entry.split_whitespace().skip(1);
        names.any(|known| known.eq_ignore_ascii_case(name))
    })
}

/// A recursive query for the absolute `name`. Its first two bytes are a random id.
pub fn query(name: &str, kind: TYPE) -> io::Result<Vec<u8>> {
    let name = Name::new(name.trim_end_matches('.')).map_err(invalid)?;
    let mut query = Packet::new_query(u16::from_be_bytes(random()));
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.questions.push(Question::new(name, kind.into(), CLASS::IN.into(), false));
    query.build_bytes_vec().map_err(invalid)
}

/// Returns the reply, or `None` if it is truncated. The caller sets the timeout.
pub async fn over_udp(server: SocketAddr, query: &[u8]) -> io::Result<Option<Vec<u8>>> {
    let socket = udp_socket(server)?;
    socket.set_nonblocking(true)?;
    socket.connect(server)?;
    let socket = UdpSocket::from_std(socket)?;

    socket.send(query).await?;
    let mut reply = vec![0; DATAGRAM_BYTES_MAX];
    let length = socket.recv(&mut reply).await?;

    // A truncated reply may end within a record, so only its header is read.
    if header_buffer::has_flags(&reply, PacketFlag::TRUNCATION).map_err(invalid)? {
        return Ok(None);
    }
    reply.truncate(length);
    Ok(Some(reply))
}

/// Wraps the error of a malformed name or packet.
pub fn invalid(error: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}
