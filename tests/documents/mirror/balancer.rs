//! A round-robin balancer of connections, which can cut them.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use knot_client::Client;
use support::{Server, TOKEN};
use tokio::io::{AsyncReadExt, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(super) struct Balancer {
    address: SocketAddr,
    route: Arc<Mutex<Route>>,
    /// Counts the responses that exceeded their limit.
    pub(super) truncated: watch::Receiver<usize>,
    _acceptor: JoinSet<()>,
}

struct Route {
    servers: Vec<SocketAddr>,
    bytes_max: u64,
    connections: JoinSet<()>,
}

impl Balancer {
    pub(super) async fn start(servers: &[&Server]) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, (counter, truncated)) = (listener.local_addr().unwrap(), watch::channel(0));
        let servers = servers.iter().map(|server| server.address()).collect();
        let route = Arc::new(Mutex::new(Route { servers, bytes_max: u64::MAX, connections: JoinSet::new() }));
        let (shared, mut acceptor) = (route.clone(), JoinSet::new());
        acceptor.spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                let mut route = shared.lock().unwrap();
                route.servers.rotate_left(1);
                let forwarded = forward(near, route.servers[0], route.bytes_max, counter.clone());
                route.connections.spawn(forwarded);
            }
        });
        Self { address, route, truncated, _acceptor: acceptor }
    }

    /// Each of its requests goes to the next server.
    pub(super) fn client(&self) -> Client {
        let builder = Client::builder().server(format!("http://{}", self.address));
        builder.token(TOKEN).without_connection_reuse().build().unwrap()
    }

    pub(super) fn cut(&self) {
        self.route.lock().unwrap().connections.abort_all();
    }

    /// Applies to new connections.
    pub(super) fn send_to(&self, server: &Server, bytes_max: u64) {
        let mut route = self.route.lock().unwrap();
        (route.servers, route.bytes_max) = (vec![server.address()], bytes_max);
    }
}

async fn forward(mut near: TcpStream, to: SocketAddr, bytes_max: u64, truncated: watch::Sender<usize>) {
    let Ok(mut far) = TcpStream::connect(to).await else { return };
    let ((mut requests, mut to_client), (responses, mut to_server)) = (near.split(), far.split());
    let mut responses = responses.take(bytes_max);
    tokio::select! {
        _ = copy(&mut requests, &mut to_server) => {}
        _ = copy(&mut responses, &mut to_client) => {}
    }
    if responses.limit() == 0 {
        truncated.send_modify(|count| *count += 1);
    }
}
