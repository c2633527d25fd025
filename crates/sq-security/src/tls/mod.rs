//! TLS for client listeners, peer connections and the CLI.
//!
//! Rules:
//! - A new certificate check fails `config check` and a reload, never a start. An upgrade must not stop a broker that ran.

mod acceptor;
mod buffered;
mod certificate;
mod chain;
mod connector;
mod errors;
mod expiry;
mod identity;
mod loaded;
mod material;
mod network;
mod p521;
mod reload;
mod store;
mod subject;
#[cfg(test)]
mod tests;
mod trust;
mod usage;

use std::sync::Arc;

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

pub use acceptor::{Acceptor, HANDSHAKE_TIMEOUT, ServerStream};
pub use connector::{ClientStream, Connector, WeakConnector};
pub use errors::{explain, is_disconnect};
pub use expiry::Expiry;
pub use loaded::check_files;
pub use material::{Material, Passwords, Source, system_ca_bundle};
pub use network::TlsNetwork;
pub use subject::client_subject;
pub use usage::{Port, Usage};

/// rustls reads 4 KiB at a time, which would take four system calls per record.
const READ_BUFFER_BYTES: usize = 64 << 10;

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but SCRAM already uses it and it builds quickly"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

/// The `keystore` fuzz target.
#[cfg(any(test, fuzzing))]
pub fn fuzz(bytes: &[u8]) {
    let passwords = [sq_config::Secret::new("store-secret")];
    // Without a password, no digest stops a changed file early.
    for given in [&[], passwords.as_slice()] {
        let store = store::Store::decode(bytes, given).unwrap_or_default();
        for der in &store.certificates {
            let leaf = chain::Leaf::new(der).parsed;
            drop(leaf.map(|leaf| (leaf.has_common_name("a.b.c"), Expiry::new("own", &leaf))));
        }
        for key in store
            .keys
            .iter()
            .flat_map(|(key, _)| key.decrypt(&passwords))
        {
            drop(identity::Identity::new(&key, &store.certificates));
        }
    }
}
