//! Encodes a revision's body as a *patch* against its parent's body, so that a push costs about what it changes.
//!
//! A patch is a zstd frame whose prefix is the parent's body, as with `zstd --patch-from`. The receiver verifies the
//! result like any other body, by its digest.

use std::io::{self, Read as _, Write as _};

use zstd::stream::{Decoder, Encoder};

use crate::limits::MAX_BODY_LEN;

/// Smaller bodies are sent whole, because the header and the ancestry are about as large.
pub(crate) const MIN_BODY_LEN: usize = 2 * 1024;
const COMPRESSION_LEVEL: i32 = 1;
/// The window must span both bodies.
const MAX_WINDOW_LOG: u32 = (2 * MAX_BODY_LEN).ilog2() + 1;
/// The smallest window that zstd supports.
const MIN_WINDOW_LOG: u32 = 10;

pub(crate) fn create(parent: &str, body: &str) -> io::Result<Vec<u8>> {
    let mut encoder = Encoder::with_ref_prefix(Vec::new(), COMPRESSION_LEVEL, parent.as_bytes())?;
    let span = (parent.len() + body.len()).next_power_of_two();
    encoder.window_log(span.ilog2().clamp(MIN_WINDOW_LOG, MAX_WINDOW_LOG))?;
    encoder.long_distance_matching(true)?;
    encoder.set_pledged_src_size(Some(body.len() as u64))?;
    encoder.write_all(body.as_bytes())?;
    encoder.finish()
}

/// Returns the body that `patch` encodes. A body is cut off just after [`MAX_BODY_LEN`], so that the caller rejects it.
pub(crate) fn apply(parent: &str, patch: &[u8]) -> io::Result<String> {
    let mut decoder = Decoder::with_ref_prefix(patch, parent.as_bytes())?;
    decoder.window_log_max(MAX_WINDOW_LOG)?;
    let mut body = String::with_capacity(parent.len());
    decoder
        .take(MAX_BODY_LEN as u64 + 1)
        .read_to_string(&mut body)?;
    Ok(body)
}

#[cfg(test)]
mod tests {
    use hafleet_model::Digest;
    use hafleet_model::endpoints::{Endpoint, Endpoints, SourceId};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn scattered_changes_give_a_small_patch() {
        let line = |number: u32| format!("{}\n", Digest::of(&number.to_le_bytes()));
        let parent: String = (0..20_000).map(line).collect();
        let kept = (0..20_001).filter(|number| number % 5_000 != 7);
        let body: String = kept.map(line).collect();
        let patch = create(&parent, &body).unwrap();
        assert!(patch.len() < 1_000, "{}", patch.len());
        assert_eq!(apply(&parent, &patch).unwrap(), body);
    }

    #[test]
    fn one_more_server_gives_a_small_patch_if_sources_interleave() {
        let sources: Vec<SourceId> = serde_json::from_str(r#"["east", "west"]"#).unwrap();
        let endpoints = |numbers: std::ops::Range<u32>| {
            let mut endpoints = Endpoints::default();
            for (number, id) in numbers.zip(sources.iter().cycle()) {
                let server = Endpoint {
                    name: format!("i-{:.17}", Digest::of(&number.to_le_bytes()).to_string()),
                    address: std::net::Ipv4Addr::from_bits(number).into(),
                    port: 8080,
                    weight: 100,
                    zone: None,
                    source: "ec2".to_owned(),
                };
                let list = endpoints.backends.entry("app".to_owned()).or_default();
                list.push(server.clone());
                let record = endpoints.sources.entry(id.clone()).or_default();
                record.servers.push(server);
            }
            endpoints.backend_sources = [("app".to_owned(), sources.clone())].into();
            endpoints
        };
        let body = endpoints(0..10_001).body();
        let patch = create(&endpoints(0..10_000).body(), &body).unwrap();
        assert!(patch.len() < 1_000, "{}", patch.len());

        let mut expected = endpoints(0..10_001).sources;
        for record in expected.values_mut() {
            record.servers.sort();
        }
        assert_eq!(Endpoints::parse(&body).unwrap().sources, expected);
    }

    #[test]
    fn oversized_body_is_cut_off() {
        let patch = create("", &"x".repeat(MAX_BODY_LEN + 1_000)).unwrap();
        assert_eq!(apply("", &patch).unwrap().len(), MAX_BODY_LEN + 1);
    }

    proptest! {
        #[test]
        fn patch_restores_the_body(parent: String, body: String) {
            prop_assert_eq!(apply(&parent, &create(&parent, &body).unwrap()).unwrap(), body);
        }

        #[test]
        fn damaged_patch_never_panics(body: String, index: prop::sample::Index, byte: u8) {
            let mut patch = create("parent", &body).unwrap();
            *index.get_mut(&mut patch) = byte;
            let _ = apply("parent", &patch);
        }
    }
}
