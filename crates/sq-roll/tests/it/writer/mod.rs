//! A log that rolls by the state machine.

mod exact;
mod failures;
mod interval;
mod marks;
mod neighbours;
mod pace;
mod random;
mod unsynced;
mod world;
