//! The certificates that one port of a broker uses at one time.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use sq_config::{ClientAuth, TlsFiles};
use sq_macros::boxed;
use sq_sim::FileSystem;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::UnixTime;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::sign::SingleCertAndKey;
use webpki::KeyUsage;

use super::identity::{Identities, Identity};
use super::trust::Trust;
use super::usage::Flaws;
use super::{Connector, Expiry, Material, Port, Usage};

/// The threshold of the alert `SqCertificateExpiring`.
const WARNING_DAYS: u64 = 14;

const UNVERIFIED: &str = "clients that trust only tls.ca_file will reject the certificate; unless they have other CAs, \
    check its issuer and that the file includes any intermediates";
const NO_INTERMEDIATE: &str =
    "it lacks the intermediate that the previous file had; append the issuer's certificate";
const OTHER_CA: &str = "tls.ca_file verified the previous certificate, but not this one; append any intermediates, or \
    restart the broker once the clients trust the new CA";

#[derive(Debug)]
pub(super) struct Loaded {
    /// Each has its own session cache, so no session outlives the CA that allowed it.
    pub(super) server: Arc<ServerConfig>,
    /// With the same key and CAs, if the port has CAs.
    pub(super) connector: Option<Connector>,
    identity: Arc<Identities>,
    trust: Option<Arc<Trust>>,
    flaws: Flaws,
    /// What deserves a warning, but may be intended.
    doubts: Vec<String>,
    file: String,
    is_for_clients: bool,
    /// Whether the CA file verifies a certificate for clients. `None` without such a file.
    is_verified: Option<bool>,
}

impl Loaded {
    /// Of several keys, takes the one that suits `usage` best, and then the one that lasts longest.
    pub(super) fn new(material: &Material, usage: &Usage, now_ms: u64) -> io::Result<Self> {
        let (identities, file) = (material.identities(now_ms)?, material.cert_name());
        let trust = match usage.client_auth {
            ClientAuth::None => None,
            ClientAuth::Requested => Some(Arc::new(Trust::new(material)?.or_anonymous())),
            ClientAuth::Required => Some(Arc::new(Trust::new(material)?)),
        };
        let rated = identities
            .into_iter()
            .map(|i| (usage.flaws(&i, trust.as_deref(), now_ms), i));
        let best = rated.min_by_key(|(flaws, i)| {
            (
                flaws.len(),
                i.leaf.is_self_issued(),
                Reverse(i.leaf.not_after()),
            )
        });
        let (flaws, identity) = best.ok_or_else(|| {
            let section = &usage.section;
            io::Error::other(format!(
                "{file}: contains no private key; set {section}.cert_file to the key store"
            ))
        })?;
        let verifier = match &trust {
            None => WebPkiClientVerifier::no_client_auth(),
            Some(trust) => Arc::clone(trust) as _,
        };
        let server = ServerConfig::builder_with_provider(super::provider())
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(&identity.pair))));
        // A separate copy, because a listener without client certificates has none.
        let cas = (usage.port != Port::Peer).then(|| Trust::new(material));
        let is_verified = cas
            .and_then(Result::ok)
            .map(|cas| verifies(&cas, &identity, now_ms));
        let mut doubts = Vec::from_iter(expiry_warning(&identity, now_ms));
        doubts.extend(
            (is_verified == Some(false) && flaws.is_empty()).then(|| UNVERIFIED.to_owned()),
        );
        let identity = Arc::new(Identities(vec![identity]));
        let connector = trust
            .clone()
            .map(|trust| Connector::with(trust, Arc::clone(&identity)));
        Ok(Self {
            server: Arc::new(server),
            connector: connector.transpose()?,
            identity,
            trust,
            flaws,
            doubts,
            is_verified,
            is_for_clients: usage.port != Port::Peer,
            file,
        })
    }

    /// A flaw that the working certificate has too must not hold up its renewal, and nothing is worse than an expired one.
    pub(super) fn check_replaces(&self, working: &Self, now_ms: u64) -> io::Result<()> {
        if working
            .identity
            .0
            .iter()
            .any(|i| i.leaf.check_validity(now_ms).is_err())
        {
            return Ok(());
        }
        let new = self
            .flaws
            .iter()
            .filter(|(flaw, _)| !working.flaws.contains_key(flaw));
        let mut new: Vec<_> = new.map(|(_, text)| text.as_str()).collect();
        // A change of the CA file alone must apply, since it may shut clients out on purpose.
        if let ([renewed], [old]) = (&*self.identity.0, &*working.identity.0)
            && self.is_for_clients
            && new.is_empty()
            && renewed.pair.cert != old.pair.cert
        {
            if renewed.lacks_intermediate_of(old) {
                new.push(NO_INTERMEDIATE);
            } else if (working.is_verified, self.is_verified) == (Some(true), Some(false)) {
                new.push(OTHER_CA);
            }
        }
        if new.is_empty() {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "{}: {}",
            self.file,
            new.join(". Also, ")
        )))
    }

    pub(super) fn warn(&self) {
        for text in self.flaws.values().chain(&self.doubts) {
            tracing::warn!("{}: {text}", self.file);
        }
    }

    pub(super) fn expiries(&self) -> Vec<Expiry> {
        Expiry::list(&self.identity.0, self.trust.as_deref())
    }
}

fn verifies(trust: &Trust, identity: &Identity, now_ms: u64) -> bool {
    let now = UnixTime::since_unix_epoch(Duration::from_millis(now_ms));
    let chain = identity.pair.cert.split_first();
    chain.is_some_and(|(leaf, rest)| {
        trust
            .verify(leaf, rest, KeyUsage::server_auth(), None, now)
            .is_ok()
    })
}

fn expiry_warning(identity: &Identity, now_ms: u64) -> Option<String> {
    let end = identity.leaf.fields().validity().not_after;
    let is_near = identity.leaf.not_after() < now_ms / 1000 + WARNING_DAYS * 24 * 60 * 60;
    is_near.then(|| format!("the certificate expires at {end}; renew it"))
}

/// For `sq config check`. Fails where a start would, and returns why peers or clients would reject the certificate.
#[boxed]
pub async fn check_files(
    fs: &dyn FileSystem,
    files: &TlsFiles,
    usages: &[Usage],
    now_ms: u64,
) -> io::Result<BTreeSet<String>> {
    let material = Material::read(
        fs,
        files,
        usages.first().map_or("tls", |usage| &usage.section),
    )
    .await?;
    if files.ca_file.is_some() {
        Trust::new(&material)?;
    }
    material.identities(now_ms)?;
    let (mut flaws, mut doubts) = (BTreeSet::new(), BTreeSet::new());
    for usage in usages {
        let loaded = Loaded::new(&material, usage, now_ms)?;
        flaws.extend(
            loaded
                .flaws
                .values()
                .map(|text| format!("{}: {text}", loaded.file)),
        );
        doubts.extend(loaded.doubts);
    }
    for text in doubts {
        tracing::warn!("{}: {text}", material.cert_name());
    }
    Ok(flaws)
}
