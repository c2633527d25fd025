//! The identity of a client connection.

use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use super::acl::Subject;
use super::users::Grant;

/// An identity in Kafka's form, such as `User:checkout`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal(Arc<str>);

impl Principal {
    /// The principal of a SASL user name or a certificate subject.
    pub fn user(name: &str) -> Self {
        Self(format!("User:{name}").into())
    }

    /// The principal of a client that has not authenticated.
    pub fn anonymous() -> Self {
        Self::user("ANONYMOUS")
    }

    /// The name that it was made [from](Self::user).
    pub fn name(&self) -> &str {
        self.0.strip_prefix("User:").unwrap_or(&self.0)
    }

    /// The principal as ACLs spell it.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.escape_debug().fmt(f)
    }
}

/// Who a client is and how it reached the broker.
#[derive(Clone, Debug)]
pub struct Session {
    /// The name of the listener; `None` for the default listener.
    pub listener: Option<Arc<str>>,
    /// Whether the client must complete SASL before any other request.
    pub requires_sasl: bool,
    /// The client address.
    pub peer: SocketAddr,
    /// Anonymous or from the client's certificate, until SASL replaces it.
    pub principal: Principal,
    /// The principals of the groups that the last login named.
    groups: Option<Arc<[String]>>,
    /// That of the first request. Clones share it, so it outlasts the login.
    client_id: Arc<OnceLock<String>>,
}

impl Session {
    pub fn subject(&self) -> Subject<'_> {
        Subject {
            groups: self.groups.as_deref().unwrap_or_default(),
            ..Subject::user(self.principal.as_str(), self.peer.ip())
        }
    }

    /// Takes the user and the groups of a SASL login.
    pub fn log_in(&mut self, grant: &Grant) {
        self.principal = Principal::user(&grant.user);
        self.groups.clone_from(&grant.groups);
    }

    pub fn client_id(&self) -> &str {
        self.client_id.get().map_or("", String::as_str)
    }

    pub fn set_client_id(&self, id: &str) {
        self.client_id.get_or_init(|| sq_util::quote::quote(id));
    }

    /// An anonymous session on the default listener.
    pub fn anonymous(peer: SocketAddr) -> Self {
        Self {
            listener: None,
            requires_sasl: false,
            peer,
            principal: Principal::anonymous(),
            groups: None,
            client_id: Arc::default(),
        }
    }
}
