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
use super::finish;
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
    pub(crate) async fn run(self, format: FormatFlag) -> ExitCode {
        match self.output(format.get()).await {
            Ok(output) => finish::<String>(output.as_bytes(), Ok(())),
            Err(error) => finish(&[], Err(error)),
        }
    }

    async fn output(&self, format: Format) -> Result<String> {
        let (Self::List(ListArgs { broker, .. })
        | Self::Describe(DescribeArgs { broker, .. })
        | Self::Abort(AbortArgs { broker, .. })) = self;
        let client = &mut ClusterClient::connect(broker).await?;
        match self {
            Self::List(args) => args.run(client, format).await,
            Self::Describe(args) => args.run(client, format).await,
            Self::Abort(args) => args.run(client, format).await,
        }
    }
}
