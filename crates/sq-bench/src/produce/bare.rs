//! A baseline server that only writes, syncs and replies.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, Result};

use crate::floor::Floor;
use crate::wire::PREFIX;

/// A thread that serves one connection until it closes.
#[derive(Debug)]
pub(super) struct Bare {
    address: SocketAddr,
    thread: JoinHandle<Result<()>>,
}

impl Bare {
    /// `request_len` includes the length prefix and `answer_len` does not. Each request writes `value_len` bytes to a
    /// file in `dir`.
    pub(super) fn start(
        dir: &Path,
        request_len: usize,
        value_len: usize,
        answer_len: usize,
    ) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        let mut floor = Floor::create(dir)?;
        let mut request = vec![0; request_len];
        let mut answer = i32::try_from(answer_len)?.to_be_bytes().to_vec();
        answer.resize(PREFIX + answer_len, 0);
        let serve = move || {
            let (mut stream, _) = listener.accept()?;
            stream.set_nodelay(true)?;
            while stream.read_exact(&mut request).is_ok() {
                let value = request.get(request_len.saturating_sub(value_len)..);
                floor.append(value.unwrap_or_default())?;
                stream.write_all(&answer)?;
            }
            Ok(())
        };
        let thread = thread::Builder::new()
            .name("bare".to_owned())
            .spawn(serve)?;
        Ok(Self { address, thread })
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits for the connection to close and returns the server's result.
    pub(super) fn finish(self) -> Result<()> {
        self.thread.join().ok().context("the other end panicked")?
    }
}
