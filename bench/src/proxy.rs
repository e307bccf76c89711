//! Delays the streams and datagrams to one address, but not the TCP handshake.
//!
//! It uses threads, because tokio's timer has only millisecond resolution.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use crate::ports::free_address;

/// The most chunks in flight in one direction. Beyond that, the sender of a stream waits, and datagrams are dropped.
const CHUNKS_MAX: usize = 4_096;
const CHUNK_BYTES: usize = 64 << 10;

/// Accepts connections and datagrams until it is dropped. An open stream lasts until one of its ends closes it.
#[derive(Debug)]
pub(crate) struct Proxy {
    pub(crate) address: SocketAddr,
    stopped: Arc<AtomicBool>,
}

/// What the threads of a proxy need to know.
#[derive(Clone)]
struct Route {
    target: SocketAddr,
    delay: Duration,
    stopped: Arc<AtomicBool>,
}

impl Proxy {
    /// `delay` applies to each direction of a stream. Datagrams travel one way, since knot sends its replies to the
    /// advertised address of a peer.
    pub(crate) fn start(target: SocketAddr, delay: Duration) -> io::Result<Self> {
        let address = free_address()?;
        let listener = TcpListener::bind(address)?;
        let socket = UdpSocket::bind(address)?;
        let out = socket.try_clone()?;

        let stopped = Arc::new(AtomicBool::new(false));
        let streams = Route { target, delay, stopped: stopped.clone() };
        let datagrams = streams.clone();
        thread::spawn(move || streams.forward_streams(&listener));
        thread::spawn(move || datagrams.forward_datagrams(&socket, out));
        Ok(Self { address, stopped })
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
        // A connection and a datagram wake the two threads, which then see the flag.
        let _ = TcpStream::connect(self.address);
        let _ = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|socket| socket.send_to(&[], self.address));
    }
}

impl Route {
    fn forward_streams(&self, listener: &TcpListener) {
        for accepted in listener.incoming() {
            if self.stopped.load(Ordering::SeqCst) {
                break;
            }
            let Ok(near) = accepted else { continue };
            let Ok(far) = TcpStream::connect(self.target) else { continue };

            let near = Arc::new(near);
            let far = Arc::new(far);
            self.pump(near.clone(), far.clone());
            self.pump(far, near);
        }
    }

    /// Forwards one direction of a stream. One thread reads chunks, and another writes each when it is due.
    fn pump(&self, from: Arc<TcpStream>, to: Arc<TcpStream>) {
        let (chunks, waiting) = mpsc::sync_channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
        let delay = self.delay;
        let _ = to.set_nodelay(true);

        thread::spawn(move || {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(len @ 1..) = from.as_ref().read(&mut buffer) {
                if chunks.send((Instant::now() + delay, buffer[..len].to_vec())).is_err() {
                    break;
                }
            }
        });
        thread::spawn(move || {
            for (due, chunk) in waiting {
                sleep_until(due);
                if to.as_ref().write_all(&chunk).is_err() {
                    break;
                }
            }
            let _ = to.shutdown(Shutdown::Both);
        });
    }

    fn forward_datagrams(&self, socket: &UdpSocket, out: UdpSocket) {
        let (datagrams, waiting) = mpsc::sync_channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
        let target = self.target;
        thread::spawn(move || {
            for (due, datagram) in waiting {
                sleep_until(due);
                let _ = out.send_to(&datagram, target);
            }
        });
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(len) = socket.recv(&mut buffer)
            && !self.stopped.load(Ordering::SeqCst)
        {
            let _ = datagrams.try_send((Instant::now() + self.delay, buffer[..len].to_vec()));
        }
    }
}

fn sleep_until(due: Instant) {
    thread::sleep(due.saturating_duration_since(Instant::now()));
}
