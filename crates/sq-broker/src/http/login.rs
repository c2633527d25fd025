//! HTTP authentication with the broker's users, and authorization with its ACLs.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use axum::http::header::{AUTHORIZATION, HeaderMap};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use ring::rand::{SystemRandom, generate};
use sq_coordinator::group::GroupSummary;
use sq_protocol::admin::lag::GroupLag;
use sq_security::{Grant, Operation, Principal, Resource, Session};
use sq_sim::Instant;
use subtle::ConstantTimeEq;

use crate::broker::Broker;

const MAX_LOGINS_PER_USER: usize = 32;
const LOGIN_LIFETIME: Duration = Duration::from_hours(12);

/// The sender of an HTTP request.
pub(super) struct Viewer<'a> {
    broker: &'a Broker,
    session: Session,
    pub(super) user: Option<String>,
}

impl Viewer<'_> {
    pub(super) fn sees_cluster(&self) -> bool {
        self.sees(Resource::Cluster)
    }

    pub(super) fn sees_topic(&self, name: &str) -> bool {
        self.sees(Resource::Topic(name))
    }

    pub(super) fn sees_group(&self, id: &str) -> bool {
        self.sees(Resource::Group(id))
    }

    /// Removes the offsets and assignments of hidden topics. Returns whether the group itself is visible.
    pub(super) fn filter_group(&self, group: &mut GroupSummary) -> bool {
        group.retain_topics(|topic| self.sees_topic(topic));
        self.sees_group(&group.id)
    }

    /// Like [`filter_group`](Self::filter_group).
    pub(super) fn filter_lag(&self, group: &mut GroupLag) -> bool {
        group.topics.retain(|topic, _| self.sees_topic(topic));
        self.sees_group(&group.id)
    }

    /// Whether the topic's records may be read. Logs and counts a denial, as a fetch does.
    pub(super) fn check_read(&self, topic: &str) -> bool {
        let (operation, resource) = (Operation::Read, Resource::Topic(topic));
        let is_allowed = self.may(operation, resource);
        if !is_allowed {
            let security = &self.broker.security;
            security.record_denial(&self.session, operation, resource);
        }
        is_allowed
    }

    pub(super) fn sees(&self, resource: Resource<'_>) -> bool {
        self.may(Operation::Describe, resource)
    }

    pub(super) fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        self.broker.authorize(&self.session, operation, resource)
    }
}

/// Console logins, oldest first.
#[derive(Default)]
pub(super) struct Logins(Mutex<VecDeque<Login>>);

struct Login {
    token: String,
    grant: Grant,
    expires_at: Instant,
}

impl Login {
    fn has_token(&self, token: &str) -> bool {
        self.token.as_bytes().ct_eq(token.as_bytes()).into()
    }
}

impl Logins {
    /// Authenticates a request by its bearer token or its password.
    pub(super) async fn viewer<'a>(
        &self,
        broker: &'a Broker,
        headers: &HeaderMap,
        peer: SocketAddr,
    ) -> Option<Viewer<'a>> {
        let user = if !broker.settings.is_secured() {
            None
        } else if let Some(token) = credentials(headers, "Bearer") {
            Some(self.user_of(broker, token)?)
        } else {
            let (user, password) = basic(headers)?;
            Some(broker.verify_password(&user, &password, peer).await?.user)
        };
        // Host ACLs apply to the current address, not that of the login.
        let mut session = Session::anonymous(peer);
        if let Some(user) = &user {
            session.principal = Principal::user(user);
        }
        Some(Viewer {
            broker,
            session,
            user,
        })
    }

    fn user_of(&self, broker: &Broker, token: &str) -> Option<String> {
        let logins = self.0.lock();
        let login = logins.iter().find(|login| login.has_token(token))?;
        let is_valid =
            broker.clock.now() < login.expires_at && broker.security.is_current(&login.grant);
        is_valid.then(|| login.grant.user.clone())
    }

    /// Exchanges a password for a bearer token, so that the page need not keep the password.
    pub(super) async fn log_in(
        &self,
        broker: &Broker,
        headers: &HeaderMap,
        peer: SocketAddr,
    ) -> Option<String> {
        let (user, password) = basic(headers)?;
        let grant = broker.verify_password(&user, &password, peer).await?;
        let token =
            BASE64_STANDARD.encode(generate::<[u8; 32]>(&SystemRandom::new()).ok()?.expose());
        let (now, mut logins) = (broker.clock.now(), self.0.lock());
        logins.retain(|login| now < login.expires_at);
        let mut own = logins
            .iter()
            .enumerate()
            .filter(|(_, login)| login.grant.user == user);
        if let Some((oldest, _)) = own.nth_back(MAX_LOGINS_PER_USER - 1) {
            logins.remove(oldest);
        }
        logins.push_back(Login {
            token: token.clone(),
            grant,
            expires_at: now + LOGIN_LIFETIME,
        });
        Some(token)
    }

    pub(super) fn log_out(&self, headers: &HeaderMap) {
        if let Some(token) = credentials(headers, "Bearer") {
            self.0.lock().retain(|login| !login.has_token(token));
        }
    }
}

fn credentials<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a str> {
    let (given, value) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    given.eq_ignore_ascii_case(scheme).then_some(value.trim())
}

fn basic(headers: &HeaderMap) -> Option<(String, String)> {
    let decoded = BASE64_STANDARD
        .decode(credentials(headers, "Basic")?)
        .ok()?;
    let (user, password) = str::from_utf8(&decoded).ok()?.split_once(':')?;
    Some((user.to_owned(), password.to_owned()))
}

#[cfg(test)]
mod tests {
    use sq_meta::AccessChange::SetCredential;
    use sq_security::sasl::scram::ScramHash::Sha512;
    use sq_sim::VirtualClock;

    use super::*;
    use crate::testing::{block_on, broker, disk};

    #[test]
    fn a_login_ends_with_its_password() {
        block_on(async {
            let (fs, clock) = (disk(1).await, VirtualClock::new());
            let (broker, logins) = (broker(&fs, &clock, |_| {}).await, Logins::default());
            // Admin clients choose the salt, and may keep it.
            let set = async |password: Option<&str>| {
                let salted = password.map(|text| Sha512.salted_password(text, b"salt", 1));
                let change = SetCredential {
                    user: "app".into(),
                    mechanism: Sha512 as i8,
                    credential: salted.map(|salted| Sha512.credential(&salted, b"salt", 1)),
                };
                let operation = sq_meta::Operation::ChangeAccess(vec![change]);
                broker.meta.propose(operation).await.unwrap();
            };
            set(Some("old")).await;
            for (password, next) in [("old", Some("new")), ("new", None)] {
                let basic = format!(
                    "Basic {}",
                    BASE64_STANDARD.encode(format!("app:{password}"))
                );
                let headers = HeaderMap::from_iter([(AUTHORIZATION, basic.parse().unwrap())]);
                let peer = ([127, 0, 0, 1], 1).into();
                let token = logins.log_in(&broker, &headers, peer).await.unwrap();
                assert_eq!(logins.user_of(&broker, &token).as_deref(), Some("app"));
                set(next).await;
                assert_eq!(logins.user_of(&broker, &token), None);
            }
        });
    }
}
