//! The commands behind the remedies for damaged records.

use sq_protocol::cluster_admin::ClusterAdminResponse;
use sq_protocol::damage::DamageCommand;
use sq_sim::FileSystem;

use crate::broker::Broker;

pub(super) async fn execute<F: FileSystem>(
    _: &Broker<F>,
    command: DamageCommand,
) -> anyhow::Result<ClusterAdminResponse> {
    match command {}
}
