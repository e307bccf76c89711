//! Keeps the output of a command whole.
//!
//! Nomad's Docker driver closes the connection when a command exits, and drops the output that is still on its way. So
//! `hold.sh` stays as the command's parent, and ends each output with a random *sentinel*:
//!
//! 1. After the command, the script prints the sentinel, the exit code and two process ids on standard error.
//! 2. The server starts a second command, which makes the script print the sentinel on standard output.
//! 3. When that has arrived, the server closes the input of the second command, which then ends the script.
//!
//! A search for the sentinel must hold back bytes that might begin it. That would stall a protocol such as SSH, so
//! standard output is searched only from step 2 on.

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio_tungstenite::tungstenite::handshake::client::generate_key;

use super::{Exec, Task};
use crate::inside::process::quote;
use crate::inside::{CHUNK_BYTES_MAX, Chunk, Input, InsideError, Output, Window};
use crate::runtime::shortened;

const HOLD: &str = include_str!("../hold.sh");
/// The second command. It kills the script's `sleep` at once, and the script when its own input ends.
const RELEASE: &str = r#"kill -KILL "$1"; read -r _; kill -KILL "$2""#;
const WORDS_BYTES_MAX: usize = 64;

/// Starts `command` as a child of `hold.sh`.
pub(in crate::inside) async fn start(
    task: &Task,
    command: &[&str],
    environment: &[String],
    window: Option<&Window>,
) -> Result<(Exec, (Input, Output)), InsideError> {
    let key = generate_key();
    let wrapped = [&["/bin/sh", "-c", HOLD, "sh", &key], command].concat();
    let (exec, (input, output)) = Exec::start(task, &wrapped, environment, window).await?;

    let search = SentinelSearch { sentinel: format!("\x1e{key}").into_bytes(), held: BytesMut::new() };
    let held = HeldOutput {
        task: task.clone(),
        exec: exec.clone(),
        output,
        has_terminal: window.is_some(),
        search,
        release: None,
    };
    let parts = stream::try_unfold(Some(held), |held| async move {
        let Some(mut held) = held else { return Ok::<_, InsideError>(None) };
        let part = Box::pin(held.next_part()).await?;
        let (chunks, rest) = match part {
            OutputPart::More(chunks) => (chunks, Some(held)),
            OutputPart::Last(chunks) => (chunks, None),
        };
        Ok(Some((stream::iter(chunks).map(Ok), rest)))
    });
    Ok((exec, (input, parts.try_flatten().boxed())))
}

/// The output of a command that runs under `hold.sh`.
struct HeldOutput {
    task: Task,
    exec: Exec,
    output: Output,
    has_terminal: bool,
    search: SentinelSearch,
    /// Set from step 2 on.
    release: Option<Release>,
}

/// The second command, which runs [`RELEASE`].
struct Release {
    /// The exit code of the user's command.
    exit_code: i64,
    /// Dropping it is step 3.
    _input: Input,
    output: Output,
}

/// Chunks to pass on, and whether more follow.
enum OutputPart {
    More(Vec<Chunk>),
    Last(Vec<Chunk>),
}

impl HeldOutput {
    /// Reads one chunk, and takes the next step if it completes a sentinel.
    async fn next_part(&mut self) -> Result<OutputPart, InsideError> {
        // A terminal merges standard error into standard output.
        let is_sentinel_on_stdout = self.has_terminal || self.release.is_some();
        let (data, to_chunk): (_, fn(Bytes) -> Chunk) = match self.next_chunk().await? {
            Some(Chunk::Stdout(data)) if is_sentinel_on_stdout => (data, Chunk::Stdout),
            Some(Chunk::Stderr(data)) if !is_sentinel_on_stdout => (data, Chunk::Stderr),
            Some(other) => return Ok(OutputPart::More(vec![other])),
            // The script was killed, as when the space stops.
            None if self.exec.exit_code() != Some(0) => return Ok(OutputPart::Last(Vec::new())),
            None => return Err(truncation_error("the shell around the command ended early")),
        };

        let (text, words) = self.search.split(&data);
        let chunks = text.chunks(CHUNK_BYTES_MAX).map(|piece| to_chunk(text.slice_ref(piece))).collect();
        let Some(words) = words else { return Ok(OutputPart::More(chunks)) };

        // After the second sentinel, both outputs are complete.
        if let Some(release) = &self.release {
            self.exec.set_exit_code(release.exit_code);
            return Ok(OutputPart::Last(chunks));
        }

        self.release = Some(Release::start(&self.task, &words).await?);
        Ok(OutputPart::More(chunks))
    }

    /// The script's next chunk. The second command must stay silent until step 3, so anything from it is an error.
    async fn next_chunk(&mut self) -> Result<Option<Chunk>, InsideError> {
        let Some(release) = &mut self.release else { return self.output.try_next().await };
        let unexpected = tokio::select! {
            biased;
            next = self.output.try_next() => return next,
            unexpected = release.output.next() => unexpected,
        };

        let symptom = match unexpected {
            Some(Ok(Chunk::Stdout(text) | Chunk::Stderr(text))) => {
                format!("a helper command printed {:?}", quote(&text))
            }
            Some(Err(error)) => format!("a helper command failed: {error}"),
            Some(Ok(_)) | None => "a helper command ended early".to_owned(),
        };
        Err(truncation_error(&symptom))
    }
}

impl Release {
    /// Takes step 2. `words` is what the script printed after its first sentinel.
    async fn start(task: &Task, words: &str) -> Result<Self, InsideError> {
        let unreadable = || truncation_error("the shell around the command reported no exit code");
        let [code, sleep_pid, script_pid] = words.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err(unreadable());
        };

        let command = ["/bin/sh", "-c", RELEASE, "sh", sleep_pid, script_pid];
        let (_, (input, output)) = Exec::start(task, &command, &[], None).await?;
        Ok(Self { exit_code: code.parse().map_err(|_| unreadable())?, _input: input, output })
    }
}

fn truncation_error(symptom: &str) -> InsideError {
    let symptom = shortened(symptom);
    InsideError::Failed(format!(
        "Nomad may have cut the output: {symptom}; check that the image has `sleep`, and room for a process"
    ))
}

/// Finds the sentinel in output that arrives in pieces.
struct SentinelSearch {
    sentinel: Vec<u8>,
    /// The end of the output so far, from where it may be the sentinel.
    held: BytesMut,
}

impl SentinelSearch {
    /// The output to pass on, and the words between the sentinel and its `;` once those have arrived.
    fn split(&mut self, data: &[u8]) -> (Bytes, Option<String>) {
        self.held.extend_from_slice(data);
        let begins_sentinel =
            |at: &usize| self.held[*at..].iter().zip(&self.sentinel).all(|(found, wanted)| found == wanted);
        let sentinel_start = (0..self.held.len()).find(begins_sentinel).unwrap_or(self.held.len());
        let mut text = self.held.split_to(sentinel_start);

        let rest = self.held.get(self.sentinel.len()..).unwrap_or_default();
        let end = match rest.iter().position(|byte| *byte == b';') {
            Some(end) => end,
            // The script prints less than this. Giving up bounds what is held back.
            None if rest.len() > WORDS_BYTES_MAX => 0,
            None => return (text.freeze(), None),
        };

        let words = String::from_utf8_lossy(&rest[..end]).into_owned();
        text.extend_from_slice(&rest[end + 1..]);
        self.held.clear();
        (text.freeze(), Some(words))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sentinel_may_be_cut_anywhere() {
        let output = b"a\x1e\x1ekb\x1ekey 7 8 9;c";
        for size in 1..=output.len() {
            let mut search = SentinelSearch { sentinel: b"\x1ekey".to_vec(), held: BytesMut::new() };
            let (texts, words): (Vec<_>, Vec<_>) = output.chunks(size).map(|data| search.split(data)).unzip();
            assert_eq!(texts.concat(), b"a\x1e\x1ekbc");
            assert_eq!(words.into_iter().flatten().collect::<Vec<_>>(), [" 7 8 9"]);
        }
    }
}
