//! Deadlines and timeouts of whole servers, on a clock that only the test advances.
//!
//! A test here can require that something takes at most two seconds, or wait for two weeks, on a machine of any speed.
//! If a server misses such a deadline, a test that reads from it fails with the socket's read timeout.

mod causal;
mod clock;
mod cluster;
mod credentials;
mod disk;
mod http;
mod leaves;
mod proxy;
mod quotas;
mod revocations;
mod server;
mod slow_reader;
