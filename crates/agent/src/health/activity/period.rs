//! The traffic of all backends during one period, in the compact form that both memory and disk hold.
//!
//! A period is a sequence of entries: a backend's name and its values, each preceded by its length in bytes. The values
//! are the requests, the errors and the total response time, followed by the index and count of each latency bucket.
//! Each index is relative to the previous one. All numbers are LEB128 varints. Backends without traffic are omitted.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_api::v1;

/// The name of the entry with all traffic of the node. It is the first entry of every period.
pub(super) const WHOLE_NODE: &str = "";

/// The counts and latency histogram of each backend.
pub(super) type TrafficByBackend = BTreeMap<String, v1::TrafficPeriod>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Period {
    /// The time that the counts cover.
    pub(super) recorded_ms: u64,
    bytes: Arc<[u8]>,
}

impl Period {
    pub(super) fn new(recorded_ms: u64, backends: &TrafficByBackend) -> Self {
        let (mut bytes, mut values) = (Vec::new(), Vec::new());
        for (name, traffic) in backends {
            values.clear();
            for count in [traffic.requests, traffic.errors, traffic.total_response_ms] {
                write_number(&mut values, count);
            }
            let mut previous_index = 0;
            for bucket in &traffic.latency {
                write_number(&mut values, u64::from(bucket.index - previous_index));
                write_number(&mut values, bucket.requests);
                previous_index = bucket.index;
            }
            for field in [name.as_bytes(), values.as_slice()] {
                write_number(&mut bytes, field.len() as u64);
                bytes.extend_from_slice(field);
            }
        }
        let bytes = bytes.into();
        Self { recorded_ms, bytes }
    }

    /// Returns `None` if `bytes` is damaged.
    pub(super) fn from_bytes(recorded_ms: u64, bytes: &[u8]) -> Option<Self> {
        let mut rest = bytes;
        let (first_name, _) = read_entry(&mut rest)?;
        while !rest.is_empty() {
            // A system crash can leave zeros in a file, which would be entries without values.
            read_entry(&mut rest).filter(|(_, values)| !values.is_empty())?;
        }
        let period = Self {
            recorded_ms,
            bytes: bytes.into(),
        };
        (first_name == WHOLE_NODE.as_bytes()).then_some(period)
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the traffic of `backend`, with the recorded time.
    pub(super) fn traffic_of(&self, backend: &str) -> v1::TrafficPeriod {
        let entry = self.entries().find(|(name, _)| *name == backend.as_bytes());
        let traffic = entry.and_then(|(_, values)| decode(values));
        v1::TrafficPeriod {
            recorded_ms: self.recorded_ms,
            ..traffic.unwrap_or_default()
        }
    }

    pub(super) fn add_to(&self, sums: &mut TrafficByBackend) {
        for (name, values) in self.entries() {
            let name = String::from_utf8_lossy(name).into_owned();
            let traffic = decode(values).unwrap_or_default();
            sums.entry(name).or_default().add(&traffic);
        }
    }

    fn entries(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        let mut rest = &*self.bytes;
        std::iter::from_fn(move || read_entry(&mut rest))
    }
}

fn decode(mut values: &[u8]) -> Option<v1::TrafficPeriod> {
    let mut traffic = v1::TrafficPeriod {
        requests: read_number(&mut values)?,
        errors: read_number(&mut values)?,
        total_response_ms: read_number(&mut values)?,
        ..v1::TrafficPeriod::default()
    };
    let mut index = 0_u32;
    while !values.is_empty() {
        index = index.checked_add(read_number(&mut values)?.try_into().ok()?)?;
        let requests = read_number(&mut values)?;
        traffic.latency.push(v1::LatencyBucket { index, requests });
    }
    Some(traffic)
}

fn read_entry<'b>(bytes: &mut &'b [u8]) -> Option<(&'b [u8], &'b [u8])> {
    Some((read_field(bytes)?, read_field(bytes)?))
}

fn read_field<'b>(bytes: &mut &'b [u8]) -> Option<&'b [u8]> {
    let length = usize::try_from(read_number(bytes)?).ok()?;
    bytes.split_off(..length)
}

fn read_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

fn write_number(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

#[cfg(test)]
pub(super) mod tests {
    use hafleet_api::traffic::latency;

    use super::*;

    /// Returns a period in which the backend `app` had all traffic: `requests` of 20 ms each, and one error.
    pub(in super::super) fn period(recorded_ms: u64, requests: u64) -> Period {
        let mut traffic = v1::TrafficPeriod {
            requests,
            errors: 1,
            ..v1::TrafficPeriod::default()
        };
        latency::record(&mut traffic.latency, 20.0, requests);
        let backends = [WHOLE_NODE, "app"].map(|name| (name.to_owned(), traffic.clone()));
        Period::new(recorded_ms, &backends.into())
    }

    #[test]
    fn stored_format_is_stable() {
        let bytes = b"\x00\x07\xac\x02\x01\x00\x72\xac\x02\x03app\x07\xac\x02\x01\x00\x72\xac\x02";
        let stored = Period::from_bytes(10_000, bytes).unwrap();
        assert_eq!(stored, period(10_000, 300));
        let app = stored.traffic_of("app");
        assert_eq!((app.requests, app.errors, app.latency.len()), (300, 1, 1));
        let idle = stored.traffic_of("idle");
        assert_eq!((idle.requests, idle.recorded_ms), (0, 10_000));
    }

    #[test]
    fn damaged_bytes_are_rejected() {
        let valid = period(10_000, u64::MAX);
        let valid = valid.as_bytes();
        assert!(Period::from_bytes(1, valid).is_some());
        for damaged in [&[][..], &[0; 64], &[0xff; 64], &valid[..valid.len() - 1]] {
            assert_eq!(Period::from_bytes(1, damaged), None, "{damaged:?}");
        }
    }
}
