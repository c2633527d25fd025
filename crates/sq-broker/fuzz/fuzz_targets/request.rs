//! Fuzzes request validation: a validated request may fail to decode only for invalid UTF-8 or a misplaced tag.
//! Run with an allocation limit to catch unchecked counts.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use sq_protocol::message::{RequestError, RequestFrame};

fuzz_target!(|input: &[u8]| {
    match RequestFrame::new(Bytes::copy_from_slice(input)).and_then(RequestFrame::decode) {
        Ok(_) => {}
        Err(RequestError::Content { reason, .. }) => {
            assert!(
                reason.contains("utf-8") || reason.contains("Tag "),
                "{reason}"
            );
        }
        Err(error) => {
            if let Some(answer) = error.answer() {
                let bytes = answer.chunks().concat();
                assert_eq!(bytes[..4], (bytes.len() as u32 - 4).to_be_bytes());
                assert_eq!(bytes[4..8], input[4..8], "the correlation id");
            }
        }
    }
});
