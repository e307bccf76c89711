//! The engine's component checks, which live in `knot-testkit`.

pub use knot_testkit::components::run;
