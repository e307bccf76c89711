//! The process of one server.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use knot_server::config::Settings;
use knot_server::start::start_server_on;

use super::acknowledged::AcknowledgedLog;
use super::sockets::{Detour, RelayedNetwork};

#[derive(Args, Debug)]
pub(crate) struct ServerArgs {
    /// This server's index in the scenario
    node: u8,
    /// The relay's address for TCP
    streams: SocketAddr,
    /// The relay's address for UDP
    datagrams: SocketAddr,
    /// The cluster addresses of all servers
    peers: Vec<SocketAddr>,
    /// The server's configuration
    #[arg(long)]
    config: PathBuf,
}

/// Serves as `knot server` does, until a signal or the end of the simulator.
pub(crate) fn serve(args: ServerArgs) -> Result<(), Box<dyn Error>> {
    let ServerArgs { node, streams, datagrams, peers, config } = args;
    std::thread::spawn(|| {
        // Nothing is written to this pipe. It ends with the simulator.
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        std::process::exit(1);
    });

    // The user's KNOT_* variables are meant for other servers.
    let text = std::fs::read_to_string(&config)?;
    let settings = Settings::parse(Some((&config, &text)), &BTreeMap::new(), "localhost")?;
    knot_server::logging::start(settings.config.log, None)?;

    let log = AcknowledgedLog::open(config.parent().ok_or("the configuration has no folder")?)?;
    let network = RelayedNetwork::new(Detour { node, streams, datagrams, peers }, log);
    start_server_on(network, settings.clone(), move || Ok(settings.clone()))?;
    Ok(())
}
