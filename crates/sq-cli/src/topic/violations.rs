//! `sq topic violations`.

use anyhow::Result;
use sq_protocol::admin::cluster::admin;

use crate::admin::call_admin;
use crate::cluster_client::{Broker, ClusterClient, Route};
use crate::output::{Format, Table};

pub(super) async fn list(broker: &Broker, format: Format) -> Result<String> {
    let client = &mut ClusterClient::connect(broker).await?;
    let all = call_admin(client, Route::Any, &admin::TopicViolations {}).await?;
    let rows = all
        .into_iter()
        .map(|one| [one.topic, one.rule, one.reason].map(Into::into));
    let table = Table::new(["topic", "rule", "reason"]).with_rows(rows);
    Ok(table.render(format))
}
