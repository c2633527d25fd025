//! Finds the reasons for which peers or clients would reject a broker's certificate.

use std::collections::BTreeMap;
use std::time::Duration;

use sq_config::{ClientAuth, ListenerConfig, ListenerSettings};
use tokio_rustls::rustls::pki_types::{ServerName, UnixTime};
use tokio_rustls::rustls::{CertificateError, Error};
use webpki::KeyUsage;
use x509_cert::der::oid::db::rfc5280::ID_KP_SERVER_AUTH;

use super::certificate::{Certificate, path_from};
use super::chain::Leaf;
use super::errors::describe;
use super::identity::Identity;
use super::trust::Trust;

/// What a broker presents a certificate for.
#[derive(Clone, Debug)]
pub struct Usage {
    pub port: Port,
    /// The name that the other side connects to, if it is known.
    pub host: Option<String>,
    pub client_auth: ClientAuth,
    /// The prefix of its certificate's settings.
    pub section: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Port {
    Listener(String),
    Http,
    Peer,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Flaw {
    Host,
    Purpose,
    KeyUsage,
    Chain,
}

/// Each with its cause and remedy.
pub(super) type Flaws = BTreeMap<Flaw, String>;

impl Usage {
    pub fn listener(listener: &ListenerConfig, all: &ListenerSettings) -> Self {
        Self {
            port: Port::Listener(listener.name.clone()),
            host: (!all.allow_other_hosts).then(|| listener.advertised.socket_host().to_owned()),
            client_auth: listener.client_auth,
            section: if all.has_own_certificate(&listener.name) {
                format!("tls.listener.{}", listener.name)
            } else {
                "tls".to_owned()
            },
        }
    }

    /// The HTTP port advertises no host, so it follows the first TLS listener that has the same certificate.
    pub fn http(all: &ListenerSettings) -> Self {
        let first = all
            .iter()
            .find(|l| l.protocol.uses_tls() && !all.has_own_certificate(&l.name));
        Self {
            port: Port::Http,
            host: first.and_then(|listener| Self::listener(&listener, all).host),
            client_auth: ClientAuth::None,
            section: "tls".to_owned(),
        }
    }

    pub fn peer(host: Option<String>) -> Self {
        Self {
            port: Port::Peer,
            host,
            client_auth: ClientAuth::Required,
            section: "cluster.tls".to_owned(),
        }
    }

    pub(super) fn flaws(&self, identity: &Identity, trust: Option<&Trust>, now_ms: u64) -> Flaws {
        let mut flaws = match trust.filter(|_| self.port == Port::Peer) {
            Some(trust) => for_peers(identity, trust, now_ms),
            None => for_clients(identity, now_ms),
        };
        if let (Some(host), Some(leaf)) = (&self.host, identity.pair.cert.first())
            && let Ok(name) = ServerName::try_from(host.as_str())
            && Leaf::new(leaf).verify_name(&name).is_err()
        {
            let kind = if matches!(name, ServerName::IpAddress(_)) {
                "IP"
            } else {
                "DNS"
            };
            let otherwise = match self.port {
                Port::Peer => "set cluster.peer_advertise to a host that it names",
                _ => "set tls.allow_other_hosts = true if all clients skip the host name check",
            };
            let text = format!(
                "the certificate does not name the advertised host {host}; reissue it with \
                 {kind}:{host} in subjectAltName, or {otherwise}"
            );
            flaws.insert(Flaw::Host, text);
        }
        flaws
    }
}

/// Verifies it in both directions, as a peer with the same CA file would.
fn for_peers(identity: &Identity, trust: &Trust, now_ms: u64) -> Flaws {
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
    let usages = [KeyUsage::server_auth(), KeyUsage::client_auth()].into_iter();
    let flaws = usages.filter_map(|usage| {
        let (leaf, intermediates) = identity.pair.cert.split_first()?;
        Some(match trust.verify(leaf, intermediates, usage, None, now).err()? {
            Error::InvalidCertificate(CertificateError::InvalidPurpose) => {
                let text = "brokers connect to each other in both directions, which the certificate or its CA \
                    does not allow; reissue it with extendedKeyUsage=serverAuth,clientAuth";
                (Flaw::Purpose, text.to_owned())
            }
            error => (Flaw::Chain, format!("peers that trust {} would reject it: {}", trust.file, describe(&error))),
        })
    });
    flaws.collect()
}

/// The clients' CAs are unknown, so this checks only what the file itself shows.
fn for_clients(identity: &Identity, now_ms: u64) -> Flaws {
    let (mut flaws, chain) = (Flaws::new(), &identity.pair.cert);
    if !identity.leaf.allows(ID_KP_SERVER_AUTH) {
        let text =
            "the certificate is not for servers; reissue it with serverAuth in extendedKeyUsage";
        flaws.insert(Flaw::Purpose, text.to_owned());
    }
    // Java does not check this in a certificate that it trusts directly.
    if !identity.leaf.allows_signatures() && !identity.leaf.is_self_issued() {
        let text = "the certificate may not sign a handshake; reissue it with digitalSignature in keyUsage";
        flaws.insert(Flaw::KeyUsage, text.to_owned());
    }
    let path = chain.first().map_or_default(|leaf| path_from(leaf, chain));
    let issuers: Vec<_> = path
        .iter()
        .skip(1)
        .filter_map(|der| Certificate::parse(der))
        .collect();
    for issuer in issuers.iter().filter(|issuer| !issuer.is_self_issued()) {
        let name = issuer.subject();
        let is_renewal =
            |other: &Certificate| other.subject() == name && other.check_validity(now_ms).is_ok();
        if let Err(reason) = issuer.check_validity(now_ms)
            && !issuers.iter().any(is_renewal)
        {
            flaws.insert(Flaw::Chain, format!("the intermediate {name}: {reason}"));
        }
    }
    flaws
}
