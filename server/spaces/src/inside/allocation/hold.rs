//! Keeps the output of a command whole.
//!
//! Nomad's Docker driver closes the connection when a command exits, and drops the output that is still on its way. So
//! `hold.sh` stays as the command's parent, and ends each output with a random *sign*:
//!
//! 1. After the command, the script prints the sign, the exit code and two process ids on standard error.
//! 2. The server starts a second command, which makes the script print the sign on standard output.
//! 3. When that has arrived, the server closes the input of the second command, which then ends the script.
//!
//! A search for the sign must hold back bytes that might begin it. That would stall a protocol such as SSH, so standard
//! output is searched only from step 2 on.

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio_tungstenite::tungstenite::handshake::client::generate_key;

use super::{Exec, Task};
use crate::inside::process::quote;
use crate::inside::{CHUNK_BYTES_MAX, Chunk, Input, InsideError, Output, Window};
use crate::runtime::shortened;

const HOLD: &str = include_str!("../hold.sh");
const RELEASE: &str = r#"kill -KILL "$1"; read -r _; kill -KILL "$2""#;
const WORDS_BYTES_MAX: usize = 64;

pub(in crate::inside) async fn start(
    task: &Task,
    command: &[&str],
    environment: &[String],
    window: Option<&Window>,
) -> Result<(Exec, (Input, Output)), InsideError> {
    let key = generate_key();
    let held = [&["/bin/sh", "-c", HOLD, "sh", &key], command].concat();
    let (exec, (input, output)) = Exec::start(task, &held, environment, window).await?;
    let search = Search { sign: format!("\x1e{key}").into_bytes(), held: BytesMut::new() };
    let held =
        Held { task: task.clone(), exec: exec.clone(), output, has_terminal: window.is_some(), search, release: None };
    let parts = stream::try_unfold(Some(held), |held| async move {
        let Some(mut held) = held else { return Ok::<_, InsideError>(None) };
        let (chunks, is_last) = Box::pin(held.next()).await?;
        Ok(Some((stream::iter(chunks).map(Ok), (!is_last).then_some(held))))
    });
    Ok((exec, (input, parts.try_flatten().boxed())))
}

struct Held {
    task: Task,
    exec: Exec,
    output: Output,
    has_terminal: bool,
    search: Search,
    /// From step 2 on: the exit code, and the second command.
    release: Option<(i64, (Input, Output))>,
}

impl Held {
    /// Also returns whether the output has ended.
    async fn next(&mut self) -> Result<(Vec<Chunk>, bool), InsideError> {
        let next = match &mut self.release {
            None => self.output.try_next().await?,
            Some((_, (_, releasing))) => tokio::select! {
                biased;
                next = self.output.try_next() => next?,
                said = releasing.next() => return Err(cut(&match said {
                    Some(Ok(Chunk::Stdout(text) | Chunk::Stderr(text))) => {
                        format!("a helper command printed {:?}", quote(&text))
                    }
                    Some(Err(error)) => format!("a helper command failed: {error}"),
                    Some(Ok(_)) | None => "a helper command ended early".to_owned(),
                })),
            },
        };
        let is_on_stdout = self.has_terminal || self.release.is_some();
        let (data, kind): (_, fn(Bytes) -> Chunk) = match next {
            Some(Chunk::Stdout(data)) if is_on_stdout => (data, Chunk::Stdout),
            Some(Chunk::Stderr(data)) if !is_on_stdout => (data, Chunk::Stderr),
            Some(other) => return Ok((vec![other], false)),
            // The script was killed, as when the space stops.
            None if self.exec.exit_code() != Some(0) => return Ok((Vec::new(), true)),
            None => return Err(cut("the shell around the command ended early")),
        };
        let (text, words) = self.search.split(&data);
        let chunks = text.chunks(CHUNK_BYTES_MAX).map(|piece| kind(text.slice_ref(piece))).collect();
        let Some(words) = words else { return Ok((chunks, false)) };
        if let Some((code, _)) = &self.release {
            self.exec.set_exit_code(*code);
            return Ok((chunks, true));
        }
        let unreadable = || cut("the shell around the command reported no exit code");
        let [code, sleeper, script] = words.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err(unreadable());
        };
        let (_, streams) =
            Exec::start(&self.task, &["/bin/sh", "-c", RELEASE, "sh", sleeper, script], &[], None).await?;
        self.release = Some((code.parse().map_err(|_| unreadable())?, streams));
        Ok((chunks, false))
    }
}

fn cut(seen: &str) -> InsideError {
    let seen = shortened(seen);
    InsideError::Failed(format!(
        "Nomad may have cut the output: {seen}; check that the image has `sleep`, and room for a process"
    ))
}

struct Search {
    sign: Vec<u8>,
    held: BytesMut,
}

impl Search {
    /// The output to pass on, and the words between the sign and its `;` once those have arrived.
    fn split(&mut self, data: &[u8]) -> (Bytes, Option<String>) {
        self.held.extend_from_slice(data);
        let begins_sign = |at: &usize| self.held[*at..].iter().zip(&self.sign).all(|(found, wanted)| found == wanted);
        let mut text = self.held.split_to((0..self.held.len()).find(begins_sign).unwrap_or(self.held.len()));
        let rest = self.held.get(self.sign.len()..).unwrap_or_default();
        let end = rest.iter().position(|byte| *byte == b';').or((rest.len() > WORDS_BYTES_MAX).then_some(0));
        let Some(end) = end else { return (text.freeze(), None) };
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
    fn the_sign_may_be_cut_anywhere() {
        let output = b"a\x1e\x1ekb\x1ekey 7 8 9;c";
        for size in 1..=output.len() {
            let mut search = Search { sign: b"\x1ekey".to_vec(), held: BytesMut::new() };
            let (texts, words): (Vec<_>, Vec<_>) = output.chunks(size).map(|data| search.split(data)).unzip();
            assert_eq!(texts.concat(), b"a\x1e\x1ekbc");
            assert_eq!(words.into_iter().flatten().collect::<Vec<_>>(), [" 7 8 9"]);
        }
    }
}
