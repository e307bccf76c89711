//! Deadlines and timeouts of whole servers, on a clock that only the test advances.
//!
//! A test here can require that something takes at most two seconds, or wait for two weeks, on a machine of any speed.

mod clock;
mod cluster;
mod credentials;
mod http;
mod revocations;
mod server;
mod slow_reader;
