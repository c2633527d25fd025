//! Sends sq's own administrative commands.

use anyhow::{Result, bail};
use kafka_protocol::ResponseError;
use sq_protocol::admin::cluster::{AdminCommand, ClusterAdminRequest, ClusterAdminResponse};
use sq_protocol::admin::command::Command;
use sq_protocol::admin::failure::{Failure, Kind};

use crate::cluster_client::{ClusterClient, Route};

/// A refusal is a [`Failure`]. A command for a leader follows it to another broker.
pub(crate) async fn call_admin<C: Command<Set: Into<AdminCommand>>>(
    client: &mut ClusterClient,
    route: Route<'_>,
    command: &C,
) -> Result<C::Response> {
    let command = command.clone().into_variant().into();
    send(client, route, &command).await?.result()
}

async fn send(
    client: &mut ClusterClient,
    route: Route<'_>,
    command: &AdminCommand,
) -> Result<ClusterAdminResponse> {
    let kind = |response: &ClusterAdminResponse| response.failure().map(|failure| failure.kind);
    let code = |response: &ClusterAdminResponse| match kind(response) {
        Some(Kind::NotLeader) => ResponseError::NotLeaderOrFollower.code(),
        Some(Kind::NotCoordinator) => ResponseError::NotCoordinator.code(),
        _ => 0,
    };
    let request = ClusterAdminRequest::of(command);
    let response = client.call(route, i16::MAX, &request, code).await?;
    if kind(&response) == Some(Kind::UnknownCommand) {
        let who = match route {
            Route::Leader(..) => "the partition's leader",
            _ => "the broker",
        };
        let message = format!("{who} is too old for this command; upgrade it");
        bail!(Failure::new(Kind::UnknownCommand, message));
    }
    Ok(response)
}
