//! Expands the flags of `sq acl` into ACLs or ACL filters. They follow `kafka-acls.sh`.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter as Filter;
use sq_config::acl_principal;
use sq_meta::Acl;
use sq_security::Operation::{self, All, Create, Describe, Read, Write};
use sq_security::acl::code::{ALLOW, ANY, DENY, LITERAL, MATCH, PREFIXED};
use sq_security::acl::{CLUSTER_NAME, ResourceType, WILDCARD};

use crate::cluster_client::text;

#[derive(Clone, Copy, Debug, ValueEnum)]
#[repr(i8)]
enum Pattern {
    Literal = LITERAL,
    Prefixed = PREFIXED,
    Any = ANY,
    Match = MATCH,
}

#[derive(Debug, Args)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub(super) struct Selection {
    /// A principal to allow, such as User:checkout or Group:payments; 'User:*' is everyone.
    #[arg(long, value_name = "PRINCIPAL")]
    allow_principal: Vec<String>,
    /// A principal to deny. Deny wins over allow.
    #[arg(long, value_name = "PRINCIPAL")]
    deny_principal: Vec<String>,
    /// List or remove both the allow and the deny ACLs of a principal.
    #[arg(long)]
    principal: Vec<String>,
    /// A client IP address, or a CIDR range such as 192.0.2.0/24 [default: any].
    #[arg(long, value_name = "IP")]
    host: Vec<String>,
    /// Operations, separated by commas.
    #[arg(long, value_delimiter = ',', ignore_case = true, conflicts_with_all = ["producer", "consumer"])]
    operation: Vec<Operation>,
    /// Write, describe and create on the topics.
    #[arg(long, requires = "topic")]
    producer: bool,
    /// Read and describe on the topics, and read on the groups.
    #[arg(long, requires = "topic", requires = "group")]
    consumer: bool,
    /// A topic; '*' is all topics.
    #[arg(long, value_name = "NAME")]
    topic: Vec<String>,
    /// A consumer group; '*' is all groups.
    #[arg(long, value_name = "NAME")]
    group: Vec<String>,
    /// A transactional id.
    #[arg(long, value_name = "NAME")]
    transactional_id: Vec<String>,
    /// The cluster itself.
    #[arg(long)]
    cluster: bool,
    /// Treat the names as prefixes.
    #[arg(long, conflicts_with = "resource_pattern_type")]
    prefixed: bool,
    /// How names are compared; match selects every ACL that affects the name
    /// [default: match for list, otherwise literal].
    #[arg(long, value_name = "TYPE", ignore_case = true)]
    resource_pattern_type: Option<Pattern>,
}

impl Selection {
    pub(super) fn has_principal(&self) -> bool {
        self.principals().next().is_some()
    }

    pub(super) fn has_resource(&self) -> bool {
        self.resources().next().is_some()
    }

    fn principals(&self) -> impl Iterator<Item = (i8, &String)> {
        let lists = [
            (ALLOW, &self.allow_principal),
            (DENY, &self.deny_principal),
            (ANY, &self.principal),
        ];
        lists
            .into_iter()
            .flat_map(|(code, names)| names.iter().map(move |name| (code, name)))
    }

    fn resources(&self) -> impl Iterator<Item = (ResourceType, &str)> {
        let lists = [
            (ResourceType::Topic, &self.topic),
            (ResourceType::Group, &self.group),
            (ResourceType::TransactionalId, &self.transactional_id),
        ];
        let named = lists
            .into_iter()
            .flat_map(|(kind, names)| names.iter().map(move |name| (kind, name.as_str())));
        named.chain(
            self.cluster
                .then_some((ResourceType::Cluster, CLUSTER_NAME)),
        )
    }

    fn operations(&self, kind: ResourceType) -> Result<Vec<Operation>> {
        let operations = match (kind, self.producer, self.consumer) {
            (_, false, false) => self.operation.as_slice(),
            (ResourceType::Topic, true, true) => &[Read, Write, Describe, Create],
            (ResourceType::Topic, true, _) => &[Write, Describe, Create],
            (ResourceType::Topic, ..) => &[Read, Describe],
            (ResourceType::Group, _, true) => &[Read],
            (ResourceType::TransactionalId, true, _) => &[Write, Describe],
            _ => anyhow::bail!("the role grants nothing on a {kind:?} resource; use --operation"),
        };
        Ok(operations.to_vec())
    }

    /// Refuses a selection that is incomplete, or whose ACLs could never match.
    pub(super) fn check_addable(&self) -> Result<()> {
        ensure!(
            self.has_principal() && self.principal.is_empty(),
            "name the principals with --allow-principal or --deny-principal"
        );
        ensure!(
            self.has_resource(),
            "name a resource with --topic, --group, --cluster or --transactional-id"
        );
        for (kind, name) in self.resources() {
            let operations = self.operations(kind)?;
            ensure!(
                !operations.is_empty(),
                "give --operation, --producer or --consumer"
            );
            for operation in operations {
                ensure!(
                    operation == All || kind.operations().contains(&operation),
                    "{operation:?} does not apply to a {kind:?} resource"
                );
            }
            let is_wildcard = name == WILDCARD && self.pattern() != Some(PREFIXED);
            ensure!(
                is_wildcard || !name.ends_with('*'),
                "{name:?} is not a pattern; use '*' alone, or --prefixed without '*'"
            );
            let is_list = kind == ResourceType::Topic && name.contains([',', ' ']);
            ensure!(
                !is_list,
                "{name:?} is not a topic name; repeat --topic for each"
            );
        }
        Ok(())
    }

    /// Describes the flags that had no part in `acls`, which the command added, listed or removed.
    pub(super) fn unused(&self, acls: &BTreeSet<Acl>) -> Vec<String> {
        let mut unmatched = Vec::new();
        let mut check = |what: String, matches: &dyn Fn(&Acl) -> bool| {
            if !acls.iter().any(matches) {
                unmatched.push(format!("no ACL matches the flags for {what}"));
            }
        };
        for (code, name) in self.principals() {
            let principal = acl_principal(name);
            check(format!("the principal {principal:?}"), &|acl| {
                acl.principal == principal && (code == ANY || acl.allows == (code == ALLOW))
            });
        }
        for (kind, name) in self.resources() {
            check(format!("the {kind:?} resource {name:?}"), &|acl| {
                let covers = acl.name == WILDCARD || acl.is_prefix && name.starts_with(&acl.name);
                acl.resource_type == kind as i8 && (acl.name == name || covers)
            });
        }
        for host in &self.host {
            check(format!("the host {host:?}"), &|acl| acl.host == *host);
        }
        for operation in &self.operation {
            check(format!("the operation {operation:?}"), &|acl| {
                acl.operation == *operation as i8
            });
        }
        if acls.is_empty() && (!unmatched.is_empty() || self.pattern().is_some()) {
            return vec!["no ACL matches the flags".to_owned()];
        }
        if self.pattern() == Some(PREFIXED) && self.cluster && self.resources().count() == 1 {
            unmatched.push("a prefixed pattern has no effect on --cluster".to_owned());
        }
        unmatched
    }

    fn pattern(&self) -> Option<i8> {
        self.prefixed
            .then_some(PREFIXED)
            .or(self.resource_pattern_type.map(|pattern| pattern as i8))
    }

    /// Every combination of the flags. An omitted flag matches anything.
    pub(super) fn filters(&self, default_pattern: i8) -> Result<Vec<Filter>> {
        let any = Filter::default()
            .with_resource_type_filter(ANY)
            .with_resource_name_filter(None)
            .with_pattern_type_filter(self.pattern().unwrap_or(ANY))
            .with_principal_filter(None)
            .with_host_filter(None)
            .with_operation(ANY)
            .with_permission_type(ANY);
        let with_operation =
            |filter: Filter, operation: &Operation| filter.with_operation(*operation as i8);
        let mut filters = Vec::new();
        for (kind, name) in self.resources() {
            let pattern = self
                .pattern()
                .filter(|_| kind != ResourceType::Cluster)
                .unwrap_or(default_pattern);
            let filter = any
                .clone()
                .with_resource_type_filter(kind as i8)
                .with_resource_name_filter(Some(text(name)))
                .with_pattern_type_filter(pattern);
            filters.extend(expand(
                vec![filter],
                &self.operations(kind)?,
                with_operation,
            ));
        }
        if filters.is_empty() {
            filters = expand(vec![any], &self.operation, with_operation);
        }
        let filters = expand(filters, &self.host, |filter, host| {
            filter.with_host_filter(Some(text(host)))
        });
        Ok(expand(
            filters,
            &self.principals().collect::<Vec<_>>(),
            |filter, (code, name)| {
                filter
                    .with_permission_type(*code)
                    .with_principal_filter(Some(text(&acl_principal(name))))
            },
        ))
    }
}

/// One filter for each pair of filter and value; unchanged if there are no values.
fn expand<T>(
    filters: Vec<Filter>,
    values: &[T],
    set: impl Fn(Filter, &T) -> Filter,
) -> Vec<Filter> {
    if values.is_empty() {
        return filters;
    }
    filters
        .iter()
        .flat_map(|filter| values.iter().map(|value| set(filter.clone(), value)))
        .collect()
}
