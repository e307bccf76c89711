//! Divides the open file limit between requests, event streams, the ports of spaces and the rest of the server.

use super::Limits;
use super::ports::PortLimits;

/// Peers and storage keep half of the descriptors, and at most this many.
const KEPT_FILES_MAX: usize = 2_048;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Capacity {
    /// The limit on all connections together.
    pub(super) connections: usize,
    /// The limits on connections other than event streams and the clients of ports.
    pub(super) requests: Share,
    pub(super) streams: Share,
    pub(super) ports: PortLimits,
}

/// The limits on one kind of connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) all: usize,
    pub(super) per_host: usize,
}

impl Capacity {
    pub(super) fn new(limits: &Limits, feeds_max: usize, ports: PortLimits, files_max: usize) -> Self {
        let kept_files = files_max.div_ceil(2).min(KEPT_FILES_MAX);
        let files = (files_max - kept_files).max(1);
        let connections = files.min(limits.connections_max.saturating_add(feeds_max));
        let requests = Share { all: limits.connections_max.min(files), per_host: limits.connections_a_host_max };

        // Streams get the connections that requests cannot use, and at least three quarters of all.
        let room_for_streams = three_quarters(connections).max(connections - requests.all);
        let streams = Share {
            all: feeds_max.min(room_for_streams),
            // A host gets the same fraction of the streams as of the requests.
            per_host: feeds_max.saturating_mul(requests.per_host).div_ceil(limits.connections_max.max(1)),
        };

        // Each client can need a second descriptor for the space, so this leaves half of the files to the others.
        let ports = PortLimits { all: ports.all.min(files.div_ceil(4)), ..ports };
        Self { connections: files.min(connections.saturating_add(ports.all)), requests, streams, ports }
    }
}

pub(super) const fn three_quarters(count: usize) -> usize {
    count - count / 4
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_always_leave_room_for_requests() {
        for (files, expected) in [
            (256, [128, 128, 96, 32]),
            (1_024, [512, 512, 384, 128]),
            (8_192, [6_144, 1_024, 5_120, 1_536]),
            (13_072, [11_024, 1_024, 10_000, 2_756]),
            (usize::MAX, [15_120, 1_024, 10_000, 4_096]),
        ] {
            let Capacity { connections, requests, streams, ports } =
                Capacity::new(&Limits::default(), 10_000, PortLimits::default(), files);
            assert_eq!(
                ([connections, requests.all, streams.all, ports.all], streams.per_host),
                (expected, 7_500),
                "{files}"
            );
        }
    }
}
