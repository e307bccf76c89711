//! The relay: a static program that runs in a space's container, and connects to the ports on its loopback address.
//!
//! It carries all connections of the container over its standard input and output, in the frames of [`frame`]. It exits
//! when its input ends or stays silent. `build.rs` compiles it without Cargo, so it can use only the standard library.
//! `docs/decisions/relay-in-the-container.md` has the reasons.
//!
//! The main thread reads the frames and writes their data to the sockets. Each connection has a thread that reads its
//! socket, and gets one that writes only if its service is slow. Threads count against the container's limit on
//! processes.

// Only a linger time of zero lets a socket be reset, by which a service tells a cut from the end of its input.
#![feature(tcp_linger)]
#![forbid(unsafe_code)]

mod frame;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use std::{env, process, thread};

use frame::{CREDIT_BYTES_MIN, DATA_BYTES_MAX, GREETING, HEADER_BYTES, Header, Kind, WINDOW_BYTES};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the main thread waits for a full socket before it hands the connection's input to a thread.
const DIRECT_WRITE_TIMEOUT: Duration = Duration::from_millis(1);
/// How often that thread checks whether the server has closed the connection.
const SLOW_WRITE_TIMEOUT: Duration = Duration::from_millis(250);
/// Not every runtime ends the input when the server has gone. The relay exits after this many seconds without a frame.
const SILENT_SECONDS_MAX: u32 = 60;
const STACK_BYTES: usize = 128 << 10;

/// Standard output without the line buffer of the standard library. The lock keeps frames whole.
static OUTPUT: OnceLock<Mutex<File>> = OnceLock::new();
static SILENT_SECONDS: AtomicU32 = AtomicU32::new(0);

fn main() -> io::Result<()> {
    // The server copies the program for each start. This fails if the folder belongs to another user.
    if let Some(program) = env::args_os().next() {
        let _ = fs::remove_file(program);
    }

    let output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    OUTPUT.get_or_init(|| Mutex::new(output));
    spawn(exit_after_silence)?;
    print(GREETING);

    // The kernel resets the connections that are open at the exit.
    let mut connections = BTreeMap::new();
    let mut input = io::stdin().lock();
    let mut header = [0; HEADER_BYTES];
    while input.read_exact(&mut header).is_ok() {
        let header = Header::decode(&header).ok_or(ErrorKind::InvalidData)?;
        let mut payload = vec![0; if header.kind == Kind::Data { header.number } else { 0 }];
        input.read_exact(&mut payload)?;

        SILENT_SECONDS.store(0, Ordering::Relaxed);
        handle_frame(&mut connections, header, payload);
    }
    Ok(())
}

fn handle_frame(connections: &mut BTreeMap<u32, Feeder>, Header { kind, id, number }: Header, payload: Vec<u8>) {
    match (kind, connections.get_mut(&id)) {
        (Kind::Ping, _) => send(Kind::Ping, 0, 0),
        (Kind::Open, None) => {
            let connection = Connection::open(id, u16::try_from(number).unwrap_or(0));
            connections.insert(id, Feeder { connection, backlog: None });
        }
        (Kind::Data, Some(feeder)) => feeder.feed(Input::Data(payload)),
        (Kind::End, Some(feeder)) => feeder.feed(Input::End),
        (Kind::Credit, Some(feeder)) => feeder.connection.add_credit(number),
        (Kind::Close, Some(feeder)) => {
            feeder.connection.close();
            connections.remove(&id);
        }
        // The server sends no other frame.
        _ => {}
    }
}

/// It counts its own sleeps, so the time in which the container is paused does not count.
fn exit_after_silence() {
    while SILENT_SECONDS.fetch_add(1, Ordering::Relaxed) < SILENT_SECONDS_MAX {
        thread::sleep(Duration::from_secs(1));
    }
    process::exit(0);
}

/// What the server sends to a service.
enum Input {
    Data(Vec<u8>),
    End,
}

/// The main thread's end of a connection.
struct Feeder {
    connection: Arc<Connection>,
    /// Leads to the thread that writes, once the socket has been full. The credit limits it to [`WINDOW_BYTES`].
    backlog: Option<Sender<Input>>,
}

impl Feeder {
    fn feed(&mut self, input: Input) {
        if let Some(backlog) = &self.backlog {
            let _ = backlog.send(input);
            return;
        }
        let Some(rest) = self.connection.write(input) else { return };

        let (backlog, queued) = mpsc::channel();
        let _ = backlog.send(rest);
        self.backlog = Some(backlog);
        let connection = self.connection.clone();
        if spawn(move || connection.write_backlog(queued)).is_err() {
            send(Kind::Failed, self.connection.id, frame::NO_RESOURCES);
        }
    }
}

/// A connection to a service. The socket closes when the last thread drops this.
struct Connection {
    id: u32,
    /// The server sends input only after this is set.
    socket: OnceLock<TcpStream>,
    /// How much output the server will still take. `None` once it has closed the connection.
    credit: Mutex<Option<usize>>,
    credit_changed: Condvar,
    /// The input that has been written, and whose credit the server does not have back yet.
    written_bytes: AtomicUsize,
    is_input_done: AtomicBool,
    /// A socket reports a reset only once, so a write can take that report from the reader. Each write holds the lock.
    write_was_reset: Mutex<bool>,
}

impl Connection {
    /// Starts the thread that connects and then reads.
    fn open(id: u32, port: u16) -> Arc<Self> {
        let connection = Arc::new(Self {
            id,
            socket: OnceLock::new(),
            credit: Mutex::new(Some(WINDOW_BYTES)),
            credit_changed: Condvar::new(),
            written_bytes: AtomicUsize::new(0),
            is_input_done: AtomicBool::new(false),
            write_was_reset: Mutex::new(false),
        });

        let reader = connection.clone();
        if spawn(move || reader.run(port)).is_err() {
            send(Kind::Failed, id, frame::NO_RESOURCES);
        }
        connection
    }

    fn run(&self, port: u16) {
        let socket = match connect(port) {
            Ok(socket) => self.socket.get_or_init(|| socket),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                return send(Kind::Failed, self.id, frame::REFUSED);
            }
            Err(error) if error.kind() == ErrorKind::TimedOut => return send(Kind::Failed, self.id, frame::TIMED_OUT),
            Err(_) => return send(Kind::Failed, self.id, frame::NO_RESOURCES),
        };
        send(Kind::Opened, self.id, 0);

        if self.copy_output(socket).is_err() || self.has_hidden_reset(socket) {
            send(Kind::Failed, self.id, frame::RESET);
        } else {
            send(Kind::End, self.id, 0);
        }
    }

    /// Sends what the service writes, until it ends its output or the server closes the connection.
    fn copy_output(&self, mut socket: &TcpStream) -> io::Result<()> {
        let mut buffer = vec![0; HEADER_BYTES + DATA_BYTES_MAX];
        while let Some(credit) = self.await_credit() {
            let length = match socket.read(&mut buffer[HEADER_BYTES..][..credit.min(DATA_BYTES_MAX)]) {
                Ok(0) => break,
                Ok(length) => length,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            if let Some(credit) = &mut *locked(&self.credit) {
                *credit -= length;
            }

            buffer[..HEADER_BYTES].copy_from_slice(&Header { kind: Kind::Data, id: self.id, number: length }.encode());
            print(&buffer[..HEADER_BYTES + length]);
        }
        Ok(())
    }

    /// Whether the end of the output was a reset that a write has met.
    fn has_hidden_reset(&self, socket: &TcpStream) -> bool {
        // A write to a disconnected socket returns at once, so this does not wait for a slow service.
        socket.peer_addr().is_err() && *locked(&self.write_was_reset)
    }

    fn await_credit(&self) -> Option<usize> {
        let credit = self.credit_changed.wait_while(locked(&self.credit), |credit| *credit == Some(0));
        *credit.unwrap_or_else(PoisonError::into_inner)
    }

    fn add_credit(&self, bytes: usize) {
        if let Some(credit) = &mut *locked(&self.credit) {
            *credit += bytes;
        }
        self.credit_changed.notify_one();
    }

    /// Makes the threads of the connection end.
    fn close(&self) {
        *locked(&self.credit) = None;
        self.credit_changed.notify_one();
        // This wakes the reader, and sends nothing to the service.
        if let Some(socket) = self.socket.get() {
            let _ = socket.shutdown(Shutdown::Read);
        }
    }

    /// Passes input to the service. Returns the rest if the socket is full.
    fn write(&self, input: Input) -> Option<Input> {
        let mut socket = self.socket.get()?;
        if self.is_input_done.load(Ordering::Relaxed) {
            return None;
        }
        let mut was_reset = locked(&self.write_was_reset);

        let Input::Data(mut data) = input else {
            // From here on, a reset would discard input that the service has yet to read.
            let _ = socket.set_linger(None);
            let _ = socket.shutdown(Shutdown::Write);
            self.on_input_done();
            return None;
        };
        match socket.write(&data) {
            Ok(length) => {
                self.return_credit(length);
                data.drain(..length);
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => {
                *was_reset = error.kind() == ErrorKind::ConnectionReset;
                self.on_input_done();
                return None;
            }
        }
        if data.is_empty() { None } else { Some(Input::Data(data)) }
    }

    fn write_backlog(&self, backlog: Receiver<Input>) {
        if let Some(socket) = self.socket.get() {
            let _ = socket.set_write_timeout(Some(SLOW_WRITE_TIMEOUT));
        }

        for input in backlog {
            let mut rest = Some(input);
            while let Some(input) = rest {
                if locked(&self.credit).is_none() {
                    return;
                }
                rest = self.write(input);
            }
        }
    }

    fn return_credit(&self, bytes: usize) {
        if self.written_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= CREDIT_BYTES_MIN {
            send(Kind::Credit, self.id, self.written_bytes.swap(0, Ordering::Relaxed));
        }
    }

    fn on_input_done(&self) {
        self.is_input_done.store(true, Ordering::Relaxed);
        send(Kind::InputDone, self.id, 0);
    }
}

/// Tries IPv4 and then IPv6. If both fail, the error is that of IPv4.
fn connect(port: u16) -> io::Result<TcpStream> {
    let socket = match TcpStream::connect_timeout(&(Ipv4Addr::LOCALHOST, port).into(), CONNECT_TIMEOUT) {
        Ok(socket) => socket,
        Err(error) if error.kind() == ErrorKind::TimedOut => return Err(error),
        Err(error) => {
            TcpStream::connect_timeout(&(Ipv6Addr::LOCALHOST, port).into(), CONNECT_TIMEOUT).or(Err(error))?
        }
    };
    socket.set_nodelay(true)?;
    socket.set_linger(Some(Duration::ZERO))?;
    socket.set_write_timeout(Some(DIRECT_WRITE_TIMEOUT))?;
    Ok(socket)
}

fn send(kind: Kind, id: u32, number: usize) {
    print(&Header { kind, id, number }.encode());
}

/// Writes to the server, and exits if it has gone.
fn print(bytes: &[u8]) {
    let output = OUTPUT.get().expect("the output is set before the first thread starts");
    if locked(output).write_all(bytes).is_err() {
        process::exit(0);
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new().stack_size(STACK_BYTES).spawn(work).map(drop)
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
