//! `sq mirror copy-acls`. The command reads from the source itself, so the brokers need no right to its ACLs.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use kafka_protocol::ResponseError;
use kafka_protocol::messages::create_acls_request::AclCreation;
use kafka_protocol::messages::delete_acls_request::DeleteAclsFilter;
use kafka_protocol::messages::{CreateAclsRequest, DeleteAclsRequest, DescribeAclsRequest};
use sq_client::{Config, Dialer};
use sq_meta::Acl;
use sq_protocol::admin::mirror::mirror_command;
use sq_security::acl::code::{ALLOW, ANY, PREFIXED};
use sq_util::words::counted;

use super::Target;
use super::status::printable;
use crate::cluster_client::{ClusterClient, Route, check};
use crate::credentials::SecurityFlags;
use crate::output::{Format, note};

const TIMEOUT: Duration = Duration::from_secs(30);
const ACLS_PER_REQUEST: usize = 1_000;

#[derive(Debug, Args)]
pub(super) struct CopyAclsArgs {
    #[command(flatten)]
    pub(super) target: Target,
    /// Client properties of the source, on this machine [default: the mirror's file].
    #[arg(long, value_name = "FILE")]
    source_config: Option<PathBuf>,
    /// Also remove the ACLs that allow something here, and that the source lacks.
    #[arg(long)]
    remove_others: bool,
    /// Succeed although such ACLs stay.
    #[arg(long, conflicts_with = "remove_others")]
    keep_others: bool,
    /// Add the ACLs. Without it, only list them.
    #[arg(long)]
    yes: bool,
}

impl CopyAclsArgs {
    pub(super) async fn run(self, format: Format, output: &mut String) -> Result<()> {
        let session = &mut self.target.connect().await?;
        let status = session.call(mirror_command::Status {}).await?;
        let path = (self.source_config).or(status.options.source_config.map(PathBuf::from));
        let found = read(path.unwrap_or_default(), &status.source_cluster_id).await;
        let mut creations = found.context("cannot read the source's ACLs")?;
        // An interrupted copy must not allow what the source denies.
        creations.sort_by_key(|acl| acl.permission_type == ALLOW);
        let mut others = describe(&mut session.client)
            .await
            .context("cannot read this cluster's ACLs")?;
        let at_source: BTreeSet<_> = creations.iter().map(stored).collect();
        others.retain(|acl| acl.permission_type == ALLOW && !at_source.contains(&stored(acl)));
        let listed = crate::acl::render(others.iter().map(stored), Format::Terminal);
        let listed = format!("this cluster allows what the source does not:\n{listed}");
        if !self.yes {
            *output = crate::acl::render(creations.iter().map(stored), format);
            if !others.is_empty() {
                note(listed.trim_end());
            }
            let count = counted(creations.len(), "ACL");
            note(format_args!(
                "nothing was changed; pass --yes to add {count}"
            ));
            return Ok(());
        }
        let (client, mut added) = (&mut session.client, Vec::new());
        let outcome = add(
            client,
            &self.target.broker.context(),
            &creations,
            &mut added,
        )
        .await;
        *output = crate::acl::render(added.into_iter(), format);
        outcome?;
        if others.is_empty() || self.keep_others {
            return Ok(());
        }
        // sq cannot tell a right that was revoked at the source from one that was granted here.
        ensure!(
            self.remove_others,
            "{listed}pass --remove-others if the source has revoked these, or --keep-others if they are this cluster's own"
        );
        remove(client, &others).await?;
        note(format_args!("removed {}", counted(others.len(), "ACL")));
        Ok(())
    }
}

async fn remove(client: &mut ClusterClient, acls: &[AclCreation]) -> Result<()> {
    for chunk in acls.chunks(ACLS_PER_REQUEST) {
        let filters = chunk.iter().map(|acl| {
            DeleteAclsFilter::default()
                .with_resource_type_filter(acl.resource_type)
                .with_resource_name_filter(Some(acl.resource_name.clone()))
                .with_pattern_type_filter(acl.resource_pattern_type)
                .with_principal_filter(Some(acl.principal.clone()))
                .with_host_filter(Some(acl.host.clone()))
                .with_operation(acl.operation)
                .with_permission_type(acl.permission_type)
        });
        let request = DeleteAclsRequest::default().with_filters(filters.collect());
        let response = client.call(Route::Controller, 3, &request, |_| 0).await?;
        for result in response.filter_results {
            check("ACLs", result.error_code, result.error_message.as_deref())?;
        }
    }
    Ok(())
}

async fn read(path: PathBuf, cluster_id: &str) -> Result<Vec<AclCreation>> {
    let mut bootstrap = Vec::new();
    let credentials = SecurityFlags::of_file(path).load(&mut bootstrap).await?;
    ensure!(!bootstrap.is_empty(), "bootstrap.servers is not set");
    let dialer = Dialer::system(credentials, TIMEOUT);
    let mut source = ClusterClient::connect(&Config { bootstrap, dialer }).await?;
    let found = source.metadata(Some(&[])).await?.cluster_id;
    ensure!(
        found.as_deref() == Some(cluster_id),
        "the file leads to another cluster than the mirror's source"
    );
    describe(&mut source).await
}

/// All ACLs of a cluster.
async fn describe(client: &mut ClusterClient) -> Result<Vec<AclCreation>> {
    let request = DescribeAclsRequest::default()
        .with_resource_type_filter(ANY)
        .with_resource_name_filter(None)
        .with_pattern_type_filter(ANY)
        .with_principal_filter(None)
        .with_host_filter(None)
        .with_operation(ANY)
        .with_permission_type(ANY);
    let response = client
        .call(Route::Any, 3, &request, |r| r.error_code)
        .await?;
    match ResponseError::try_from_code(response.error_code) {
        Some(ResponseError::SecurityDisabled) => anyhow::bail!("it has no authorizer"),
        Some(ResponseError::ClusterAuthorizationFailed) => {
            anyhow::bail!("its user needs the Describe permission on the cluster")
        }
        _ => check("ACLs", response.error_code, None)?,
    }
    let all = response.resources.iter().flat_map(|resource| {
        resource.acls.iter().map(|acl| {
            AclCreation::default()
                .with_resource_type(resource.resource_type)
                .with_resource_name(resource.resource_name.clone())
                .with_resource_pattern_type(resource.pattern_type)
                .with_principal(acl.principal.clone())
                .with_host(acl.host.clone())
                .with_operation(acl.operation)
                .with_permission_type(acl.permission_type)
        })
    });
    Ok(all.collect())
}

/// `creations` has the denials first. If one of those is refused, nothing is allowed.
async fn add(
    client: &mut ClusterClient,
    context: &crate::Context,
    creations: &[AclCreation],
    added: &mut Vec<Acl>,
) -> Result<()> {
    let mut refused = 0;
    for kind in creations.chunk_by(|a, b| a.permission_type == b.permission_type) {
        for chunk in kind.chunks(ACLS_PER_REQUEST) {
            let request = CreateAclsRequest::default().with_creations(chunk.to_vec());
            let response = client.call(Route::Controller, 3, &request, |_| 0).await?;
            ensure!(
                response.results.len() == chunk.len(),
                "the broker left ACLs out"
            );
            for (acl, result) in chunk.iter().zip(&response.results) {
                let subject = format!("{} on {}", acl.principal, acl.resource_name);
                match check(&subject, result.error_code, result.error_message.as_deref()) {
                    Ok(()) => added.push(stored(acl)),
                    Err(error) => {
                        refused += 1;
                        context.note(printable(&error.to_string()));
                    }
                }
            }
        }
        let allows = kind.iter().any(|acl| acl.permission_type == ALLOW);
        let rest = if allows {
            ""
        } else {
            ", so no ACL that allows was added"
        };
        ensure!(refused == 0, "sq refused {}{rest}", counted(refused, "ACL"));
    }
    Ok(())
}

fn stored(acl: &AclCreation) -> Acl {
    Acl {
        principal: acl.principal.to_string(),
        resource_type: acl.resource_type,
        name: acl.resource_name.to_string(),
        is_prefix: acl.resource_pattern_type == PREFIXED,
        host: acl.host.to_string(),
        operation: acl.operation,
        allows: acl.permission_type == ALLOW,
    }
}
