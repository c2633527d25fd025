//! What clients use, their quotas, and the brokers' settings.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use serde_json::{Value, json};
use sq_meta::BrokerId;
use sq_security::{Operation, Resource};

use super::View;
use crate::http::clients::{Listing, MAX_ADDRESSES, weight};
use crate::http::inspector::Query;
use crate::quota::ClientReport;

impl View<'_> {
    /// Null without Describe on the cluster.
    pub(super) async fn clients(&mut self) -> Value {
        if !self.viewer.sees_cluster() {
            return Value::Null;
        }
        let (mut clients, addresses) = self.load_clients().await;
        clients.sort_by_key(|client| Reverse(weight(client)));
        json!({
            "throttled": clients.iter().filter(|client| client.is_throttled).count(),
            "rows": self.rows(&clients, |client| json!(client)),
            "addresses": addresses,
        })
    }

    /// The client that produces the most bytes, if any produces.
    pub(super) async fn top_writer(&mut self) -> Option<ClientReport> {
        let rate = |client: &ClientReport| client.per_second.produced_bytes;
        let clients = self.load_clients().await.0.into_iter();
        clients.filter(|client| rate(client) > 0).max_by_key(rate)
    }

    /// The clients, summed over brokers, and the addresses with the most connections.
    async fn load_clients(&mut self) -> (Vec<ClientReport>, Value) {
        let query = Query::Clients(self.params.filter.clone());
        let (mut clients, mut addresses) = (BTreeMap::<_, ClientReport>::new(), Vec::new());
        for (broker, listing) in self.ask_all::<Listing>(&query).await {
            for client in listing.clients {
                let key = (client.user.clone(), client.client_id.clone());
                let add = |sum: &mut ClientReport| {
                    sum.per_second = sum
                        .per_second
                        .combine(client.per_second, u64::saturating_add);
                    sum.is_throttled |= client.is_throttled;
                };
                clients.entry(key).and_modify(add).or_insert(client);
            }
            let own = listing.addresses.into_iter();
            addresses.extend(own.map(|(address, count)| (Reverse(count), address, broker.0)));
        }
        addresses.sort_unstable();
        let addresses = addresses.into_iter().take(MAX_ADDRESSES).map(
            |(Reverse(count), address, broker)| json!({ "address": address, "broker": broker, "connections": count }),
        );
        (clients.into_values().collect(), addresses.collect())
    }

    /// Null without `DescribeConfigs` on the cluster.
    pub(super) fn quotas(&mut self) -> Value {
        if !self
            .viewer
            .may(Operation::DescribeConfigs, Resource::Cluster)
        {
            return Value::Null;
        }
        let state = self.inspector.broker.meta.applied();
        let all = state.overrides().quotas().iter();
        let all: Vec<_> = all
            .filter(|(scope, _)| self.matches(&scope.to_string()))
            .collect();
        self.rows(
            &all,
            |(scope, values)| json!({ "entity": scope.to_string(), "values": values }),
        )
    }

    /// The settings of the named broker, or of this one. Null without `DescribeConfigs` on the cluster.
    pub(super) async fn config(&mut self) -> Value {
        if !self
            .viewer
            .may(Operation::DescribeConfigs, Resource::Cluster)
        {
            return Value::Null;
        }
        let mut all = self.ask_all::<Vec<Value>>(&Query::Settings).await;
        let brokers: Vec<_> = self.cluster.brokers().map(|id| id.0).collect();
        let own = self.inspector.broker.meta.broker();
        let shown = self.params.name.parse().map_or(own, BrokerId);
        let mut rows = all.remove(&shown);
        if let Some(rows) = &mut rows {
            rows.retain(|row| self.matches(row.get("name").and_then(Value::as_str).unwrap_or("")));
        }
        json!({ "brokers": brokers, "shown": shown.0, "rows": rows })
    }
}
