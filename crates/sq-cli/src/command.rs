//! The entry point of the client commands and of `sq segment`.

use std::process::ExitCode;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use sq_sim::OsFileSystem;
use sq_storage::journal::Journal;

use crate::topic::{CreateTopicArgs, DeleteTopicArgs, PurgeArgs, SkipDamageArgs, UndoArgs};
use crate::{
    AclArgs, AlterTopicArgs, BackupArgs, ClusterArgs, ConsumeArgs, DescribeTopicArgs, FormatFlag,
    GroupSubcommand, MirrorArgs, ProduceArgs, QuotaArgs, RecoverArgs, RollCommand, SegmentCommand,
    SegmentsArgs, SettingsCommand, TopicCommand, TransactionCommand, TrimArgs, UndoSinceArgs,
    UnpinArgs, UpgradeArgs, UserArgs,
};

pub enum ClientCommand {
    Acl(AclArgs),
    AlterTopic(AlterTopicArgs),
    Backup(BackupArgs),
    Cluster(ClusterArgs),
    Consume(ConsumeArgs),
    CreateTopic(CreateTopicArgs, FormatFlag),
    DeleteTopic(DeleteTopicArgs, FormatFlag),
    DescribeTopic(DescribeTopicArgs, FormatFlag),
    Group(GroupSubcommand, FormatFlag),
    Mirror(MirrorArgs),
    Produce(ProduceArgs),
    Purge(PurgeArgs),
    Quota(QuotaArgs),
    Recover(RecoverArgs),
    Roll(RollCommand, FormatFlag),
    Segment(SegmentCommand, FormatFlag),
    Segments(SegmentsArgs),
    Settings(SettingsCommand, FormatFlag),
    SkipDamage(SkipDamageArgs),
    Topic(TopicCommand, FormatFlag),
    Transaction(TransactionCommand, FormatFlag),
    Trim(TrimArgs),
    Undo(UndoArgs),
    UndoSince(UndoSinceArgs),
    Unpin(UnpinArgs),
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
            Self::AlterTopic(args) => Box::pin(args.run()),
            Self::Backup(args) => Box::pin(args.run()),
            Self::Cluster(args) => Box::pin(args.run()),
            Self::Consume(args) => Box::pin(args.run()),
            Self::CreateTopic(args, format) => Box::pin(args.run(format)),
            Self::DeleteTopic(args, format) => Box::pin(args.run(format)),
            Self::DescribeTopic(args, format) => Box::pin(args.run(format)),
            Self::Group(command, format) => Box::pin(command.run(format)),
            Self::Mirror(args) => Box::pin(args.run()),
            Self::Produce(args) => Box::pin(args.run()),
            Self::Purge(args) => Box::pin(args.run()),
            Self::Quota(args) => Box::pin(args.run()),
            Self::Recover(args) => Box::pin(args.run()),
            Self::Roll(command, format) => Box::pin(command.run_with(format)),
            Self::Segment(command, format) => {
                // The type that a journal's view has, so that the command is compiled once.
                let fs = Journal::default().wrap(Arc::new(OsFileSystem::inline()));
                Box::pin(command.run_with(Arc::new(fs), format))
            }
            Self::Segments(args) => Box::pin(args.run()),
            Self::Settings(command, format) => Box::pin(command.run(format)),
            Self::SkipDamage(args) => Box::pin(args.run()),
            Self::Topic(command, format) => Box::pin(command.run_with(format)),
            Self::Transaction(command, format) => Box::pin(command.run(format)),
            Self::Trim(args) => Box::pin(args.run()),
            Self::Undo(args) => Box::pin(args.run()),
            Self::UndoSince(args) => Box::pin(args.run()),
            Self::Unpin(args) => Box::pin(args.run()),
            Self::Upgrade(args) => Box::pin(args.run()),
            Self::User(args) => Box::pin(args.run()),
        }
    }
}
