//! The repository itself: its lints, and whether the manual agrees with the program.

mod readme;
mod reference;
mod tidy;
