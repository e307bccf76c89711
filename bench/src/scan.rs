//! Reads a whole collection.
//!
//! Each method writes what it receives to a file. The documents are checked after the clock has stopped, so the time
//! does not depend on how hard a format is to parse.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Seek as _, Write as _};
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::documents::{Collection, Tally};
use crate::system::Client;
use crate::{etcd, grpc, knot};

const BUFFER_BYTES: usize = 256 << 10;

/// A way to read a whole collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scan {
    /// `knot doc export`.
    Export,
    /// knot's list with values.
    List,
    /// The snapshot of knot's feed, with values.
    Feed,
    /// etcd's ranges, through its gateway.
    Ranges,
    /// etcd's ranges, through gRPC.
    GrpcRanges,
}

impl Scan {
    /// Returns the time of the scan. Fails unless `server` returns exactly the first `documents` of `collection`.
    pub(crate) async fn run(
        self,
        cluster: &Cluster,
        server: usize,
        collection: Collection,
        documents: u64,
    ) -> io::Result<Duration> {
        let member = &cluster.servers[server].member;
        let file = tempfile::tempfile_in(&member.folder)?;
        let mut out = BufWriter::with_capacity(BUFFER_BYTES, &file);
        let client = cluster.connect(server).await?;

        let start = Instant::now();
        match (self, client) {
            (Self::Export, _) => knot::export(&cluster.program, member, collection, file.try_clone()?).await?,
            (Self::List, Client::Knot(mut connection)) => knot::list(&mut connection, collection, &mut out).await?,
            (Self::Feed, Client::Knot(connection)) => knot::snapshot(connection, collection, &mut out).await?,
            (Self::Ranges, Client::EtcdGateway(mut connection)) => {
                etcd::ranges(&mut connection, collection, documents, &mut out).await?
            }
            (Self::GrpcRanges, Client::EtcdGrpc { mut channel, .. }) => {
                channel.ranges(collection, documents, &mut out).await?
            }
            _ => return Err(io::Error::other(format!("{} has no scan {self:?}", cluster.system()))),
        }
        let took = start.elapsed();

        out.flush()?;
        self.check(&file, collection, documents).map_err(|error| io::Error::other(format!("{self:?}: {error}")))?;
        Ok(took)
    }

    fn check(self, mut file: &File, collection: Collection, documents: u64) -> io::Result<()> {
        let is_sorted = matches!(self, Self::List | Self::Ranges | Self::GrpcRanges);
        let mut tally = Tally::new(collection, documents, is_sorted);
        file.rewind()?;
        let input = BufReader::with_capacity(BUFFER_BYTES, file);

        let check_line = match self {
            Self::Export => knot::check_export_line,
            Self::List => knot::check_list_line,
            Self::Feed => knot::check_snapshot_line,
            Self::Ranges => etcd::check_range_line,
            Self::GrpcRanges => return grpc::check_ranges(input, &mut tally).and_then(|()| tally.finish()),
        };
        for line in input.lines() {
            check_line(&line?, &mut tally)?;
        }
        tally.finish()
    }
}
