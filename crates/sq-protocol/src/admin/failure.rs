//! Why a `ClusterAdmin` command has failed.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What a caller may decide on. A kind exists only if some caller treats it differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// The broker cannot decode the command, usually because it is older.
    UnknownCommand,
    NotAuthorized,
    /// The command needs a cluster.
    Standalone,
    /// The command must go to the partition's leader.
    NotLeader,
    /// The command must go to the group's coordinator, once that has loaded.
    NotCoordinator,
    /// A drain would leave too few brokers for a replication factor.
    TooFewBrokers,
    /// A promotion has found differences, which the operator may accept.
    CopyDiffers,
    /// The operator must choose which of a group's changes to undo.
    NeedsChoice,
    /// Also any kind of a newer broker.
    #[serde(other)]
    Other,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    pub kind: Kind,
    pub message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suggestion: Option<Suggestion>,
}

/// A command that helps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suggestion {
    /// The words that lead up to the command.
    pub advice: String,
    /// Without connection flags, which only the user's side knows.
    pub command: String,
}

impl Failure {
    pub fn new(kind: Kind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            suggestion: None,
        }
    }

    pub fn other(message: impl Into<String>) -> Self {
        Self::new(Kind::Other, message)
    }

    pub fn not_leader() -> Self {
        Self::new(Kind::NotLeader, "the broker does not lead the partition")
    }

    #[must_use]
    pub fn suggest(mut self, advice: impl Into<String>, command: impl Into<String>) -> Self {
        self.suggestion = Some(Suggestion {
            advice: advice.into(),
            command: command.into(),
        });
        self
    }

    /// An error with its causes. It keeps the kind of a failure among them.
    pub fn with_causes(error: &anyhow::Error) -> Self {
        match error.downcast_ref::<Self>() {
            Some(failure) if error.chain().len() == 1 => failure.clone(),
            _ => Self::new(Kind::of(error), format!("{error:#}")),
        }
    }

    /// Like [`Self::with_causes`], with the outermost message alone.
    pub fn of(error: &anyhow::Error) -> Self {
        match error.chain().len() {
            1 => Self::with_causes(error),
            _ => Self::new(Kind::of(error), error.to_string()),
        }
    }
}

impl Kind {
    pub fn of(error: &anyhow::Error) -> Self {
        let failure = error.downcast_ref::<Failure>();
        failure.map_or(Self::Other, |failure| failure.kind)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match &self.suggestion {
            Some(Suggestion { advice, command }) => write!(f, "; {advice} `{command}`"),
            None => Ok(()),
        }
    }
}

impl std::error::Error for Failure {}
