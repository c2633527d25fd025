//! Password and permission checks outside the Kafka protocol's own layers.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use sq_config::{Secret, SecuritySettings, Settings};
use sq_meta::{MetaState, PROTECTION, Protection};
use sq_partition::metadata::{Metadata, OpenError};
use sq_replication::membership::Cluster;
use sq_security::oauth::Issuer;
use sq_security::sasl::server::INVALID_CREDENTIALS;
use sq_security::{
    Grant, Operation, Principal, Resource, Secrets, Security, Session, read_password,
};
use sq_sim::{Clock, FileSystem};
use sq_storage::journal::JournaledFileSystem;
use tokio::sync::watch;

use super::Broker;
use crate::topics::Requester;

pub(super) async fn secrets(
    fs: &Arc<JournaledFileSystem>,
    settings: &SecuritySettings,
    clock: &Arc<dyn Clock>,
) -> Result<Secrets, OpenError> {
    Ok(Secrets {
        bootstrap_password: bootstrap_password(&**fs, settings).await?,
        issuer: Issuer::start(&settings.oauth, &(Arc::clone(fs) as _), clock).await,
    })
}

async fn bootstrap_password(
    fs: &dyn FileSystem,
    settings: &SecuritySettings,
) -> Result<Option<Secret>, OpenError> {
    let Some(path) = settings.bootstrap_password_file.clone() else {
        return Ok(settings.bootstrap_password.clone());
    };
    read_password(fs, &path)
        .await
        .map(Some)
        .map_err(|error| OpenError::Io { path, error })
}

/// Refuses to serve data with less protection than it has had. Among several brokers, the cluster's own rule applies.
pub(super) fn check_protection(settings: &Settings, meta: &Metadata) -> Result<(), OpenError> {
    let state = meta.applied();
    let (own, past) = (settings.protection(), state.past_protection());
    // Stored users alone do not show whether every listener needed a login.
    let is_unchanged = past == Protection::Authentication
        && !state.defaults().contains_key(PROTECTION)
        && settings.authenticates_clients();
    if own.protection >= past || own.force || is_unchanged || !state.has_one_broker() {
        return Ok(());
    }
    let error = io::Error::other(format!(
        "this data has had {past}, but the broker now has {}; start it with its security settings, as with --config FILE, \
         or open the data by starting once with --set security.allow_weaker_than_cluster=true",
        own.protection
    ));
    let path = settings.data_dir.clone();
    Err(OpenError::Io { path, error })
}

/// A cluster member that has not registered yet.
pub(crate) struct Waiting {
    pub(crate) cluster: Cluster,
    pub(crate) security: Arc<Security>,
    pub(crate) settings: SecuritySettings,
    pub(crate) clock: Arc<dyn Clock>,
}

impl Waiting {
    pub(super) fn new(
        cluster: &Cluster,
        settings: &Settings,
        secrets: Secrets,
        clock: &Arc<dyn Clock>,
    ) -> Self {
        Self {
            security: start(
                settings,
                secrets,
                cluster.cluster_id(),
                cluster.watch(),
                clock,
            ),
            cluster: cluster.clone(),
            settings: settings.security.clone(),
            clock: Arc::clone(clock),
        }
    }
}

pub(super) fn start(
    settings: &Settings,
    secrets: Secrets,
    cluster_id: &str,
    state: watch::Receiver<Arc<MetaState>>,
    clock: &Arc<dyn Clock>,
) -> Arc<Security> {
    Security::new(
        &settings.security,
        secrets,
        cluster_id,
        state,
        Arc::clone(clock),
    )
}

impl Broker {
    /// Returns a grant if the password is right.
    pub(crate) async fn verify_password(
        &self,
        user: &str,
        password: &str,
        peer: SocketAddr,
    ) -> Option<Grant> {
        let grant = self.security.verify(peer.ip(), user, password).await;
        let mut session = Session::anonymous(peer);
        if grant.is_some() {
            session.principal = Principal::user(user);
            self.security.record_login(&session, "HTTP");
        } else {
            self.security
                .login_failed(&session, user, INVALID_CREDENTIALS)
                .await;
        }
        grant
    }

    /// Whether the ACLs allow an operation. Always true if authorization is off.
    pub(crate) fn authorize(
        &self,
        session: &Session,
        operation: Operation,
        resource: Resource<'_>,
    ) -> bool {
        self.security
            .policy()
            .is_none_or(|policy| policy.allows(session.subject(), operation, resource))
    }

    pub(crate) fn requester(&self, session: &Session) -> Requester {
        Requester::new(self.security.policy(), session.principal.as_str())
    }

    pub(crate) fn may_auto_create(&self, session: &Session, topic: &str) -> bool {
        let (topic, may_create) = (Resource::Topic(topic), |resource| {
            self.authorize(session, Operation::Create, resource)
        });
        self.authorize(session, Operation::Describe, topic)
            && (may_create(Resource::Cluster) || may_create(topic))
    }
}
