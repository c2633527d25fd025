//! The regular expressions of KIP-848 subscriptions.

#![no_main]

libfuzzer_sys::fuzz_target!(|text: &str| sq_coordinator::fuzz::fuzz_subscription_pattern(text));
