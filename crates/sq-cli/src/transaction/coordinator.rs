//! What the coordinators know about transactions.

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::describe_transactions_response::TransactionState as Description;
use kafka_protocol::messages::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, ListTransactionsRequest,
};
use sq_protocol::admin::cluster::admin;
use sq_sim::{Clock, SystemClock};

use crate::admin::call_admin;
use crate::cluster_client::{ClusterClient, Route, check, text};

/// Keeps a `DescribeTransactions` request well within the broker's limits.
const IDS_PER_REQUEST: usize = 500;

/// Kafka's transaction states, under their names in the protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "verbatim")]
pub(super) enum State {
    Empty,
    Ongoing,
    #[value(alias = "prepare-commit")]
    PrepareCommit,
    #[value(alias = "prepare-abort")]
    PrepareAbort,
    #[value(alias = "complete-commit")]
    CompleteCommit,
    #[value(alias = "complete-abort")]
    CompleteAbort,
}

impl State {
    pub(super) fn parse(name: &str) -> Option<Self> {
        Self::from_str(name, false).ok()
    }
}

/// Whether markers are still to come. An unknown state counts, which is the safe side.
pub(super) fn is_in_progress(state: &str) -> bool {
    !matches!(
        State::parse(state),
        Some(State::Empty | State::CompleteCommit | State::CompleteAbort)
    )
}

/// The time since a transaction in progress began, by this machine's clock.
pub(super) fn duration_ms(description: &Description) -> Option<i64> {
    let start_ms = description.transaction_start_time_ms;
    (start_ms >= 0 && is_in_progress(&description.transaction_state)).then(|| {
        SystemClock
            .wall_ms()
            .cast_signed()
            .saturating_sub(start_ms)
            .max(0)
    })
}

/// A transactional id in a coordinator's list.
pub(super) struct Listed {
    pub(super) coordinator: i32,
    pub(super) producer_id: i64,
    pub(super) state: String,
    /// Present if a transaction is in progress.
    pub(super) description: Option<Description>,
}

/// Asks every live broker. The result is keyed by transactional id.
pub(super) async fn list(
    client: &mut ClusterClient,
    request: &ListTransactionsRequest,
) -> Result<BTreeMap<String, Listed>> {
    let mut all = BTreeMap::new();
    for (coordinator, route) in client.every_broker().await? {
        let response = client.call(route, 1, request, |r| r.error_code).await?;
        check_coordinator(&format!("broker {coordinator}"), response.error_code)?;
        let mut in_progress = Vec::new();
        for found in response.transaction_states {
            let listed = Listed {
                coordinator,
                producer_id: found.producer_id.0,
                state: found.transaction_state.to_string(),
                description: None,
            };
            if is_in_progress(&listed.state) {
                in_progress.push(found.transactional_id.clone());
            }
            all.insert(found.transactional_id.to_string(), listed);
        }
        for ids in in_progress.chunks(IDS_PER_REQUEST) {
            let request =
                DescribeTransactionsRequest::default().with_transactional_ids(ids.to_vec());
            let response = client.call(route, 0, &request, |_| 0).await?;
            for mut description in response.transaction_states {
                let id = description.transactional_id.to_string();
                if description.error_code != 0 {
                    // The coordinator has moved.
                    description = describe(client, &id).await?;
                }
                if let Some(listed) = all.get_mut(&id) {
                    listed.state = description.transaction_state.to_string();
                    listed.description = is_in_progress(&listed.state).then_some(description);
                }
            }
        }
    }
    Ok(all)
}

/// Fails while a coordinator is down, because [`list`] then lacks its transactions.
pub(super) async fn check_all_online(client: &mut ClusterClient) -> Result<()> {
    let status = match call_admin(client, Route::Any, &admin::Status {}).await {
        Err(error) if !error.is::<crate::TopicError>() => {
            bail!("cannot tell whether a transaction is hanging: {error}")
        }
        status => status?,
    };
    ensure!(
        status.offline_transaction_partitions == Some(0),
        "cannot tell whether a transaction is hanging while a coordinator is offline; \
         check `sq cluster status` and try again"
    );
    Ok(())
}

pub(super) async fn describe(client: &mut ClusterClient, id: &str) -> Result<Description> {
    let request =
        DescribeTransactionsRequest::default().with_transactional_ids(vec![text(id).into()]);
    let code =
        |r: &DescribeTransactionsResponse| r.transaction_states.first().map_or(0, |t| t.error_code);
    let mut response = client
        .call(Route::TransactionCoordinator(id), 0, &request, code)
        .await?;
    let description = response
        .transaction_states
        .pop()
        .context("empty DescribeTransactions response")?;
    check_id(id, description.error_code, "Describe")?;
    Ok(description)
}

/// `operation` is the ACL operation that the request needs.
pub(super) fn check_id(id: &str, code: i16, operation: &str) -> Result<()> {
    match ResponseError::try_from_code(code) {
        Some(ResponseError::TransactionalIdNotFound) => {
            bail!("transactional id {id:?} does not exist")
        }
        Some(ResponseError::TransactionalIdAuthorizationFailed) => {
            bail!("not authorized: requires {operation} on transactional id {id:?}")
        }
        _ => check_coordinator(&format!("transactional id {id:?}"), code),
    }
}

fn check_coordinator(subject: &str, code: i16) -> Result<()> {
    let detail = match ResponseError::try_from_code(code) {
        Some(ResponseError::CoordinatorNotAvailable | ResponseError::NotCoordinator) => Some(
            "a transaction coordinator is offline; check `sq cluster status` and the brokers' logs",
        ),
        Some(ResponseError::CoordinatorLoadInProgress) => {
            Some("the coordinator is still loading its transactions; try again")
        }
        _ => None,
    };
    check(subject, code, detail)
}
