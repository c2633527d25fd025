//! Decoded operations re-encode to the same bytes and keep the state valid.
//! The input is a list of operations, each with a 2-byte length prefix.
#![no_main]

use libfuzzer_sys::fuzz_target;
use sq_meta::codec::operation;
use sq_meta::{Broker, BrokerId, MetaState, Operation};

fuzz_target!(|input: &[u8]| {
    let mut state = MetaState::default();
    for id in 0..3 {
        let broker = Broker {
            id: BrokerId(id),
            incarnation: 1,
            host: "h".to_owned(),
            port: 1,
            rack: None,
        };
        state.execute(&Operation::RegisterBroker(broker)).unwrap();
    }
    let mut rest = input;
    while let Some((len, behind)) = rest.split_first_chunk() {
        let len = usize::from(u16::from_be_bytes(*len)).min(behind.len());
        let (bytes, behind) = behind.split_at(len);
        rest = behind;
        let Ok(read) = operation::decode(bytes) else {
            continue;
        };
        assert_eq!(operation::encode(&read), bytes);
        let before = state.clone();
        if state.execute(&read).is_err() {
            assert_eq!(state, before);
        }
        state.validate().unwrap();
    }
});
