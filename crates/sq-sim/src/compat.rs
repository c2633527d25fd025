//! Trait implementations that keep code written for version 0.1.0 compiling.

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::{InMemoryFileSystem, VirtualClock};

// These types were unwind safe when they held the standard library's mutex.
impl UnwindSafe for InMemoryFileSystem {}
impl RefUnwindSafe for InMemoryFileSystem {}
impl UnwindSafe for VirtualClock {}
impl RefUnwindSafe for VirtualClock {}
