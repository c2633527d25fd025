//! `sq acl`: adds, lists and removes ACLs.

mod selection;

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::{CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest};
use sq_meta::Acl;
use sq_security::Operation;
use sq_security::acl::code::{ALLOW, LITERAL, MATCH, PREFIXED};
use sq_security::acl::{ResourceType, WILDCARD};

use super::cluster_client::{Broker, ClusterClient, Route, check, text};
use super::output::{Cell, Format, FormatFlag, Table, note};
use selection::Selection;

/// The arguments of `sq acl`.
#[derive(Debug, Args)]
pub struct AclArgs {
    #[command(subcommand)]
    command: AclCommand,
}

#[derive(Debug, Subcommand)]
enum AclCommand {
    /// Add an ACL for each combination of principal, host, resource and operation.
    #[command(alias = "create")]
    Add(Options),
    /// List all ACLs, or those that match the flags.
    List(Options),
    /// Remove the ACLs that match the flags, and print them.
    #[command(alias = "delete")]
    Remove {
        #[command(flatten)]
        options: Options,
        /// Succeed if no ACL matches.
        #[arg(long)]
        if_exists: bool,
    },
}

#[derive(Debug, Args)]
struct Options {
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    format: FormatFlag,
    #[command(flatten)]
    broker: Broker,
}

/// The three APIs have the same fields in different types.
macro_rules! acl {
    ($resource:ident . $pattern:ident, $entry:ident) => {
        Acl {
            resource_type: $resource.resource_type,
            name: $resource.resource_name.to_string(),
            is_prefix: $resource.$pattern == PREFIXED,
            principal: $entry.principal.to_string(),
            host: $entry.host.to_string(),
            operation: $entry.operation,
            allows: $entry.permission_type == ALLOW,
        }
    };
}

impl AclArgs {
    /// Runs the command and returns its exit code.
    pub async fn run(self) -> ExitCode {
        let mut acls = BTreeSet::new();
        let (options, result) = match &self.command {
            AclCommand::Add(options) => (options, options.add(&mut acls).await),
            AclCommand::List(options) => (options, options.list(&mut acls).await),
            AclCommand::Remove { options, if_exists } => {
                (options, options.remove(&mut acls, *if_exists).await)
            }
        };
        if result.is_ok() {
            for warning in options.selection.unused(&acls) {
                note(format_args!("warning: {warning}"));
            }
        }
        let context = options.broker.context();
        if result.is_err() && acls.is_empty() {
            return context.finish(&[], result).await;
        }
        let table = render(acls.into_iter(), options.format.get());
        context.finish(table.as_bytes(), result).await
    }
}

pub(crate) fn render(acls: impl Iterator<Item = Acl>, format: Format) -> String {
    let table = Table::new([
        "principal",
        "permission",
        "operation",
        "resource",
        "name",
        "pattern",
        "host",
    ]);
    table.with_rows(acls.map(row)).render(format)
}

impl Options {
    async fn add(&self, added: &mut BTreeSet<Acl>) -> Result<()> {
        self.selection.check_addable()?;
        let creations = self.selection.filters(LITERAL)?.into_iter().map(|filter| {
            AclCreation::default()
                .with_resource_type(filter.resource_type_filter)
                .with_resource_name(filter.resource_name_filter.unwrap_or_default())
                .with_resource_pattern_type(filter.pattern_type_filter)
                .with_principal(filter.principal_filter.unwrap_or_default())
                .with_host(filter.host_filter.unwrap_or(text(WILDCARD)))
                .with_operation(filter.operation)
                .with_permission_type(filter.permission_type)
        });
        let request = CreateAclsRequest::default().with_creations(creations.collect());
        let mut client = ClusterClient::connect(&self.broker).await?;
        let response = client
            .call(Route::Controller, 3, &request, |r| {
                r.results.first().map_or(0, |r| r.error_code)
            })
            .await?;
        let succeeded = request
            .creations
            .iter()
            .zip(&response.results)
            .filter(|(_, r)| r.error_code == 0);
        added.extend(succeeded.map(|(new, _)| acl!(new.resource_pattern_type, new)));
        response
            .results
            .iter()
            .try_for_each(|r| check("ACLs", r.error_code, r.error_message.as_deref()))
    }

    async fn list(&self, found: &mut BTreeSet<Acl>) -> Result<()> {
        let mut client = ClusterClient::connect(&self.broker).await?;
        for filter in self.selection.filters(MATCH)? {
            let request = DescribeAclsRequest::default()
                .with_resource_type_filter(filter.resource_type_filter)
                .with_resource_name_filter(filter.resource_name_filter)
                .with_pattern_type_filter(filter.pattern_type_filter)
                .with_principal_filter(filter.principal_filter)
                .with_host_filter(filter.host_filter)
                .with_operation(filter.operation)
                .with_permission_type(filter.permission_type);
            let response = client
                .call(Route::Any, 3, &request, |r| r.error_code)
                .await?;
            check(
                "ACLs",
                response.error_code,
                response.error_message.as_deref(),
            )?;
            for resource in response.resources {
                found.extend(
                    resource
                        .acls
                        .iter()
                        .map(|entry| acl!(resource.pattern_type, entry)),
                );
            }
        }
        Ok(())
    }

    async fn remove(&self, removed: &mut BTreeSet<Acl>, if_exists: bool) -> Result<()> {
        ensure!(
            self.selection.has_principal() || self.selection.has_resource(),
            "name a principal or a resource whose ACLs to remove"
        );
        let request = DeleteAclsRequest::default().with_filters(self.selection.filters(LITERAL)?);
        let mut client = ClusterClient::connect(&self.broker).await?;
        let response = client
            .call(Route::Controller, 3, &request, |r| {
                r.filter_results.first().map_or(0, |r| r.error_code)
            })
            .await?;
        for result in response.filter_results {
            check("ACLs", result.error_code, result.error_message.as_deref())?;
            removed.extend(
                result
                    .matching_acls
                    .iter()
                    .map(|old| acl!(old.pattern_type, old)),
            );
        }
        ensure!(
            if_exists || !removed.is_empty(),
            "no ACL matches; a prefixed ACL needs --prefixed"
        );
        Ok(())
    }
}

fn row(acl: Acl) -> [Cell; 7] {
    [
        acl.principal.into(),
        if acl.allows { "allow" } else { "deny" }.into(),
        name_of(acl.operation, |operation: Operation| operation as i8),
        name_of(acl.resource_type, |kind: ResourceType| kind as i8),
        acl.name.into(),
        if acl.is_prefix { "prefixed" } else { "literal" }.into(),
        acl.host.into(),
    ]
}

fn name_of<T: ValueEnum + Copy>(code: i8, code_of: fn(T) -> i8) -> Cell {
    let value = T::value_variants()
        .iter()
        .find(|value| code_of(**value) == code);
    value
        .and_then(T::to_possible_value)
        .map_or(code.into(), |value| value.get_name().into())
}
