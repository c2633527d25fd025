//! The log on a simulated disk.
#![expect(
    clippy::unwrap_used,
    clippy::panic,
    clippy::cast_possible_truncation,
    clippy::indexing_slicing,
    reason = "a test stops where something is not as it must be"
)]

mod acceptance;
mod ahead;
mod backups;
mod bypass;
mod caching;
mod conditions;
mod damage;
mod disk;
mod faults;
mod index;
mod interval;
mod journal;
mod journal_dir;
mod journal_load;
mod layer;
mod log;
mod log_callers;
mod log_model;
mod log_waits;
mod maintenance;
mod manifest;
mod many;
mod model;
mod mutants;
mod opening;
mod oracle;
mod points;
mod reading;
mod recycling;
mod retention;
mod rolling;
mod scrub;
mod sidecar;
mod space;
mod states;
mod successors;
mod support;
mod tail;
mod truncation;
mod twins;
mod zeroing;
