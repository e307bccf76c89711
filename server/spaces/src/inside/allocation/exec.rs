//! A command in a task, over Nomad's WebSocket. Each message is a JSON object, with data in base64.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use futures_util::stream::{self, SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt, TryStreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};

use super::Task;
use crate::inside::{CHUNK_BYTES_MAX, Chunk, Input, InsideError, Output, Window, refusal, within};
use crate::runtime::{CALL_TIMEOUT, Call, encoded};

const WHAT: &str = "run the command";
/// Exports the arguments before `--` and runs those after it, because Nomad's API takes no environment.
const EXPORT: &str = r#"while [ "$1" != -- ]; do export "$1"; shift; done; shift; exec "$@""#;
/// Prints [`READY`], then blocks until it reads a line. Exits on EOF.
const HANDSHAKE: &str = r"printf '\036'; read -r _ || exit;";
const READY: &[u8] = b"\x1e";
const ATTEMPTS_MAX: usize = 5;
const EARLY_CHUNKS_MAX: usize = 16;
const MESSAGE_BYTES_MAX: usize = 4 << 20;
const INPUT_BYTES: usize = 32 << 10;
/// Keeps a proxy from closing an idle connection.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// How long the end of the input may take to be sent once nothing reads the output.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// A command that has been started.
#[derive(Clone, Debug)]
pub(in crate::inside) struct Exec {
    /// The terminal's columns and rows.
    size: watch::Sender<(u16, u16)>,
    exit_code: Arc<OnceLock<i64>>,
}

impl Exec {
    /// Starts `command`, with a terminal if there is a `window`.
    pub(in crate::inside) async fn start(
        task: &Task,
        command: &[&str],
        environment: &[String],
        window: Option<&Window>,
    ) -> Result<(Self, (Input, Output)), InsideError> {
        let Some(Window { columns, rows, .. }) = window else {
            let words = shell_words(&format!("{HANDSHAKE} {EXPORT}"), environment, command);
            return Self::start_with_handshake(task, &words).await;
        };

        // Nomad sets the size concurrently with the start, so the command may begin without one.
        let size = format!("case $(stty size) in ''|'0 0') stty rows {rows} cols {columns};; esac");
        // A terminal gets no handshake: it would echo the line, and its input does not end when Nomad hangs up.
        let words = shell_words(&format!("{{ {size}; }} 2>/dev/null; {EXPORT}"), environment, command);
        Self::connect(task, &words, window).await
    }

    /// Nomad's Docker driver can report exit code 0 and close the connection before the process has started.
    /// The command therefore runs only after a handshake, so a retry cannot run it twice.
    async fn start_with_handshake(task: &Task, words: &str) -> Result<(Self, (Input, Output)), InsideError> {
        for _ in 0..ATTEMPTS_MAX {
            let (exec, (mut input, mut output)) = Self::connect(task, words, None).await?;
            let late = |_| InsideError::cannot(WHAT, "it does not start");
            let (is_ready, early) = timeout(CALL_TIMEOUT, until_ready(&mut output)).await.map_err(late)??;
            let early = stream::iter(early).map(Ok);

            if is_ready {
                input.write_all(b"\n").await.map_err(|error| InsideError::cannot(WHAT, error))?;
                return Ok((exec, (input, early.chain(output).boxed())));
            }
            // The start has really failed, and the caller gets what it printed.
            if exec.exit_code() != Some(0) {
                return Ok((exec, (input, early.boxed())));
            }
        }
        Err(InsideError::cannot(WHAT, "Nomad keeps reporting its end before its start"))
    }

    /// Asks Nomad to run `words`, and spawns the task that sends the input.
    async fn connect(
        task: &Task,
        words: &str,
        window: Option<&Window>,
    ) -> Result<(Self, (Input, Output)), InsideError> {
        let query = format!("task={}&tty={}&command={}", encoded(&task.name), window.is_some(), encoded(words));
        let request = Call::get(format!("/v1/client/allocation/{}/exec?{query}", task.allocation_id));
        let (sink, source) = open_socket(task, request).await?.split();

        let (size, sizes) = watch::channel((0, 0));
        let exec = Self { size, exit_code: Arc::default() };
        if let Some(window) = window {
            exec.resize(window.columns, window.rows);
        }

        let (input, input_reader) = tokio::io::duplex(INPUT_BYTES);
        let (guard, output_dropped) = oneshot::channel::<()>();
        tokio::spawn(async move {
            tokio::select! {
                () = send_input(sink, input_reader, sizes) => {}
                () = async { drop(output_dropped.await); sleep(CLOSE_TIMEOUT).await } => {}
            }
        });

        let output = receive_output(source, exec.exit_code.clone(), guard);
        Ok((exec, (Box::pin(input), output)))
    }

    pub(in crate::inside) fn resize(&self, columns: u16, rows: u16) {
        self.size.send_replace((columns, rows));
    }

    /// Sets the exit code, unless Nomad has already reported one.
    pub(super) fn set_exit_code(&self, code: i64) {
        self.exit_code.get_or_init(|| code);
    }

    /// The exit code, which is known once the output has ended.
    pub(in crate::inside) fn exit_code(&self) -> Option<i64> {
        self.exit_code.get().copied()
    }
}

/// The call of a script that ends with [`EXPORT`], as the JSON array that Nomad takes.
fn shell_words(script: &str, environment: &[String], command: &[&str]) -> String {
    let mut words = vec!["/bin/sh", "-c", script, "sh"];
    words.extend(environment.iter().map(String::as_str));
    words.push("--");
    words.extend_from_slice(command);
    json!(words).to_string()
}

async fn open_socket(task: &Task, request: Call) -> Result<Socket, InsideError> {
    let response = within(CALL_TIMEOUT, task.nomad.client().send(request.with_upgrade("websocket"))).await;
    let response = response.map_err(|failure| refusal(WHAT, &failure))?;
    let upgraded = hyper::upgrade::on(response).await.map_err(|error| InsideError::cannot(WHAT, error))?;

    let limits = WebSocketConfig::default().max_message_size(Some(MESSAGE_BYTES_MAX));
    Ok(WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Client, Some(limits)).await)
}

/// Whether [`READY`] has arrived, and the output before it, such as a warning of the shell or the runtime's error.
async fn until_ready(output: &mut Output) -> Result<(bool, Vec<Chunk>), InsideError> {
    let mut early = Vec::new();
    while let Some(chunk) = output.try_next().await? {
        if matches!(&chunk, Chunk::Stdout(data) if data.ends_with(READY)) {
            return Ok((true, early));
        }
        if early.len() < EARLY_CHUNKS_MAX {
            early.push(chunk);
        }
    }
    Ok((false, early))
}

/// Sends the terminal's sizes, the input and heartbeats, until the connection fails.
async fn send_input(
    mut sink: SplitSink<Socket, Message>,
    mut input: DuplexStream,
    mut sizes: watch::Receiver<(u16, u16)>,
) {
    let mut buffer = vec![0; INPUT_BYTES];
    let mut is_open = true;
    loop {
        let message = tokio::select! {
            biased;
            Ok(()) = sizes.changed() => {
                let (width, height) = *sizes.borrow_and_update();
                json!({"tty_size": {"width": width, "height": height}})
            }
            read = input.read(&mut buffer), if is_open => {
                let data = &buffer[..read.unwrap_or(0)];
                is_open = !data.is_empty();
                let stdin = if is_open { json!({"data": BASE64.encode(data)}) } else { json!({"close": true}) };
                json!({"stdin": stdin})
            }
            () = sleep(HEARTBEAT_INTERVAL) => json!({}),
        };
        if sink.send(Message::text(message.to_string())).await.is_err() {
            return;
        }
    }
}

/// The output until the exit code is known. It owns `guard`, whose receiver thus learns when nothing reads any more.
fn receive_output(source: SplitStream<Socket>, exit_code: Arc<OnceLock<i64>>, guard: oneshot::Sender<()>) -> Output {
    let chunks = stream::try_unfold((source, exit_code, guard), |(mut source, exit_code, guard)| async move {
        if exit_code.get().is_some() {
            return Ok::<_, InsideError>(None);
        }
        let chunks = decode(source.next().await.and_then(Result::ok), &exit_code)?;
        Ok(Some((chunks, (source, exit_code, guard))))
    });
    chunks.map_ok(|chunks| stream::iter(chunks).map(Ok)).try_flatten().boxed()
}

/// Returns the output in one message, and sets `exit_code` if the message has it. `None` is a lost connection.
fn decode(message: Option<Message>, exit_code: &OnceLock<i64>) -> Result<Vec<Chunk>, InsideError> {
    let frame: Value = match message {
        Some(Message::Text(text)) => serde_json::from_str(&text).map_err(|error| InsideError::cannot(WHAT, error))?,
        Some(Message::Close(Some(close))) if !close.reason.is_empty() => {
            return Err(InsideError::cannot(WHAT, format!("Nomad says: {}", close.reason)));
        }
        Some(Message::Close(_)) | None => return Err(InsideError::cannot(WHAT, "the connection to Nomad was lost")),
        Some(_) => return Ok(Vec::new()),
    };

    if frame["exited"] == true {
        exit_code.get_or_init(|| frame["result"]["exit_code"].as_i64().unwrap_or(0));
    }

    let mut chunks = Vec::new();
    for (name, chunk) in [("stdout", Chunk::Stdout as fn(Bytes) -> Chunk), ("stderr", Chunk::Stderr)] {
        let data = BASE64.decode(frame[name]["data"].as_str().unwrap_or_default().as_bytes());
        let data = Bytes::from(data.map_err(|error| InsideError::cannot(WHAT, error))?);
        chunks.extend(data.chunks(CHUNK_BYTES_MAX).map(|piece| chunk(data.slice_ref(piece))));
    }
    Ok(chunks)
}

#[cfg(all(test, unix))]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_command_runs_only_after_the_handshake_and_gets_the_rest_of_the_input() {
        let script = format!("printf \"$INPUT\" | ({HANDSHAKE} {EXPORT})");
        for (input, printed) in [("", "\x1e"), ("\nrest", "\x1eran\nrest")] {
            let words = ["-c", &script, "sh", "--", "sh", "-c", "echo ran; cat"];
            let output = Command::new("/bin/sh").args(words).env("INPUT", input).output().unwrap();
            assert_eq!(output.stdout, printed.as_bytes());
        }
    }
}
