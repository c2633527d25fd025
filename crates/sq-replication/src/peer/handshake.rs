//! The connection handshake.
//!
//! ```text
//!   client → Hello       cluster id, both broker ids, its address, a nonce, a claim
//!   server → nonce
//!   client → proof       HMAC-SHA256 of "client", the hello and the server's nonce
//!   server → Verdict     a refusal if any, a claim, and the HMAC of "server", the same, and those two
//! ```
//!
//! Each message is `SQPR`, a 2-byte protocol version, a 2-byte length and a protobuf body. Without
//! a secret the key is empty. Encryption is left to the network.
//!
//! A secret may have fallback keys. The server answers with the key that the client used, and a
//! client whose key is refused connects again with the next one.
//!
//! A broker drops unknown fields before it checks a proof. So the client's [`Claim`] is appended to its
//! nonce, and the kind of a refusal has a proof of its own.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::BufMut;
use hmac::{Hmac, KeyInit, Mac};
use prost::Message;
use sha2::Sha256;
use sq_meta::BrokerId;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::refusal::{Kind, Refusal};
use super::{Claim, Local, PeerError, Process, UNASSIGNED};

/// The limit for connecting and completing the handshake.
pub(super) const TIMEOUT: Duration = Duration::from_secs(2);

const MAGIC: u32 = u32::from_be_bytes(*b"SQPR");
/// Never raised, so that versions can be mixed. New calls wait for the cluster's feature level.
const VERSION: u16 = 1;
const MAX_MESSAGE_BYTES: u16 = 2048;
const NONCE_LEN: usize = 32;

#[derive(Message)]
pub(super) struct Hello {
    #[prost(string, tag = "1")]
    pub(super) cluster_id: String,
    #[prost(uint32, tag = "2")]
    pub(super) from: u32,
    #[prost(uint32, tag = "3")]
    pub(super) to: u32,
    #[prost(bool, tag = "4")]
    pub(super) is_data: bool,
    #[prost(string, tag = "5")]
    pub(super) address: String,
    #[prost(bytes, tag = "6")]
    nonce: Vec<u8>,
}

impl Hello {
    pub(super) fn claim(&self) -> Option<Claim> {
        decode_claim(self.nonce.get(NONCE_LEN..)?)
    }
}

#[derive(Message)]
struct Verdict {
    #[prost(string, tag = "1")]
    refusal: String,
    #[prost(bytes, tag = "2")]
    proof: Vec<u8>,
    #[prost(bytes, tag = "3")]
    claim: Vec<u8>,
    /// An encoded [`Kind`]. Brokers up to version 0.1.3 send none.
    #[prost(bytes, tag = "4")]
    kind: Vec<u8>,
    #[prost(bytes, tag = "5")]
    kind_proof: Vec<u8>,
}

impl Verdict {
    fn cover_kind(&self, mac: Hmac<Sha256>) -> Hmac<Sha256> {
        mac.chain_update(&self.proof).chain_update(&self.kind)
    }

    fn sign(&mut self, key: &[u8], hello: &Hello, challenge: &[u8]) -> Result<(), PeerError> {
        let proof = self.cover(mac(key, "server", hello, challenge)?);
        self.proof = proof.finalize().into_bytes().to_vec();
        if !self.kind.is_empty() {
            let proof = self.cover_kind(mac(key, "kind", hello, challenge)?);
            self.kind_proof = proof.finalize().into_bytes().to_vec();
        }
        Ok(())
    }

    /// Checks the proofs, and returns the refusal if there is one.
    fn open(
        &self,
        key: &[u8],
        hello: &Hello,
        challenge: &[u8],
    ) -> Result<Option<Refusal>, PeerError> {
        let proof = self.cover(mac(key, "server", hello, challenge)?);
        proof
            .verify_slice(&self.proof)
            .map_err(|_| wrong_secret())?;
        let message = self.refusal.escape_debug().to_string();
        if self.kind.is_empty() {
            let kind = Kind::Older;
            return Ok((!message.is_empty()).then_some(Refusal { kind, message }));
        }
        let proof = self.cover_kind(mac(key, "kind", hello, challenge)?);
        proof
            .verify_slice(&self.kind_proof)
            .map_err(|_| wrong_secret())?;
        let kind = Kind::decode(&self.kind);
        Ok(Some(Refusal { kind, message }))
    }

    /// Adds the fields that the proof covers.
    fn cover(&self, mac: Hmac<Sha256>) -> Hmac<Sha256> {
        let mac = mac.chain_update(&self.refusal);
        match self.claim.len() as u64 {
            0 => mac,
            len => mac
                .chain_update(&self.claim)
                .chain_update(len.to_be_bytes()),
        }
    }
}

/// The server's authenticated answer.
pub(super) struct Reply {
    /// `None` if it accepts the connection. Escaped for the log.
    pub(super) refusal: Option<Refusal>,
    pub(super) claim: Option<Claim>,
}

/// Runs the client side.
pub(super) async fn initiate(
    local: &Local,
    key: &[u8],
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    to: BrokerId,
    is_data: bool,
) -> Result<Reply, PeerError> {
    let claim = local.gate.as_ref().map(|gate| gate.claim(to));
    let hello = Hello {
        cluster_id: local.cluster_id.clone(),
        from: local.id.0,
        to: to.0,
        is_data,
        address: local.address.clone(),
        nonce: [nonce(local), encode_claim(claim)].concat(),
    };
    write(stream, &hello).await?;
    let challenge: Vec<u8> = read(stream).await?;
    let proof = mac(key, "client", &hello, &challenge)?;
    write(stream, &proof.finalize().into_bytes().to_vec()).await?;
    let verdict: Verdict = read(stream).await?;
    let refusal = verdict.open(key, &hello, &challenge)?;
    let claim = decode_claim(&verdict.claim);
    // A peer in another cluster claims nothing. A process with this broker's own id is no witness.
    if let Some((gate, claim)) = local.gate.as_ref().zip(claim)
        && claim.from != local.id.0
    {
        gate.admit(claim).map_err(PeerError::Refused)?;
    }
    Ok(Reply { refusal, claim })
}

/// Runs a member's server side. Returns the authenticated hello and the process that sent it,
/// or `None` if the hello only asked who listens here.
pub(super) async fn accept(
    local: &Local,
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
) -> Result<Option<(Hello, Arc<Process>)>, PeerError> {
    let answering = answer(local, stream, |hello, claim| {
        let connect = || Ok(local.connect(BrokerId(hello.from), claim)?);
        refusal(local, hello, claim).map_or_else(connect, Err)
    });
    match answering.await? {
        (hello, Ok(process)) => Ok(Some((hello, process))),
        (hello, Err(refusal)) => match refusal.kind {
            Kind::OtherMember(..) if hello.to == UNASSIGNED.0 => Ok(None),
            // A newcomer names no cluster.
            Kind::OtherCluster(_) if hello.cluster_id.is_empty() => Ok(None),
            _ => Err(PeerError::Refused(refusal.message)),
        },
    }
}

/// Runs the server side. `decide` gets an authenticated hello, and may return a refusal.
pub(super) async fn answer<T>(
    local: &Local,
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    decide: impl FnOnce(&Hello, Option<Claim>) -> Result<T, Refusal>,
) -> Result<(Hello, Result<T, Refusal>), PeerError> {
    let hello = read::<Hello>(stream).await;
    let challenge = nonce(local);
    // Sent after a bad hello too, so that the client learns this broker's protocol version.
    write(stream, &challenge).await?;
    let hello = hello?;
    let proof: Vec<u8> = read(stream).await?;
    let is_proven = |key: &&[u8]| {
        mac(key, "client", &hello, &challenge).is_ok_and(|mac| mac.verify_slice(&proof).is_ok())
    };
    let (key, fallbacks) = local.keys();
    let fallbacks = fallbacks.iter().map(Vec::as_slice);
    let Some(key) = std::iter::once(key).chain(fallbacks).find(is_proven) else {
        write(stream, &Verdict::default()).await?;
        return Err(wrong_secret());
    };
    let claim = hello.claim();
    let answers = claim.is_some() && hello.cluster_id == local.cluster_id;
    let gate = local.gate.as_ref().filter(|_| answers);
    let decided = decide(&hello, claim);
    let mut verdict = Verdict {
        claim: encode_claim(gate.map(|gate| gate.claim(BrokerId(hello.from)))),
        ..Verdict::default()
    };
    if let Err(refusal) = &decided {
        verdict.refusal.clone_from(&refusal.message);
        verdict.kind = refusal.kind.encode();
    }
    verdict.sign(key, &hello, &challenge)?;
    write(stream, &verdict).await?;
    Ok((hello, decided))
}

fn refusal(local: &Local, hello: &Hello, claim: Option<Claim>) -> Option<Refusal> {
    let Local {
        address,
        cluster_id,
        id,
        ..
    } = local;
    if hello.from == UNASSIGNED.0 {
        hello
            .is_data
            .then(|| "the sender has not joined the cluster".to_owned().into())
    } else if hello.cluster_id != *cluster_id {
        Some(Refusal::other_cluster(
            address,
            cluster_id,
            &hello.cluster_id,
        ))
    } else if hello.to != id.0 {
        Some(Refusal::other_member(address, *id, hello.to))
    } else {
        let claim = claim.unwrap_or(Claim::empty(BrokerId(hello.from)));
        let admitted = local.gate.as_ref()?.admit(claim);
        admitted.err().map(Refusal::from)
    }
}

/// The length prefix tells a claim of default values from none.
fn encode_claim(claim: Option<Claim>) -> Vec<u8> {
    claim.map_or_else(Vec::new, |claim| claim.encode_length_delimited_to_vec())
}

fn decode_claim(bytes: &[u8]) -> Option<Claim> {
    Claim::decode_length_delimited(bytes).ok()
}

pub(super) fn other_protocol() -> PeerError {
    PeerError::Handshake("the other side does not speak the sq peer protocol".to_owned())
}

pub(super) fn wrong_secret() -> PeerError {
    PeerError::Handshake(
        "the cluster secrets differ; give every broker the same secret file, or set \
         cluster.previous_secret_file while you change it"
            .to_owned(),
    )
}

fn nonce(local: &Local) -> Vec<u8> {
    (0..NONCE_LEN / size_of::<u64>())
        .flat_map(|_| local.random.draw().to_be_bytes())
        .collect()
}

fn mac(key: &[u8], role: &str, hello: &Hello, challenge: &[u8]) -> Result<Hmac<Sha256>, PeerError> {
    let mac = Hmac::<Sha256>::new_from_slice(key).map_err(|_| wrong_secret())?;
    Ok(mac
        .chain_update(role)
        .chain_update(hello.encode_length_delimited_to_vec())
        .chain_update((challenge.len() as u64).to_be_bytes())
        .chain_update(challenge))
}

async fn write(
    stream: &mut (impl AsyncWrite + Unpin),
    message: &impl Message,
) -> Result<(), PeerError> {
    let mut out = Vec::new();
    out.put_u32(MAGIC);
    out.put_u16(VERSION);
    out.put_u16(u16::try_from(message.encoded_len()).unwrap_or(u16::MAX));
    out.extend(message.encode_to_vec());
    let written = async {
        stream.write_all(&out).await?;
        stream.flush().await
    };
    written
        .await
        .map_err(|error| PeerError::Unreachable(error.to_string()))
}

async fn read<M: Message + Default>(stream: &mut (impl AsyncRead + Unpin)) -> Result<M, PeerError> {
    let closed =
        |error: io::Error| PeerError::Unreachable(format!("handshake interrupted: {error}"));
    match stream.read_u32().await.map_err(closed)? {
        MAGIC => {}
        // A TLS alert or handshake record.
        other if matches!(other >> 16, 0x1503 | 0x1603) => {
            let reason = "the other side uses TLS; set cluster.tls on every broker or on none";
            return Err(PeerError::Handshake(reason.to_owned()));
        }
        _ => return Err(other_protocol()),
    }
    let version = stream.read_u16().await.map_err(closed)?;
    let len = stream.read_u16().await.map_err(closed)?;
    if len > MAX_MESSAGE_BYTES {
        return Err(other_protocol());
    }
    let mut body = vec![0; len.into()];
    stream.read_exact(&mut body).await.map_err(closed)?;
    if version != VERSION {
        return Err(PeerError::Handshake(format!(
            "the peer uses protocol version {version}, this broker uses {VERSION}"
        )));
    }
    M::decode(body.as_slice()).map_err(|_| other_protocol())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn signed(message: &str, kind: Option<&Kind>) -> Verdict {
        let mut verdict = Verdict {
            refusal: message.to_owned(),
            kind: kind.map_or_default(Kind::encode),
            ..Verdict::default()
        };
        verdict.sign(b"key", &Hello::default(), b"nonce").unwrap();
        verdict
    }

    fn kind_of(verdict: &Verdict) -> Result<Option<Kind>, PeerError> {
        let refusal = verdict.open(b"key", &Hello::default(), b"nonce")?;
        Ok(refusal.map(|refusal| refusal.kind))
    }

    const SENTENCE: &str = "a:1 is broker 2, not broker 3";

    #[test]
    fn a_refusal_keeps_its_kind_in_any_wording() {
        let member = Kind::OtherMember(BrokerId(2), "a:1".into());
        for (message, sent, read) in [
            ("no", Some(&member), Some(&member)),
            (SENTENCE, Some(&Kind::Other), Some(&Kind::Other)),
            (SENTENCE, None, Some(&Kind::Older)),
            ("", None, None),
        ] {
            assert_eq!(kind_of(&signed(message, sent)), Ok(read.cloned()));
        }
    }

    #[test]
    fn a_forged_kind_is_refused() {
        let mut verdict = signed(SENTENCE, Some(&Kind::Other));
        assert_eq!(verdict.proof, signed(SENTENCE, None).proof);
        verdict.kind = Kind::OtherMember(BrokerId(2), "b:1".into()).encode();
        assert_eq!(kind_of(&verdict), Err(wrong_secret()));
    }
}
