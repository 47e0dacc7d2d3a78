//! Fuzzes the decoding of the RPC messages that agents send each other, and their conversion to domain types (`wire`).
//! A document that decodes must round-trip. For all other messages, the target only checks that nothing panics.

#![no_main]

use libfuzzer_sys::fuzz_target;
use prost::Message as _;

// These modules are private to their crate, so their source files are included here.
#[path = "../../crates/cluster/src/facts.rs"]
#[allow(dead_code)]
mod facts;
#[path = "../../crates/cluster/src/limits.rs"]
#[allow(dead_code)]
mod limits;
#[path = "../../crates/cluster/src/exchange/wire.rs"]
#[allow(dead_code)]
mod wire;
#[allow(missing_docs, clippy::all)]
mod proto {
    tonic::include_proto!("hafleet.v1");
}

fuzz_target!(|bytes: &[u8]| {
    let _ = proto::Frame::decode(bytes);
    let _ = proto::ShareKeyRequest::decode(bytes);
    if let Ok(request) = proto::HeadsRequest::decode(bytes) {
        let _ = wire::term(request.term);
    }
    if let Ok(request) = proto::FetchDocumentRequest::decode(bytes) {
        let _ = wire::kind(&request.kind);
        // `stamp` is the protobuf field's name for a revision ID.
        let _ = request.stamp.as_ref().map(wire::revision_id);
    }
    if let Ok(request) = proto::StoreDocumentRequest::decode(bytes) {
        let _ = wire::revision_ids(&request.ancestry);
        if let Ok(document) = wire::document(request.document) {
            let decoded = wire::document(Some(wire::document_message(&document)));
            assert_eq!(
                decoded.as_ref(),
                Ok(&document),
                "document does not round-trip"
            );
        }
    }
    if let Ok(reply) = proto::ConflictsReply::decode(bytes) {
        let _ = wire::revision_ids(&reply.stamps);
    }
});
