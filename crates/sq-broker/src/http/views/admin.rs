//! Transactions, users and ACLs.

use std::fmt::Debug;

use clap::ValueEnum;
use serde_json::{Value, json};
use sq_meta::Acl;
use sq_security::acl::ResourceType;
use sq_security::sasl::scram::ScramHash;
use sq_security::{Operation, Resource, stored_credential};
use sq_sim::CollectMap;

use super::View;
use crate::http::inspector::Query;
use crate::http::transactions::Listing;
use crate::topics::TRANSACTIONS_KIND;

impl View<'_> {
    pub(super) async fn transactions(&mut self) -> Value {
        let query = Query::Transactions(self.params.filter.clone());
        let (mut all, mut is_truncated) = (Vec::new(), false);
        let listings = self.ask_all::<Option<Listing>>(&query).await;
        self.check_coordinators(TRANSACTIONS_KIND, None, &|_, _| true);
        // A shard without a leader keeps every broker from listing, so the others are not to blame then.
        if self.absent_coordinators().is_empty() {
            let has_listed = |id, _| matches!(listings.get(&id), Some(Some(_)));
            self.check_coordinators(TRANSACTIONS_KIND, None, &has_listed);
        }
        for listing in listings.into_values().flatten() {
            all.extend(listing.rows);
            is_truncated |= listing.is_truncated;
        }
        all.retain(|row| self.viewer.sees(Resource::TransactionalId(&row.id)));
        // Those open the longest come first.
        all.sort_by(|a, b| (b.open_ms, &a.id).cmp(&(a.open_ms, &b.id)));
        let open = all.iter().filter(|row| row.open_ms.is_some()).count();
        let longest_ms = all.first().and_then(|row| row.open_ms);
        let rows = self.rows(&all, |row| {
            let mut row = row.clone();
            row.topics.retain(|name, _| self.viewer.sees_topic(name));
            json!(row)
        });
        json!({ "rows": rows, "open": open, "longest_ms": longest_ms, "is_truncated": is_truncated })
    }

    /// Null without Describe on the cluster. Salts and keys are never read.
    pub(super) fn users(&mut self) -> Value {
        if !self.viewer.sees_cluster() {
            return Value::Null;
        }
        let access = self.inspector.broker.security.access();
        let users = access.credentials().keys().map(|(user, _)| user.as_str());
        let mut users: Vec<_> = users.filter(|user| self.matches(user)).collect();
        users.dedup();
        self.rows(&users, |user| {
            let iterations = ScramHash::ALL.into_iter().filter_map(|hash| {
                let credential = stored_credential(&access, user, hash)?;
                Some((format!("{hash:?}"), credential.iterations))
            });
            json!({
                "name": user,
                "iterations": iterations.collect_map(),
                "acls": access.acls_of(&format!("User:{user}")).count(),
            })
        })
    }

    /// Null without Describe on the cluster.
    pub(super) fn acls(&mut self) -> Value {
        if !self.viewer.sees_cluster() {
            return Value::Null;
        }
        let broker = &self.inspector.broker;
        let (access, settings) = (broker.security.access(), &broker.settings.security);
        let is_match = |acl: &&Acl| self.matches(&acl.principal) || self.matches(&acl.name);
        let acls: Vec<_> = access.acls().filter(is_match).collect();
        let rows = self.rows(&acls, |acl| {
            json!({
                "principal": acl.principal,
                "allows": acl.allows,
                "operation": name(acl.operation, |operation: Operation| operation as i8),
                "resource_type": name(acl.resource_type, |kind: ResourceType| kind as i8),
                "name": acl.name,
                "is_prefix": acl.is_prefix,
                "host": acl.host,
            })
        });
        let sees_settings = self
            .viewer
            .may(Operation::DescribeConfigs, Resource::Cluster);
        json!({
            "rows": rows,
            "is_enforced": settings.authorization,
            "super_users": sees_settings.then_some(&settings.super_users),
        })
    }
}

/// The name of the variant that has Kafka's `code`.
fn name<T: ValueEnum + Copy + Debug>(code: i8, code_of: fn(T) -> i8) -> String {
    let mut variants = T::value_variants().iter();
    let found = variants.find(|variant| code_of(**variant) == code);
    found.map_or_else(|| code.to_string(), |variant| format!("{variant:?}"))
}
