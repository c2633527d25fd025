//! Switches that disable one safety check, for mutation tests.

/// A guard of [`Roll`](crate::Roll) or [`Fence`](crate::Fence).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Guard {
    /// Switch only to a ready successor.
    Readiness,
    /// A successor's base is bound at the switch.
    BaseAtSwitch,
    /// A retried request keeps its id.
    SameId,
    /// A deposed leader is rejected and stops.
    Fence,
    /// A successor that can't be used is abandoned.
    CleanUp,
    /// A retried seal keeps its end offset.
    SameEnd,
    /// The old segment is reopened if a replica fails before the seal is requested.
    Reopen,
    /// Nothing on the successor is acknowledged until the old segment is fully durable.
    Order,
    /// The seal is requested only once the old segment is fully committed.
    SealWhenWhole,
    /// A successor is never abandoned once the seal is requested.
    SealIsFinal,
    /// After a switch is undone, nothing past the old end is acknowledged until the abandonment commits.
    Hold,
    /// Never switch to a successor whose abandonment was requested.
    Abandoned,
    /// A segment never ends below the acknowledged offset.
    CutAtCommitted,
}
