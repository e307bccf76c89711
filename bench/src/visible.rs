//! The time from the start of a write until subscribers on all other servers have received it.

use std::io;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::documents::Collection;
use crate::http::Stream;

/// The pause between writes, so that each one meets an idle cluster.
const PAUSE: Duration = Duration::from_millis(20);

/// Subscriptions to new documents of [`Collection::Writes`], on every server but the one that accepts the writes.
#[derive(Debug)]
pub(crate) struct Subscribers {
    writer: usize,
    streams: Vec<Stream>,
}

impl Subscribers {
    pub(crate) async fn open(cluster: &Cluster) -> io::Result<Self> {
        let writer = cluster.writer().await?;
        let mut streams = Vec::new();
        for server in (0..cluster.servers.len()).filter(|server| *server != writer) {
            let client = cluster.connect(server).await?;
            streams.push(client.watch(Collection::Writes.document(cluster.written)).await?);
        }
        Ok(Self { writer, streams })
    }

    /// Writes one document after another for `time`, and returns how long each took to arrive everywhere.
    pub(crate) async fn measure(&mut self, cluster: &mut Cluster, time: Duration) -> io::Result<Vec<Duration>> {
        let mut client = cluster.connect(self.writer).await?;
        let mut samples = Vec::new();
        let start = Instant::now();
        while samples.is_empty() || start.elapsed() < time {
            let document = Collection::Writes.document(cluster.written);
            let marker = cluster.system().arrival_marker(document);

            let sent = Instant::now();
            let arrival = async {
                for stream in &mut self.streams {
                    stream.copy_through(&marker, &mut io::sink()).await?;
                }
                Ok(sent.elapsed())
            };
            let ((), took) = tokio::try_join!(client.put(document, 0), arrival)?;
            samples.push(took);

            cluster.written += 1;
            tokio::time::sleep(PAUSE).await;
        }
        Ok(samples)
    }
}
