//! Writes JSON text of bounded size, and keeps the first doubt about it.

use std::io::{self, Write};

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use serde::Serialize;
use sq_util::words::counted;

use crate::error::{Error, Result, error};
use crate::limits::{MAX_DECODED_BYTES, USUAL_BYTES};
use crate::wire;

pub(crate) struct Output {
    text: Vec<u8>,
    /// Why the text may not be what the writer meant.
    pub(crate) doubt: Option<Error>,
}

impl Default for Output {
    fn default() -> Self {
        Self {
            text: Vec::with_capacity(USUAL_BYTES),
            doubt: None,
        }
    }
}

/// The state of an [`Output`] before a field.
#[derive(Clone, Copy)]
pub(crate) struct Mark {
    len: usize,
    had_doubt: bool,
}

pub(crate) fn too_large() -> Error {
    Error::limit(format!(
        "the converted record is larger than {MAX_DECODED_BYTES} bytes"
    ))
}

impl Output {
    pub(crate) fn warn(&mut self, doubt: impl FnOnce() -> Error) {
        self.doubt.get_or_insert_with(doubt);
    }

    pub(crate) fn warn_of_spare_bytes(&mut self, spare: usize) {
        if spare > 0 {
            self.warn(|| {
                error!(
                    "{} at the end cannot be shown; the schema may be another than the writer's",
                    counted(spare, "byte")
                )
            });
        }
    }

    pub(crate) fn string(&mut self, bytes: &[u8]) -> Result<()> {
        self.value(wire::utf8(bytes)?)
    }

    pub(crate) fn mark(&self) -> Mark {
        Mark {
            len: self.text.len(),
            had_doubt: self.doubt.is_some(),
        }
    }

    /// Names the field of a doubt that has arisen since `mark`.
    pub(crate) fn locate(&mut self, mark: Mark, field: &str) {
        if !mark.had_doubt {
            self.doubt = self.doubt.take().map(|doubt| doubt.at(field));
        }
    }

    pub(crate) fn rewind(&mut self, mark: Mark) {
        self.text.truncate(mark.len);
        self.doubt.take_if(|_| !mark.had_doubt);
    }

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
        match self.text.last() {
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
        String::from_utf8(self.text).map_err(Error::new)
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.text.len() + bytes.len() > MAX_DECODED_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.text.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
