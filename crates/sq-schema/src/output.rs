//! Writes JSON text of bounded size.

use std::io::{self, Write};

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use serde::Serialize;

use crate::error::{Error, Result, error};
use crate::limits::MAX_DECODED_BYTES;

#[derive(Default)]
pub(crate) struct Output(Vec<u8>);

pub(crate) fn too_large() -> Error {
    error!("the converted record is larger than {MAX_DECODED_BYTES} bytes")
}

impl Output {
    pub(crate) fn raw(&mut self, text: &str) -> Result<()> {
        self.write_all(text.as_bytes()).map_err(|_| too_large())
    }

    pub(crate) fn value(&mut self, value: impl Serialize) -> Result<()> {
        serde_json::to_writer(self, &value).map_err(|_| too_large())
    }

    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<()> {
        write!(self, "\"{}\"", Base64Display::new(bytes, &BASE64_STANDARD)).map_err(|_| too_large())
    }

    /// What JSON has no number for becomes a string, as in Protobuf's JSON mapping.
    pub(crate) fn float(&mut self, value: impl Serialize + Into<f64> + Copy) -> Result<()> {
        match value.into() {
            f64::INFINITY => self.value("Infinity"),
            f64::NEG_INFINITY => self.value("-Infinity"),
            wide if wide.is_nan() => self.value("NaN"),
            _ => self.value(value),
        }
    }

    /// Starts the next element of an array.
    pub(crate) fn item(&mut self) -> Result<()> {
        match self.0.last() {
            Some(b'[' | b'{') => Ok(()),
            _ => self.raw(","),
        }
    }

    /// Starts the next member of an object.
    pub(crate) fn key(&mut self, name: &str) -> Result<()> {
        self.item()?;
        self.value(name)?;
        self.raw(":")
    }

    pub(crate) fn finish(self) -> Result<String> {
        String::from_utf8(self.0).map_err(Error::new)
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > MAX_DECODED_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
