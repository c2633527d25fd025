//! The entry point of the client commands and of `sq segment`.

use std::process::ExitCode;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use sq_sim::OsFileSystem;

use crate::{
    AclArgs, BackupArgs, ClusterArgs, ConsumeArgs, FormatFlag, GroupCommand, MirrorArgs,
    ProduceArgs, QuotaArgs, RollCommand, SegmentCommand, SettingsCommand, TopicCommand,
    TransactionCommand, UndoSinceArgs, UpgradeArgs, UserArgs,
};

pub enum ClientCommand {
    Acl(AclArgs),
    Backup(BackupArgs),
    Cluster(ClusterArgs),
    Consume(ConsumeArgs),
    Group(GroupCommand, FormatFlag),
    Mirror(MirrorArgs),
    Produce(ProduceArgs),
    Quota(QuotaArgs),
    Roll(RollCommand, FormatFlag),
    Segment(SegmentCommand, FormatFlag),
    Settings(SettingsCommand, FormatFlag),
    Topic(TopicCommand, FormatFlag),
    Transaction(TransactionCommand, FormatFlag),
    UndoSince(UndoSinceArgs),
    Upgrade(UpgradeArgs),
    User(UserArgs),
}

impl ClientCommand {
    /// Boxed, so that the commands are compiled in this crate, which release builds optimize for size.
    // Fuzz builds never call it, and an unused inline function is not compiled.
    #[cfg_attr(fuzzing, inline)]
    pub fn run(self) -> LocalBoxFuture<'static, ExitCode> {
        match self {
            Self::Acl(args) => Box::pin(args.run()),
            Self::Backup(args) => Box::pin(args.run()),
            Self::Cluster(args) => Box::pin(args.run()),
            Self::Consume(args) => Box::pin(args.run()),
            Self::Group(command, format) => Box::pin(command.run(format)),
            Self::Mirror(args) => Box::pin(args.run()),
            Self::Produce(args) => Box::pin(args.run()),
            Self::Quota(args) => Box::pin(args.run()),
            Self::Roll(command, format) => Box::pin(command.run(format)),
            Self::Segment(command, format) => {
                Box::pin(command.run(Arc::new(OsFileSystem::inline()), format))
            }
            Self::Settings(command, format) => Box::pin(command.run(format)),
            Self::Topic(command, format) => command.run(format),
            Self::Transaction(command, format) => Box::pin(command.run(format)),
            Self::UndoSince(args) => Box::pin(args.run()),
            Self::Upgrade(args) => Box::pin(args.run()),
            Self::User(args) => Box::pin(args.run()),
        }
    }
}
