//! Looks up credentials and verifies passwords without revealing which users exist.

use std::sync::Arc;

use parking_lot::Mutex;
use sq_config::{Mechanism, Secret};
use sq_meta::{AccessControl, Credential};
use subtle::ConstantTimeEq;

use super::sasl::scram::{DEFAULT_ITERATIONS, ScramHash};
use super::verifiers::{Claimant, Verifiers};

/// An administrator that is defined by the broker's settings instead of the metadata log.
#[derive(Debug)]
pub(super) struct BootstrapUser {
    pub(super) name: String,
    pub(super) password: Secret,
}

/// A user's claim to access, and the credential that must prove it. It lapses when that credential is replaced.
#[derive(Clone, Debug)]
pub struct Grant {
    pub user: String,
    pub mechanism: Mechanism,
    /// A decoy that no password matches, if the user is unknown. Empty for a token.
    pub credential: Credential,
    /// The principals of a token's groups.
    pub(super) groups: Option<Arc<[String]>>,
}

impl Grant {
    pub(super) fn of_token(user: String, groups: &[String]) -> Self {
        let groups = groups.iter().map(|name| format!("Group:{name}"));
        let credential = Credential {
            iterations: 0,
            salt: Vec::new(),
            stored_key: Vec::new(),
            server_key: Vec::new(),
        };
        Self {
            user,
            mechanism: Mechanism::OAuthBearer,
            groups: Some(groups.collect()),
            credential,
        }
    }
}

#[derive(Debug)]
pub(super) struct Users {
    bootstrap: Option<BootstrapUser>,
    /// Cached, so that the bootstrap user is answered as fast as any other.
    bootstrap_credentials: Mutex<Vec<Credential>>,
    cluster_id: String,
    verifiers: Verifiers,
}

impl Users {
    pub(super) fn new(bootstrap: Option<BootstrapUser>, cluster_id: &str) -> Self {
        Self {
            bootstrap,
            bootstrap_credentials: Mutex::default(),
            cluster_id: cluster_id.to_owned(),
            verifiers: Verifiers::default(),
        }
    }

    pub(super) fn exists(&self, access: &AccessControl, user: &str) -> bool {
        self.bootstrap_named(user).is_some() || strongest_hash(access, user).is_some()
    }

    pub(super) async fn has_bootstrap_password(
        &self,
        claimant @ (_, user): Claimant<'_>,
        hash: ScramHash,
        credential: &Credential,
    ) -> bool {
        let Some(bootstrap) = self.bootstrap_named(user) else {
            return false;
        };
        let derived = self.derive(claimant, hash, bootstrap.password.expose(), credential);
        derived.await.as_ref() == Some(credential)
    }

    pub(super) fn bootstrap_named(&self, user: &str) -> Option<&BootstrapUser> {
        self.bootstrap
            .as_ref()
            .filter(|bootstrap| bootstrap.name == user)
    }

    /// The grant that a login has yet to prove.
    pub(super) async fn claim(
        &self,
        access: &AccessControl,
        claimant @ (_, user): Claimant<'_>,
        mechanism: Mechanism,
    ) -> Grant {
        Grant {
            user: user.to_owned(),
            mechanism,
            groups: None,
            credential: self
                .credential(access, claimant, hash_of(access, user, mechanism))
                .await,
        }
    }

    /// Whether the same login would be checked against the same credential now.
    pub(super) fn is_current(&self, access: &AccessControl, grant: &Grant) -> bool {
        let Grant {
            user,
            mechanism,
            credential,
            ..
        } = grant;
        *mechanism == Mechanism::OAuthBearer
            || self.bootstrap_named(user).is_some()
            || stored(access, user, hash_of(access, user, *mechanism)) == Some(credential)
    }

    /// The user's credential, or a decoy that no password matches.
    async fn credential(
        &self,
        access: &AccessControl,
        claimant @ (_, user): Claimant<'_>,
        hash: ScramHash,
    ) -> Credential {
        let decoy = self.decoy(access, user, hash);
        let Some(bootstrap) = self.bootstrap_named(user) else {
            return stored(access, user, hash).cloned().unwrap_or(decoy);
        };
        let cached = self
            .bootstrap_credentials
            .lock()
            .iter()
            .find(|c| c.salt == decoy.salt)
            .cloned();
        if let Some(credential) = cached {
            return credential;
        }
        let password = bootstrap.password.expose();
        let Some(credential) = self.derive(claimant, hash, password, &decoy).await else {
            return decoy;
        };
        let mut cache = self.bootstrap_credentials.lock();
        if !cache.contains(&credential) {
            cache.push(credential.clone());
        }
        credential
    }

    /// Like a real salt, a decoy's is the same on every broker and after a restart.
    fn decoy(&self, access: &AccessControl, user: &str, hash: ScramHash) -> Credential {
        // The key is set with the first stored user. Until then there is nobody to hide.
        let key = access.decoy_key().map_or(0, |key| key.0).to_be_bytes();
        let subject = format!("{}/{}/{user}", self.cluster_id, hash as i8);
        Credential {
            iterations: DEFAULT_ITERATIONS,
            salt: ScramHash::Sha256.hmac(&key, &subject),
            stored_key: vec![0; hash.output_bytes()],
            server_key: Vec::new(),
        }
    }

    pub(super) async fn verify(
        &self,
        access: &AccessControl,
        claimant @ (_, user): Claimant<'_>,
        password: &str,
    ) -> Option<Grant> {
        let grant = self.claim(access, claimant, Mechanism::Plain).await;
        let (hash, expected) = (hash_of(access, user, grant.mechanism), &grant.credential);
        let _attempt = self.verifiers.attempts.enter((claimant, password)).await;
        let derived = self.derive(claimant, hash, password, expected).await?;
        bool::from(derived.stored_key.ct_eq(&expected.stored_key)).then_some(grant)
    }

    /// Hashes a password with the parameters of `like`. `None` if the runtime is stopping.
    async fn derive(
        &self,
        claimant: Claimant<'_>,
        hash: ScramHash,
        password: &str,
        like: &Credential,
    ) -> Option<Credential> {
        let (password, salt, iterations) =
            (password.to_owned(), like.salt.clone(), like.iterations);
        let job = move || {
            hash.credential(
                &hash.salted_password(&password, &salt, iterations),
                &salt,
                iterations,
            )
        };
        self.verifiers.run(claimant, job).await
    }
}

pub fn stored<'a>(
    access: &'a AccessControl,
    user: &str,
    hash: ScramHash,
) -> Option<&'a Credential> {
    access.credentials().get(&(user.to_owned(), hash as i8))
}

/// The hash of the credential that a mechanism checks.
fn hash_of(access: &AccessControl, user: &str, mechanism: Mechanism) -> ScramHash {
    let hash = ScramHash::of(mechanism).or_else(|| strongest_hash(access, user));
    hash.unwrap_or(ScramHash::Sha512)
}

fn strongest_hash(access: &AccessControl, user: &str) -> Option<ScramHash> {
    ScramHash::ALL
        .into_iter()
        .rfind(|hash| stored(access, user, *hash).is_some())
}
