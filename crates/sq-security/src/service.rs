//! A broker's authentication and authorization state.

use std::collections::BTreeSet;
use std::hash::Hash;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sq_config::{Mechanism, Secret, SecuritySettings};
use sq_meta::{AccessControl, Credential, MetaState};
use sq_sim::{Clock, FileSystem};
use sq_util::atomic_file;
use tokio::sync::watch;

use super::acl::{Operation, Policy, Resource};
use super::audit::{Limit, audit_resource};
use super::oauth::{Identity, Issuer, KeyStatus, TokenError};
use super::sasl::scram::ScramHash;
use super::sasl::{SaslError, password_from_file};
use super::session::{Principal, Session};
use super::tls::{Acceptor, Expiry};
use super::users::{BootstrapUser, Grant, Users};

/// Slows down clients that retry a wrong password. Kafka's `connection.failed.authentication.delay.ms`.
const FAILED_LOGIN_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub struct Security {
    acceptors: parking_lot::Mutex<Vec<Acceptor>>,
    state: watch::Receiver<Arc<MetaState>>,
    /// Signals changes of users and ACLs, so that rolls do not wake every connection. Started on first use.
    access_changes: OnceLock<watch::Receiver<()>>,
    /// `None` if authorization is off.
    super_users: Option<Arc<BTreeSet<String>>>,
    users: Users,
    issuer: Option<Arc<Issuer>>,
    /// The principals that no token may name.
    reserved: BTreeSet<String>,
    clock: Arc<dyn Clock>,
    logins: Limit,
    failed_logins: Events,
    denials: Events,
    failed_changes: Events,
}

/// What logins are checked against, besides the stored users.
#[derive(Clone, Debug, Default)]
pub struct Secrets {
    pub bootstrap_password: Option<Secret>,
    pub issuer: Option<Arc<Issuer>>,
}

#[derive(Debug, Default)]
struct Events {
    count: AtomicU64,
    log: Limit,
}

impl Events {
    /// Counts an event. Returns the suppressed count if it should be logged.
    fn record(
        &self,
        event: impl Hash,
        events: &'static str,
        clock: &Arc<dyn Clock>,
    ) -> Option<u64> {
        self.count.fetch_add(1, Relaxed);
        self.log.admit(event, events, clock)
    }
}

pub async fn read_password(fs: &dyn FileSystem, path: &Path) -> io::Result<Secret> {
    let content = atomic_file::read_whole(fs, path, 8 << 10).await?;
    let content = content.ok_or_else(|| io::Error::other("the password file does not exist"))?;
    Ok(Secret::new(password_from_file(&content)?))
}

fn watch_access(
    mut state: watch::Receiver<Arc<MetaState>>,
    clock: &Arc<dyn Clock>,
) -> watch::Receiver<()> {
    let (sender, changes) = watch::channel(());
    // Weak, or each change would have to copy what it changes.
    let seen = Arc::downgrade(state.borrow_and_update().access());
    sq_sim::task::spawn(sq_sim::task::restarting(
        clock,
        "access_changes",
        move || {
            let (mut state, mut seen, sender) = (state.clone(), seen.clone(), sender.clone());
            async move {
                while state.changed().await.is_ok() {
                    let access = Arc::downgrade(state.borrow_and_update().access());
                    if !access.ptr_eq(&seen) && sender.send(()).is_err() {
                        return;
                    }
                    seen = access;
                }
            }
        },
    ));
    changes
}

impl Security {
    pub fn new(
        settings: &SecuritySettings,
        Secrets {
            bootstrap_password,
            issuer,
        }: Secrets,
        cluster_id: &str,
        state: watch::Receiver<Arc<MetaState>>,
        clock: Arc<dyn Clock>,
    ) -> Arc<Self> {
        let bootstrap = bootstrap_password.map(|password| BootstrapUser {
            name: settings.bootstrap_user.clone(),
            password,
        });
        let mut super_users: BTreeSet<_> = settings.super_users.iter().cloned().collect();
        super_users.extend(
            bootstrap
                .as_ref()
                .map(|user| Principal::user(&user.name).as_str().to_owned()),
        );
        let mut reserved = super_users.clone();
        if settings.oauth.allow_super_users {
            reserved.clear();
        }
        // The bootstrap user is a super user on other brokers, also if this one lacks its password.
        let names = [settings.bootstrap_user.as_str(), "ANONYMOUS", "*"];
        reserved.extend(names.map(|name| Principal::user(name).as_str().to_owned()));
        if settings.authorization && super_users.is_empty() {
            tracing::warn!(
                "authorization is on without a super user; set security.super_users or security.bootstrap_password_file"
            );
        }
        if !settings.authorization && state.borrow().access().acls().next().is_some() {
            tracing::warn!(
                "the stored ACLs are NOT enforced: every client of this broker has full access; set security.authorization = true"
            );
        }
        Arc::new(Self {
            state,
            acceptors: Vec::new().into(),
            access_changes: OnceLock::new(),
            super_users: settings.authorization.then(|| Arc::new(super_users)),
            users: Users::new(bootstrap, cluster_id),
            issuer,
            reserved,
            clock,
            logins: Limit::default(),
            failed_logins: Events::default(),
            denials: Events::default(),
            failed_changes: Events::default(),
        })
    }

    pub fn access(&self) -> Arc<AccessControl> {
        Arc::clone(self.state.borrow().access())
    }

    /// `None` if authorization is off.
    pub fn policy(&self) -> Option<Policy> {
        let super_users = self.super_users.clone()?;
        Some(Policy {
            access: self.access(),
            super_users,
        })
    }

    /// The grant that a SCRAM login has yet to prove.
    pub async fn claim(&self, address: IpAddr, user: &str, mechanism: Mechanism) -> Grant {
        self.users
            .claim(&self.access(), (address, user), mechanism)
            .await
    }

    /// Returns a grant if the password is right.
    pub async fn verify(&self, address: IpAddr, user: &str, password: &str) -> Option<Grant> {
        self.users
            .verify(&self.access(), (address, user), password)
            .await
    }

    /// Returns a grant, and the time until it expires, if the token is valid.
    pub async fn verify_token(
        &self,
        address: IpAddr,
        token: &str,
    ) -> Result<(Grant, Duration), TokenError> {
        let issuer = self.issuer.as_ref().ok_or(TokenError::NoKeys)?;
        let Identity {
            user,
            groups,
            lifetime,
        } = issuer.verify(token, address).await?;
        if self.reserved.contains(Principal::user(&user).as_str()) {
            return Err(TokenError::Invalid(SaslError::new(
                "the token names a super user or a reserved name; see security.oauth.allow_super_users",
            )));
        }
        Ok((Grant::of_token(user, &groups), lifetime))
    }

    /// `None` without an issuer.
    pub fn key_status(&self) -> Option<KeyStatus> {
        Some(self.issuer.as_ref()?.status())
    }

    /// The CAs of the issuer's URL.
    pub fn issuer_expiries(&self) -> Vec<Expiry> {
        self.issuer
            .as_ref()
            .map_or_default(|issuer| issuer.expiries())
    }

    /// Records ports that use TLS, for the metrics.
    pub fn add_acceptors(&self, acceptors: impl IntoIterator<Item = Acceptor>) {
        self.acceptors.lock().extend(acceptors);
    }

    pub fn acceptors(&self) -> Vec<Acceptor> {
        self.acceptors.lock().clone()
    }

    /// False once the user is deleted or has a new password.
    pub fn is_current(&self, grant: &Grant) -> bool {
        self.users.is_current(&self.access(), grant)
    }

    /// Waits until a grant is no longer [current](Self::is_current).
    pub async fn revoked(&self, grant: &Grant) {
        let start = || watch_access(self.state.clone(), &self.clock);
        let mut changes = self.access_changes.get_or_init(start).clone();
        while self.is_current(grant) {
            if changes.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Logs that the session's principal has logged in by `method`.
    pub fn record_login(&self, session: &Session, method: &str) {
        let event = (session.principal.as_str(), session.peer.ip(), method);
        if let Some(left_out) = self.logins.admit(event, "logins", &self.clock) {
            crate::audit!(info, session, "ok", "logged in", method, left_out);
        }
    }

    /// Whether `credential` has the bootstrap password.
    pub async fn has_bootstrap_password(
        &self,
        claimant: (IpAddr, &str),
        hash: ScramHash,
        credential: &Credential,
    ) -> bool {
        self.users
            .has_bootstrap_password(claimant, hash, credential)
            .await
    }

    pub fn is_bootstrap_user(&self, user: &str) -> bool {
        self.users.bootstrap_named(user).is_some()
    }

    /// Counts, logs and delays a failed login.
    pub async fn login_failed(&self, session: &Session, user: &str, error: SaslError) {
        // An unknown name may be a password that was typed into the wrong field.
        let user = if self.users.exists(&self.access(), user) {
            user
        } else {
            "(unknown)"
        };
        let event = (session.peer.ip(), user);
        if let Some(left_out) = self
            .failed_logins
            .record(event, "failed logins", &self.clock)
        {
            crate::audit!(
                warn,
                session,
                "denied",
                "authentication failed",
                user,
                error = error.to_string(),
                left_out
            );
        }
        self.clock.sleep(FAILED_LOGIN_DELAY).await;
    }

    pub fn record_denial(&self, session: &Session, operation: Operation, resource: Resource<'_>) {
        let (kind, name) = resource.type_and_name();
        let client = (session.principal.as_str(), session.peer.ip());
        let event = (client, operation as i8, kind as i8, name);
        let resource = || audit_resource(kind.audit_name(), name);
        if let Some(left_out) = self.denials.record(event, "denied requests", &self.clock) {
            crate::audit!(
                warn,
                session,
                "denied",
                "access denied",
                resource = resource(),
                ?operation,
                left_out
            );
        } else {
            tracing::debug!(by = session.principal.as_str(),
                peer = %session.peer, resource = resource(), ?operation, "access denied");
        }
    }

    /// If a change that has failed gets an audit line, returns how many were left out before it.
    pub fn admit_failure(&self, event: impl Hash) -> Option<u64> {
        self.failed_changes
            .record(event, "failed changes", &self.clock)
    }

    pub fn failed_logins(&self) -> u64 {
        self.failed_logins.count.load(Relaxed)
    }

    pub fn denials(&self) -> u64 {
        self.denials.count.load(Relaxed)
    }
}
