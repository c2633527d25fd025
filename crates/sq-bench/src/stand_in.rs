//! A stub broker that shows the client's own limits. It repeats one fetch response, writes and syncs
//! produced data without indexing it, and proxies other requests to a real broker.
//!
//! Responses come from one buffer in the CPU cache, or from a larger file through `sendfile(2)`.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::thread;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Bytes, BytesMut};
use kafka_protocol::messages::{
    ApiKey, FetchRequest, FetchResponse, MetadataResponse, RequestHeader, ResponseHeader,
};
use kafka_protocol::protocol::{Decodable, Encodable as _, HeaderVersion, StrBytes};
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};

use crate::floor::{self, Floor};
use crate::machine::Pid;
use crate::subprocess::Subprocess;
use crate::wire::{Connection, PREFIX, batches};

/// The longest request, in bytes.
const MAX_REQUEST: usize = 16 << 20;

/// The maximum requests waiting for the disk. librdkafka limits its in-flight requests as configured.
const MAX_WAITING: usize = 8;

/// The response file's size: several times the CPU caches.
const FILE_BYTES: u64 = 512 << 20;

/// Arguments of the stub broker.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    broker: SocketAddr,
    /// The log end offset.
    end: u64,
    /// Scratch directory.
    dir: PathBuf,
    /// Serve fetch responses from a file.
    #[arg(long)]
    file: bool,
}

/// Prints its address and serves until it is killed.
pub(crate) fn run(args: &Args) -> Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let here = listener.local_addr()?;
    writeln!(std::io::stdout(), "{here}")?;
    let ready = Arc::default();
    for stream in listener.incoming() {
        let stream = stream?;
        stream.set_nodelay(true)?;
        let client = Client {
            stream,
            broker: Connection::open(args.broker)?,
            here,
            end: args.end,
            ready: Arc::clone(&ready),
            has_file: args.file,
            dir: args.dir.clone(),
            disk: None,
        };
        thread::Builder::new().spawn(move || {
            if let Err(error) = client.serve() {
                // An error means that stderr is closed.
                let _ = writeln!(std::io::stderr(), "stand-in: {error:#}");
            }
        })?;
    }
    Ok(())
}

/// One connection.
struct Client {
    stream: TcpStream,
    broker: Connection,
    here: SocketAddr,
    end: u64,
    /// Built from the broker's first non-empty fetch response.
    ready: Arc<Mutex<Option<Ready>>>,
    has_file: bool,
    dir: PathBuf,
    /// Handles produce requests after the first.
    disk: Option<SyncSender<Vec<u8>>>,
}

/// A request's header fields.
struct Asked {
    api: Option<ApiKey>,
    version: i16,
    correlation_id: i32,
    /// The request body, if it is needed.
    body: Bytes,
}

impl Client {
    fn serve(mut self) -> Result<()> {
        let mut frame = Vec::new();
        while receive(&mut self.stream, &mut frame)? {
            let asked = asked(&frame)?;
            match asked.api {
                Some(ApiKey::Fetch) => self.fetch(&frame, asked)?,
                Some(ApiKey::Produce) => self.produce(&mut frame)?,
                Some(ApiKey::Metadata) => self.metadata(&frame, asked.version)?,
                _ => send(&mut self.stream, self.broker.exchange(&frame)?)?,
            }
        }
        Ok(())
    }

    fn fetch(&mut self, frame: &[u8], mut asked: Asked) -> Result<()> {
        let request = FetchRequest::decode(&mut asked.body, asked.version)?;
        let partition = request.topics.first().and_then(|t| t.partitions.first());
        let offset = partition.context("empty fetch request")?.fetch_offset;
        let offset = u64::try_from(offset)?;
        let left = self.end.saturating_sub(offset);
        let mut ready = self.ready.lock();
        if let Some(ready) = ready.as_mut().filter(|ready| ready.records <= left) {
            return ready.send(asked.correlation_id, offset, &mut self.stream);
        }
        let answer = self.broker.exchange(frame)?;
        if ready.is_none() {
            *ready = Ready::of(answer, asked.version)?;
            if let Some(ready) = ready.as_mut().filter(|_| self.has_file) {
                ready.copies = Some(Copies::write(&ready.frame, &self.dir, FILE_BYTES)?);
            }
        }
        send(&mut self.stream, answer)
    }

    /// Proxies the first request. A thread writes and syncs later ones, and repeats the first response.
    fn produce(&mut self, frame: &mut Vec<u8>) -> Result<()> {
        if let Some(disk) = &self.disk {
            return disk
                .send(std::mem::take(frame))
                .ok()
                .context("the writer thread stopped");
        }
        let answer = with_length(self.broker.exchange(frame)?)?;
        write_all(&mut self.stream, &answer)?;
        let (sender, requests) = mpsc::sync_channel(MAX_WAITING);
        let (floor, stream) = (Floor::create(&self.dir)?, self.stream.try_clone()?);
        thread::Builder::new().spawn(move || {
            if let Err(error) = store(&requests, floor, stream, answer) {
                let _ = writeln!(std::io::stderr(), "stand-in: {error:#}");
            }
        })?;
        self.disk = Some(sender);
        Ok(())
    }

    /// Proxies the request and substitutes its own address for the broker's.
    fn metadata(&mut self, frame: &[u8], version: i16) -> Result<()> {
        let mut answer = Bytes::copy_from_slice(self.broker.exchange(frame)?);
        let header_version = MetadataResponse::header_version(version);
        let header = ResponseHeader::decode(&mut answer, header_version)?;
        let mut response = MetadataResponse::decode(&mut answer, version)?;
        for broker in &mut response.brokers {
            broker.host = StrBytes::from_string(self.here.ip().to_string());
            broker.port = self.here.port().into();
        }
        let mut answer = BytesMut::new();
        header.encode(&mut answer, header_version)?;
        response.encode(&mut answer, version)?;
        send(&mut self.stream, &answer)
    }
}

/// Writes all queued requests, syncs once and responds to each.
fn store(
    requests: &Receiver<Vec<u8>>,
    mut floor: Floor,
    mut client: TcpStream,
    mut answer: Vec<u8>,
) -> Result<()> {
    while let Ok(first) = requests.recv() {
        let waiting: Vec<_> = std::iter::once(first).chain(requests.try_iter()).collect();
        floor.append_all(&waiting)?;
        for request in &waiting {
            // The correlation id follows the length, API key and version. The response begins with it.
            let number = request.get(PREFIX + 4..PREFIX + 8);
            let place = answer.get_mut(PREFIX..PREFIX + 4);
            let (number, place) = number
                .zip(place)
                .context("the request has no correlation id")?;
            place.copy_from_slice(number);
            write_all(&mut client, &answer)?;
        }
    }
    Ok(())
}

/// Reads a length-prefixed request; `false` once the client disconnects.
fn receive(client: &mut TcpStream, frame: &mut Vec<u8>) -> Result<bool> {
    let mut prefix = [0; PREFIX];
    match client.read_exact(&mut prefix) {
        Err(e)
            if matches!(
                e.kind(),
                ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset
            ) =>
        {
            return Ok(false);
        }
        read => read?,
    }
    let length = usize::try_from(i32::from_be_bytes(prefix))?;
    ensure!(length <= MAX_REQUEST, "a request of {length} bytes");
    frame.clear();
    frame.extend(prefix);
    frame.resize(PREFIX + length, 0);
    client.read_exact(frame.get_mut(PREFIX..).unwrap_or_default())?;
    Ok(true)
}

fn asked(frame: &[u8]) -> Result<Asked> {
    let head = frame.get(PREFIX..).and_then(|body| body.first_chunk::<8>());
    let [k0, k1, v0, v1, c0, c1, c2, c3] = *head.context("a request without a header")?;
    let api = ApiKey::try_from(i16::from_be_bytes([k0, k1])).ok();
    let version = i16::from_be_bytes([v0, v1]);
    let mut body = Bytes::copy_from_slice(frame.get(PREFIX..).unwrap_or_default());
    if api == Some(ApiKey::Fetch) {
        RequestHeader::decode(&mut body, FetchRequest::header_version(version))?;
    }
    Ok(Asked {
        api,
        version,
        correlation_id: i32::from_be_bytes([c0, c1, c2, c3]),
        body,
    })
}

fn send(client: &mut TcpStream, answer: &[u8]) -> Result<()> {
    write_all(client, &with_length(answer)?)
}

fn write_all(client: &mut TcpStream, bytes: &[u8]) -> Result<()> {
    unless_gone(client.write_all(bytes))
}

/// Ignores a disconnect, which the next read detects.
fn unless_gone(sent: io::Result<()>) -> Result<()> {
    match sent {
        Err(e) if matches!(e.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => Ok(()),
        sent => Ok(sent?),
    }
}

fn with_length(answer: &[u8]) -> Result<Vec<u8>> {
    let length = i32::try_from(answer.len())?.to_be_bytes();
    Ok([&length, answer].concat())
}

/// A fetch response that can be patched for any offset.
struct Ready {
    /// Includes the length prefix.
    frame: Vec<u8>,
    /// Where each batch begins, and how many records it has.
    batches: Vec<(usize, u64)>,
    records: u64,
    /// Sent instead, if there are any.
    copies: Option<Copies>,
}

impl Ready {
    /// Builds one from a broker's response; `None` if that has no batch.
    fn of(answer: &[u8], version: i16) -> Result<Option<Self>> {
        let whole = Bytes::copy_from_slice(answer);
        let mut rest = whole.clone();
        ResponseHeader::decode(&mut rest, FetchResponse::header_version(version))?;
        let response = FetchResponse::decode(&mut rest, version)?;
        let topic = response.responses.first();
        let partition = topic.and_then(|topic| topic.partitions.first());
        let Some(bytes) = partition.and_then(|partition| partition.records.as_ref()) else {
            return Ok(None);
        };
        // The records are a slice of the response, not a copy.
        let start = PREFIX + bytes.as_ptr().addr() - whole.as_ptr().addr();
        let batches: Vec<_> = batches(bytes)?
            .into_iter()
            .map(|batch| (start + batch.position, batch.records))
            .collect();
        let records = batches.iter().map(|(_, records)| records).sum();
        let frame = with_length(answer)?;
        Ok((records > 0).then_some(Self {
            frame,
            batches,
            records,
            copies: None,
        }))
    }

    /// The patches, as position and bytes, for correlation id `number` and base `offset`. Batch checksums do not cover
    /// these fields.
    fn changes(&self, number: i32, offset: u64) -> impl Iterator<Item = (usize, [u8; 8])> {
        let mut base = offset;
        let offsets = self.batches.iter().map(move |(at, records)| {
            let bytes = base.to_be_bytes();
            base += records;
            (*at, bytes)
        });
        // The correlation id follows the length.
        let length = self.frame.first_chunk::<PREFIX>().copied();
        let head = (u64::from(u32::from_be_bytes(length.unwrap_or_default())) << 32)
            | u64::from(number.cast_unsigned());
        std::iter::once((0, head.to_be_bytes())).chain(offsets)
    }

    fn send(&mut self, number: i32, offset: u64, client: &mut TcpStream) -> Result<()> {
        let changes: Vec<_> = self.changes(number, offset).collect();
        if let Some(copies) = &mut self.copies {
            return copies.send(&changes, client);
        }
        write_all(client, self.changed(&changes))
    }

    fn changed(&mut self, changes: &[(usize, [u8; 8])]) -> &[u8] {
        for (at, bytes) in changes {
            if let Some(place) = self.frame.get_mut(*at..at + bytes.len()) {
                place.copy_from_slice(bytes);
            }
        }
        &self.frame
    }
}

/// Many copies of a response in an unlinked file.
struct Copies {
    file: OwnedFd,
    /// The length of one copy.
    length: usize,
    count: u64,
    sent: u64,
}

impl Copies {
    /// Writes at least one copy and at least `bytes` bytes.
    fn write(answer: &[u8], dir: &Path, bytes: u64) -> Result<Self> {
        let path = dir.join("answers");
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        let file = rustix::fs::open(&path, flags, Mode::RUSR | Mode::WUSR)?;
        rustix::fs::unlink(&path)?;
        let length = answer.len();
        let count = bytes.div_ceil(length as u64).max(1);
        for copy in 0..count {
            floor::write_all(&file, answer, copy * length as u64)?;
        }
        Ok(Self {
            file,
            length,
            count,
            sent: 0,
        })
    }

    /// Sends the one that was sent least recently.
    fn send(&mut self, changes: &[(usize, [u8; 8])], client: &mut TcpStream) -> Result<()> {
        let start = self.sent % self.count * self.length as u64;
        self.sent += 1;
        for (at, bytes) in changes {
            floor::write_all(&self.file, bytes, start + *at as u64)?;
        }
        let (mut at, end) = (start, start + self.length as u64);
        while at < end {
            let left = usize::try_from(end - at)?;
            match rustix::fs::sendfile(&*client, &self.file, Some(&mut at), left) {
                Ok(0) => bail!("the response file is truncated"),
                Ok(_) => {}
                Err(e) => return unless_gone(Err(e.into())),
            }
        }
        Ok(())
    }
}

/// The stub broker's process; killed when dropped.
#[derive(Debug)]
pub(crate) struct StandIn {
    process: Subprocess,
    pub(crate) address: String,
}

impl StandIn {
    /// Starts a stub in front of `broker`, with log end offset `end`. Produced data goes to `dir`.
    pub(crate) fn start(broker: SocketAddr, end: u64, dir: &Path) -> Result<Self> {
        Self::with(broker, end, dir, &[])
    }

    /// Starts a stub that serves fetches from a file in `dir`.
    pub(crate) fn with_file(broker: SocketAddr, end: u64, dir: &Path) -> Result<Self> {
        Self::with(broker, end, dir, &["--file"])
    }

    fn with(broker: SocketAddr, end: u64, dir: &Path, flags: &[&str]) -> Result<Self> {
        let mut process = Command::new(std::env::current_exe()?)
            .args(["stand-in", &broker.to_string(), &end.to_string()])
            .arg(dir)
            .args(flags)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .map(Subprocess)?;
        let address = process.first_line()?;
        ensure!(!address.is_empty(), "the stand-in did not start");
        Ok(Self { process, address })
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid(self.process.0.id())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::net::{Ipv4Addr, TcpListener, TcpStream};

    use super::{Copies, Ready};
    use bytes::{BufMut as _, BytesMut};
    use kafka_protocol::messages::FetchResponse;
    use kafka_protocol::messages::fetch_response::{FetchableTopicResponse, PartitionData};
    use kafka_protocol::protocol::Encodable as _;

    /// A version 16 fetch response with batches of these record counts.
    fn answer(batches: &[usize]) -> BytesMut {
        let mut records = BytesMut::new();
        for count in batches {
            let values = vec![b"value".as_slice(); *count];
            records.put_slice(&crate::batch::batch(&values).unwrap());
        }
        let partition = PartitionData::default().with_records(Some(records.freeze()));
        let topic = FetchableTopicResponse::default().with_partitions(vec![partition]);
        let response = FetchResponse::default().with_responses(vec![topic]);
        let mut answer = BytesMut::new();
        answer.put_i32(1);
        answer.put_u8(0);
        response.encode(&mut answer, 16).unwrap();
        answer
    }

    #[test]
    fn a_replayed_response_changes_only_correlation_id_and_offsets() {
        let original = answer(&[3, 2]);
        let mut ready = Ready::of(&original, 16).unwrap().unwrap();
        assert_eq!(ready.records, 5);
        let at = |ready: &Ready, batch: usize| {
            let start = ready.batches[batch].0;
            u64::from_be_bytes(ready.frame[start..start + 8].try_into().unwrap())
        };
        for (number, offset) in [(7, 40), (8, 45)] {
            let changes: Vec<_> = ready.changes(number, offset).collect();
            let frame = ready.changed(&changes).to_vec();
            assert_eq!(
                frame[..4],
                u32::try_from(original.len()).unwrap().to_be_bytes()
            );
            assert_eq!(frame[4..8], number.to_be_bytes());
            assert_eq!([at(&ready, 0), at(&ready, 1)], [offset, offset + 3]);
        }
        // Restoring the correlation id and offsets gives the original response.
        for (at, _) in ready.batches.clone() {
            ready.frame[at..at + 8].fill(0);
        }
        ready.frame[4..8].copy_from_slice(&1_i32.to_be_bytes());
        assert_eq!(ready.frame[4..], original[..]);
    }

    #[test]
    fn a_response_sent_from_a_file_matches_the_one_in_memory() {
        let mut ready = Ready::of(&answer(&[3, 2]), 16).unwrap().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let copies = Copies::write(&ready.frame, dir.path(), 2 * ready.frame.len() as u64);
        let mut copies = copies.unwrap();
        assert_eq!(copies.count, 2);
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        // The third response reuses the first copy.
        for number in 7..10 {
            let changes: Vec<_> = ready.changes(number, 40).collect();
            copies.send(&changes, &mut server).unwrap();
            let mut received = vec![0; ready.frame.len()];
            client.read_exact(&mut received).unwrap();
            assert_eq!(received, ready.changed(&changes));
        }
    }

    #[test]
    fn a_response_without_batches_cannot_be_replayed() {
        assert!(Ready::of(&answer(&[]), 16).unwrap().is_none());
    }
}
