//! `sq transaction`: lists, describes and aborts transactions.
//!
//! A coordinator knows a transaction by its transactional id, and a partition leader by its
//! producer id. `coordinator` asks the former and `producers` the latter. A transaction hangs if it
//! is open on a partition but not in progress on its coordinator, so that no marker will end it.

mod abort;
mod coordinator;
mod describe;
mod list;
mod producers;

use std::process::ExitCode;

use anyhow::Result;
use clap::Subcommand;

use self::abort::AbortArgs;
use self::describe::DescribeArgs;
use self::list::ListArgs;
use super::cluster_client::ClusterClient;
use super::output::{Format, FormatFlag};

/// The `sq transaction` subcommands.
#[derive(Clone, Debug, Subcommand)]
pub enum TransactionCommand {
    /// List transactional ids with their state.
    List(ListArgs),
    /// Show a transaction, or the producers and open transactions of a topic.
    Describe(DescribeArgs),
    /// Abort a transaction in progress, or a hanging one on a partition.
    Abort(AbortArgs),
}

impl TransactionCommand {
    fn broker(&self) -> &crate::Broker {
        let (Self::List(ListArgs { broker, .. })
        | Self::Describe(DescribeArgs { broker, .. })
        | Self::Abort(AbortArgs { broker, .. })) = self;
        broker
    }

    pub(crate) async fn run(self, format: FormatFlag) -> ExitCode {
        let context = self.broker().context();
        context.finish_with(self.output(format.get()).await).await
    }

    async fn output(&self, format: Format) -> Result<String> {
        let client = &mut ClusterClient::connect(self.broker()).await?;
        match self {
            Self::List(args) => args.run(client, format).await,
            Self::Describe(args) => args.run(client, format).await,
            Self::Abort(args) => args.run(client, format).await,
        }
    }
}
