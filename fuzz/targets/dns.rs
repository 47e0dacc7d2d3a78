//! Fuzzes two inputs of DNS failover: zone transfers and ownership records. An *ownership record* is a TXT record that
//! identifies the last leader to write a DNS name.

#![no_main]

use libfuzzer_sys::fuzz_target;

// The source files are included by path, to avoid building the cloud SDK that their crate depends on.
#[path = "../../crates/dns/src/fence.rs"]
#[allow(dead_code)]
mod fence;
#[path = "../../crates/dns/src/record.rs"]
#[allow(dead_code)]
mod record;
#[path = "../../crates/dns/src/rfc2136"]
mod rfc2136 {
    #[allow(dead_code)]
    mod axfr;

    use std::collections::BTreeSet;

    use hickory_proto::op::Message;

    use crate::record::{RecordData, normalize_name};

    /// Parses `bytes` as a zone transfer: a TCP stream of length-prefixed messages (RFC 1035 section 4.2.2).
    pub(crate) fn check_transfer(mut bytes: &[u8]) {
        let mut transfer = axfr::Transfer::default();
        while let [high, low, rest @ ..] = bytes {
            let length = usize::from(u16::from_be_bytes([*high, *low]));
            let Some((message, rest)) = rest.split_at_checked(length) else {
                return;
            };
            bytes = rest;
            let Ok(message) = Message::from_vec(message) else {
                return;
            };
            if transfer.push_records(message.answers).is_err() {
                return;
            }
            if transfer.is_complete() {
                break;
            }
        }
        let sets = transfer.into_sets();
        let keys: BTreeSet<_> = sets.iter().map(|set| &set.key).collect();
        assert_eq!(keys.len(), sets.len(), "duplicate record set");
        for set in &sets {
            assert_eq!(set.key.name, normalize_name(&set.key.name));
            let RecordData::Values { values, .. } = &set.data else {
                panic!("alias record in a zone transfer: {set:?}");
            };
            assert!(!values.is_empty(), "empty record set: {set:?}");
        }
    }
}

fuzz_target!(|bytes: &[u8]| {
    rfc2136::check_transfer(bytes);
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    if let Ok(ownership) = text.parse::<fence::Ownership>() {
        let reparsed = ownership.to_string().parse::<fence::Ownership>();
        assert_eq!(reparsed.as_ref().ok(), Some(&ownership), "{text:?}");
    }
    let normalized = record::normalize_name(text);
    assert_eq!(record::normalize_name(&normalized), normalized, "{text:?}");
    let _ = fence::Ownership::record_name(text);
});
