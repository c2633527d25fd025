//! TLS for client listeners, peer connections and the CLI.

mod acceptor;
mod buffered;
mod connector;
mod errors;
mod network;
mod pem;
mod reload;
mod subject;
#[cfg(test)]
mod tests;
mod trust;

use std::sync::Arc;

use tokio_rustls::rustls::crypto::{CryptoProvider, ring};

pub use acceptor::{Acceptor, HANDSHAKE_TIMEOUT, ServerStream};
pub use connector::{ClientStream, Connector};
pub use errors::{explain, is_disconnect};
pub use network::TlsNetwork;
pub use pem::{PemFiles, PemSource, system_ca_bundle};
pub use subject::client_subject;

/// rustls reads 4 KiB at a time, which would take four system calls per record.
const READ_BUFFER_BYTES: usize = 64 << 10;

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but SCRAM already uses it and it builds quickly"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}
