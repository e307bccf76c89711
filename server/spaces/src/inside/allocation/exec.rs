//! A command in a task, over Nomad's WebSocket. Each message is a JSON object, with data in base64.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64;
use futures_util::stream::{self, SplitSink};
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
/// Nomad's API takes no environment.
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

/// A command that has been started.
#[derive(Clone, Debug)]
pub(in crate::inside) struct Exec {
    size: watch::Sender<(u16, u16)>,
    exit_code: Arc<OnceLock<i64>>,
}

impl Exec {
    /// Nomad's Docker driver can report exit code 0 and close the connection before the process has started.
    /// The command therefore runs only after a handshake, so a retry cannot run it twice.
    pub(super) async fn start(
        task: &Task,
        command: &[&str],
        environment: &[String],
        window: Option<&Window>,
    ) -> Result<(Self, (Input, Output)), InsideError> {
        let environment: Vec<&str> = environment.iter().map(String::as_str).collect();
        let words = |script: &str| {
            json!([&["/bin/sh", "-c", script, "sh"][..], &environment, &["--"], command].concat()).to_string()
        };
        // A terminal would echo the line, and its input does not end when Nomad hangs up.
        if let Some(Window { columns, rows, .. }) = window {
            // Nomad sets the size concurrently with the start, so the command may begin without one.
            let size = format!("case $(stty size) in ''|'0 0') stty rows {rows} cols {columns};; esac");
            return Self::connect(task, &words(&format!("{{ {size}; }} 2>/dev/null; {EXPORT}")), window).await;
        }
        let words = words(&format!("{HANDSHAKE} {EXPORT}"));
        for _ in 0..ATTEMPTS_MAX {
            let (exec, (mut input, mut output)) = Self::connect(task, &words, None).await?;
            let late = |_| InsideError::cannot(WHAT, "it does not start");
            let (is_ready, early) = timeout(CALL_TIMEOUT, until_ready(&mut output)).await.map_err(late)??;
            let early = stream::iter(early).map(Ok);
            if is_ready {
                input.write_all(b"\n").await.map_err(|error| InsideError::cannot(WHAT, error))?;
                return Ok((exec, (input, early.chain(output).boxed())));
            }
            if exec.exit_code() != Some(0) {
                return Ok((exec, (input, early.boxed())));
            }
        }
        Err(InsideError::cannot(WHAT, "Nomad keeps reporting its end before its start"))
    }

    async fn connect(
        task: &Task,
        words: &str,
        window: Option<&Window>,
    ) -> Result<(Self, (Input, Output)), InsideError> {
        let query = format!("task={}&tty={}&command={}", encoded(&task.name), window.is_some(), encoded(words));
        let request = Call::get(format!("/v1/client/allocation/{}/exec?{query}", task.allocation_id));
        let response = within(CALL_TIMEOUT, task.nomad.client().send(request.with_upgrade("websocket"))).await;
        let upgraded = hyper::upgrade::on(response.map_err(|failure| refusal(WHAT, &failure))?).await;
        let upgraded = TokioIo::new(upgraded.map_err(|error| InsideError::cannot(WHAT, error))?);
        let limits = WebSocketConfig::default().max_message_size(Some(MESSAGE_BYTES_MAX));
        let (sink, source) = WebSocketStream::from_raw_socket(upgraded, Role::Client, Some(limits)).await.split();

        let ((size, sizes), (input, typed)) = (watch::channel((0, 0)), tokio::io::duplex(INPUT_BYTES));
        let (exec, (is_read, unread)) = (Self { size, exit_code: Arc::default() }, oneshot::channel::<()>());
        if let Some(window) = window {
            exec.resize(window.columns, window.rows);
        }
        tokio::spawn(async move {
            tokio::select! {
                () = send_input(sink, typed, sizes) => {}
                () = async { drop(unread.await); sleep(CLOSE_TIMEOUT).await } => {}
            }
        });
        let chunks =
            stream::try_unfold((source, exec.exit_code.clone(), is_read), |(mut source, code, is_read)| async move {
                if code.get().is_some() {
                    return Ok::<_, InsideError>(None);
                }
                let chunks = read(source.next().await.and_then(Result::ok), &code)?;
                Ok(Some((chunks, (source, code, is_read))))
            });
        let output = chunks.map_ok(|chunks| stream::iter(chunks).map(Ok)).try_flatten().boxed();
        Ok((exec, (Box::pin(input), output)))
    }

    pub(in crate::inside) fn resize(&self, columns: u16, rows: u16) {
        self.size.send_replace((columns, rows));
    }

    /// Takes the place of the code that Nomad reports.
    pub(super) fn set_exit_code(&self, code: i64) {
        self.exit_code.get_or_init(|| code);
    }

    /// It is known once the output has ended.
    pub(in crate::inside) fn exit_code(&self) -> Option<i64> {
        self.exit_code.get().copied()
    }
}

/// Whether [`READY`] has arrived, and the output before it, such as a warning of the shell or the runtime's error.
async fn until_ready(output: &mut Output) -> Result<(bool, Vec<Chunk>), InsideError> {
    let mut early = Vec::new();
    while let Some(chunk) = output.try_next().await? {
        if matches!(&chunk, Chunk::Stdout(data) if data.ends_with(READY)) {
            return Ok((true, early));
        }
        early.extend((early.len() < EARLY_CHUNKS_MAX).then_some(chunk));
    }
    Ok((false, early))
}

async fn send_input(
    mut sink: SplitSink<WebSocketStream<TokioIo<Upgraded>>, Message>,
    mut typed: DuplexStream,
    mut sizes: watch::Receiver<(u16, u16)>,
) {
    let (mut buffer, mut is_open) = (vec![0; INPUT_BYTES], true);
    loop {
        let message = tokio::select! {
            biased;
            Ok(()) = sizes.changed() => {
                let (width, height) = *sizes.borrow_and_update();
                json!({"tty_size": {"width": width, "height": height}})
            }
            read = typed.read(&mut buffer), if is_open => {
                let data = &buffer[..read.unwrap_or(0)];
                is_open = !data.is_empty();
                if is_open { json!({"stdin": {"data": BASE64.encode(data)}}) } else { json!({"stdin": {"close": true}}) }
            }
            () = sleep(HEARTBEAT_INTERVAL) => json!({}),
        };
        if sink.send(Message::text(message.to_string())).await.is_err() {
            return;
        }
    }
}

fn read(message: Option<Message>, exit_code: &OnceLock<i64>) -> Result<Vec<Chunk>, InsideError> {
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
