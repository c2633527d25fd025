//! Stands between a command and a standalone broker.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use super::Sq;

/// The connection of a command, whose frames the test passes on.
pub(super) struct Relay {
    command: TcpStream,
    broker: TcpStream,
}

fn pass_frame(mut from: &TcpStream, mut to: impl Write) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let mut frame = vec![0; u32::from_be_bytes(length) as usize];
    from.read_exact(&mut frame)?;
    to.write_all(&[&length[..], &frame].concat())?;
    Ok(frame)
}

/// Commands of the returned [`Sq`] connect to the listener.
pub(super) fn listen() -> (TcpListener, Sq) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let relayed = Sq(listener.local_addr().unwrap());
    (listener, relayed)
}

impl Relay {
    pub(super) fn accept(listener: &TcpListener, sq: Sq) -> Self {
        let (command, broker) = (listener.accept().unwrap().0, TcpStream::connect(sq.0));
        let timeout = Some(Duration::from_secs(30));
        command.set_read_timeout(timeout).unwrap();
        let broker = broker.unwrap();
        Self { command, broker }
    }

    /// Passes everything up to the next Produce request, but not its response.
    pub(super) fn pass_produce(&self) -> io::Result<()> {
        while !pass_frame(&self.command, &self.broker)?.starts_with(&[0, 0]) {
            self.pass_response();
        }
        Ok(())
    }

    pub(super) fn pass_response(&self) {
        pass_frame(&self.broker, &self.command).unwrap();
    }

    pub(super) fn lose_response(&self) {
        pass_frame(&self.broker, io::sink()).unwrap();
    }

    /// Passes everything until the command ends, and returns the number of requests.
    pub(super) fn pass_all(&self) -> usize {
        let mut count = 0;
        while pass_frame(&self.command, &self.broker).is_ok() {
            self.pass_response();
            count += 1;
        }
        count
    }
}
