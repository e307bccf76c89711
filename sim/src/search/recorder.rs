//! Runs a scenario at level 1, and keeps a recording of it.

use std::cell::RefCell;
use std::rc::Rc;

use knot_engine::{Faults, Instant};

use crate::checker::Invariant;
use crate::observation::watch::{Observer, Sink, Watch};
use crate::results::recording::Recording;
use crate::results::report::Report;
use crate::scenario::Scenario;
use crate::search::campaign::run_watched;

/// Like [`run_watched`], but fills [`Report::recording`]. `until` stops the run early.
#[must_use]
pub fn record(
    scenario: Scenario,
    planted: Faults,
    until: Option<Instant>,
    log: Option<Sink>,
    every_event: bool,
) -> Report {
    let watch = Watch { log, every_event, observer: None, until };
    record_with(watch, |watch| run_watched(scenario, planted, watch))
}

/// Calls `run` with a watch that records all events and log lines. The log of `watch` still gets every line, but its
/// observer is replaced.
pub(crate) fn record_with(mut watch: Watch, run: impl FnOnce(Watch) -> Report) -> Report {
    let recording = Rc::new(RefCell::new(Recording::default()));
    let log_recording = Rc::clone(&recording);
    let mut log = watch.log.take();
    let tee: Sink = Box::new(move |line| {
        if let Some(log) = &mut log {
            log(line);
        }
        log_recording.borrow_mut().add_line(line);
    });

    let observer: Box<dyn Observer> = Box::new(Rc::clone(&recording));
    let mut report = run(Watch { log: Some(tee), observer: Some(observer), ..watch });
    let mut recording = Rc::unwrap_or_clone(recording).into_inner();

    // An uncaught panic leaves the recording open.
    if report.violations.iter().any(|violation| violation.invariant == Invariant::NoPanic) {
        report.simulated_us = report.simulated_us.max(recording.abort().as_micros());
    }
    Report { recording, ..report }
}
