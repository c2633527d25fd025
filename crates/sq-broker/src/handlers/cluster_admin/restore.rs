//! The commands behind `sq restore --topic` and `sq restore --list`.

use anyhow::Context;
use sq_protocol::admin::cluster::ClusterAdminResponse;
use sq_protocol::admin::command::Command;
use sq_protocol::admin::restore::{RestoreCommand, restore_command};

use super::NO_BUCKET;
use crate::broker::Broker;

pub(super) async fn execute(
    broker: &Broker,
    command: RestoreCommand,
) -> anyhow::Result<ClusterAdminResponse> {
    let tiering = broker.tiering.as_ref().context(NO_BUCKET)?;
    match command {
        RestoreCommand::List(query) => tiering
            .list_points(&query)
            .await
            .map(restore_command::List::reply),
        RestoreCommand::Start(request) => tiering
            .start_restore(request, &broker.identity.cluster_id)
            .map(restore_command::Start::reply),
        RestoreCommand::Poll { id } => tiering.poll_restore(id).map(restore_command::Poll::reply),
    }
}
