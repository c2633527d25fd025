//! The commands behind `sq restore --topic`.

use sq_protocol::cluster_admin::ClusterAdminResponse;
use sq_protocol::restore::RestoreCommand;
use sq_sim::FileSystem;

use crate::broker::Broker;

pub(super) async fn execute<F: FileSystem>(
    _: &Broker<F>,
    command: RestoreCommand,
) -> anyhow::Result<ClusterAdminResponse> {
    match command {}
}
