//! Fuzzes request validation: a validated request may fail to decode only for invalid UTF-8 or a misplaced tag.
//! Run with an allocation limit to catch unchecked counts.
#![no_main]

use bytes::Bytes;
use libfuzzer_sys::fuzz_target;
use sq_broker::protocol::extended::Header;
use sq_broker::protocol::{DecodeError, decode};
use sq_protocol::message::{RequestError, RequestFrame};

fuzz_target!(|input: &[u8]| {
    let decoded = RequestFrame::new(Bytes::copy_from_slice(input)).and_then(RequestFrame::decode);
    if let Err(RequestError::Content { reason, .. }) = decoded {
        assert!(
            reason.contains("utf-8") || reason.contains("Tag "),
            "{reason}"
        );
    }
    // The released views of the table.
    if let Some(header) = Header::peek(input) {
        if let Ok(frame) = header.check(Bytes::copy_from_slice(input))
            && let Err(error) = frame.decode()
        {
            assert!(error.to_string().contains("utf-8"), "{error}");
        }
        return;
    }
    match decode(Bytes::copy_from_slice(input)) {
        Ok(request) => {
            assert!(request.api.served().contains(&request.version));
        }
        Err(DecodeError::Content { reason, .. }) => {
            assert!(
                reason.contains("utf-8") || reason.contains("Tag "),
                "{reason}"
            );
        }
        Err(error) => {
            if let Some(answer) = error.into_answer() {
                let bytes = answer.chunks().concat();
                assert_eq!(bytes[..4], (bytes.len() as u32 - 4).to_be_bytes());
                assert_eq!(bytes[4..8], input[4..8], "the correlation id");
            }
        }
    }
});
