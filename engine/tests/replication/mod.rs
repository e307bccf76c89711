//! Replication, observed through an engine's frames, writes and responses.

mod absences;
mod acknowledgements;
mod circuits;
mod cluster;
mod damaged;
mod displaced;
mod distance;
mod expiry;
mod healing;
mod history;
mod images;
mod large;
mod late;
mod link;
mod range;
mod repeats;
mod replays;
mod retention;
mod returning;
mod review;
mod scrub;
mod sessions;
mod snapshots;
mod two_nodes;
mod values;
mod windows;
