//! Collects what the servers of one run log.

use std::io;

use tracing_subscriber::EnvFilter;

use super::host::now;
use crate::primitives::shared::Shared;
use crate::swarm::timeline::Line;

/// Enables knot's own log, and the scheduler's span with the name of the machine.
const FILTER: &str = "knot=info";
const LINES_MAX: usize = 100_000;

/// The writer of the subscriber. It keeps the lines of machines, with their simulated times.
#[derive(Clone, Default)]
struct Lines(Shared<Vec<Line>>);

/// Calls `run`, and also returns what the machines have logged meanwhile. A run has one thread, so a subscriber for
/// this thread sees all of it.
pub(super) fn collect<T>(run: impl FnOnce() -> T) -> (T, Vec<Line>) {
    let lines = Lines::default();
    let writer = lines.clone();
    let format = tracing_subscriber::fmt().without_time().with_target(false).with_level(false).with_ansi(false);
    let subscriber = format.with_env_filter(EnvFilter::new(FILTER)).with_writer(move || writer.clone()).finish();

    let result = tracing::subscriber::with_default(subscriber, run);
    (result, std::mem::take(&mut *lines.0.lock()))
}

impl io::Write for Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(line);
        let named = text.strip_prefix("node{name=\"").and_then(|rest| rest.split_once("\"}:"));
        let mut lines = self.0.lock();
        if let Some((name, message)) = named
            && lines.len() < LINES_MAX
        {
            lines.push((now(), format!("{name} logs: {}", message.trim())));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
