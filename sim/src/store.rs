//! Searches the store alone, on the simulated disk of level 2. A run takes milliseconds.
//!
//! A seed draws the store's knobs and a list of steps: commits, reads, maintenance, restarts and faults. A fault strikes
//! at once, at a later call of the disk, or at a coverage mark. A plain map with its history judges every answer.
//!
//! | Module | Job |
//! |---|---|
//! | `rows` | the keys and values that steps write |
//! | `scenario`, `draw` | the input of a run, and how a seed becomes one |
//! | `faults` | holds each fault back until its moment, and applies it to the disk |
//! | `model` | what the store must show, and what damage excuses |
//! | `process` | opens the store, calls it, and judges its errors |
//! | `reads`, `space` | check scans, lookups and snapshots, and what the files hold |
//! | `run`, `shrink` | run the steps, and remove those that a failure does not need |

mod draw;
mod faults;
mod model;
mod process;
mod reads;
mod rows;
mod run;
mod scenario;
mod shrink;
mod space;
#[cfg(test)]
mod tests;

pub(crate) use self::scenario::StoreScenario;
