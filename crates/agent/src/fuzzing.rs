//! Entry points for `make fuzz`. Each runs a parser on untrusted input and checks the invariants of the result.
//!
//! # Panics
//!
//! Every function panics if an invariant is violated.

#![expect(
    clippy::expect_used,
    reason = "fuzz targets report failures by panicking"
)]

use std::path::Path;

use hafleet_api::v1;
use hafleet_controllers::discovery::container_messages::{decode_report, encode_report};
use hafleet_dataplane::{LocalConfig, LocalConfigStore, ReloadLog};
use hafleet_model::Revision;
use jiff::Timestamp;

use crate::config::Config;
use crate::trust::tokens::TokenStore;

/// Checks that `agent.toml` either loads, or fails with an error that names the file or the environment.
pub fn agent_config(path: &Path) {
    match Config::load(path) {
        Ok(config) => {
            assert!(config.address().port() > 0);
            let _ = config.node_context();
            for seed in &config.seeds {
                let (_, port) = seed.rsplit_once(':').expect("a seed has a port");
                assert!(port.parse::<u16>().is_ok_and(|port| port > 0), "{seed}");
            }
        }
        Err(error) => {
            let message = error.to_string();
            let first_line = message.lines().next().unwrap_or_default();
            let source = path.display().to_string();
            assert!(
                first_line.starts_with(&source) || first_line.starts_with("environment"),
                "{message}"
            );
        }
    }
}

/// Checks that a node-local HAProxy configuration survives a serialization round trip.
pub fn local_config(path: &Path) {
    let Ok(store) = LocalConfigStore::open(path.to_owned()) else {
        return;
    };
    let config = store.current().expect("the store was loaded");
    let document = config.document().expect("the document is well-formed");
    assert_eq!(document.revision(), Revision::LOCAL);
    let _ = (config.describe(), config.report(None));
    let json = serde_json::to_vec(&*config).expect("the configuration serializes");
    let reparsed: LocalConfig = serde_json::from_slice(&json).expect("the JSON parses");
    assert_eq!(reparsed, *config);
}

/// Checks that the reload log persists a new entry and keeps at most 100 entries.
pub fn reload_log(path: &Path) {
    let log = ReloadLog::open(path.to_owned());
    if let Some(last) = log.newest_first().first().cloned() {
        log.add(last);
        let reopened = ReloadLog::open(path.to_owned()).newest_first();
        assert_eq!(reopened, log.newest_first(), "the reopened log differs");
        assert!(
            reopened.len() <= 100,
            "the log has {} entries",
            reopened.len()
        );
    }
}

/// Checks that a join token is rejected without its secret, and that its removal is persisted.
pub fn join_tokens(path: &Path) {
    let Ok(tokens) = TokenStore::open(path.to_owned()) else {
        return;
    };
    let now = Timestamp::UNIX_EPOCH;
    for token in tokens.list(now) {
        let checked = tokens.check(&token.id, "wrong secret", None, now);
        assert!(checked.is_err(), "a wrong secret must be rejected");
        if let Ok(true) = tokens.remove(&token.id, now) {
            let reopened = TokenStore::open(path.to_owned()).expect("the saved file loads");
            assert_eq!(reopened.list(now), tokens.list(now));
        }
    }
}

/// Checks that a node's report of its Docker containers survives a protobuf round trip.
pub fn container_report(request: v1::PublishFoundRequest) {
    // The protobuf field `said` holds the report. Malformed messages and errors reported by the node are skipped.
    let Some(Ok(Ok(report))) = request.said.map(|message| decode_report(message, "lb2")) else {
        return;
    };
    let decoded = decode_report(encode_report(Ok(report.clone())), "lb2");
    assert_eq!(decoded, Ok(Ok(report)));
}
