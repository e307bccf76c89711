//! A TCP proxy that runs on the servers' clock.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// What the proxy does with its connections, open and new.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Forward(SocketAddr),
    /// Keeps them open for good, but passes nothing on.
    Stall,
    Close,
}

pub(super) struct Proxy {
    pub(super) url: String,
    mode: watch::Sender<Mode>,
    accepted: Arc<AtomicUsize>,
}

impl Proxy {
    /// Begins in [`Mode::Close`].
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let (mode, modes) = watch::channel(Mode::Close);
        let accepted = Arc::new(AtomicUsize::new(0));

        let counter = accepted.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                counter.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(serve(client, modes.clone()));
            }
        });
        Self { url, mode, accepted }
    }

    pub(super) fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    pub(super) fn accepted(&self) -> usize {
        self.accepted.load(Ordering::Relaxed)
    }
}

async fn serve(mut client: TcpStream, mut modes: watch::Receiver<Mode>) {
    let mode = *modes.borrow_and_update();
    if let Mode::Forward(address) = mode {
        // The server is gone if the test is ending.
        let Ok(mut server) = TcpStream::connect(address).await else { return };
        // Nagle's algorithm would wait on the real clock.
        client.set_nodelay(true).unwrap();
        server.set_nodelay(true).unwrap();

        tokio::select! {
            biased;
            _ = modes.changed() => {}
            _ = tokio::io::copy_bidirectional(&mut client, &mut server) => return,
        }
    }

    if *modes.borrow() == Mode::Stall {
        std::future::pending::<()>().await;
    }
}
