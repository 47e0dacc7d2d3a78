//! What `make fuzz` gives random input to: this crate's readers of what others wrote, and what must hold of all they read.
//!
//! # Panics
//!
//! Every function here does where that does not hold.

#![expect(
    clippy::expect_used,
    reason = "fuzz targets report failures by panicking"
)]

use std::path::Path;

use hafleet_api::v1;
use hafleet_controllers::discovery::container_messages::{answer_of, said_of};
use hafleet_dataplane::{LocalConfig, LocalConfigStore, ReloadLog};
use hafleet_model::Revision;
use jiff::Timestamp;

use crate::config::Config;
use crate::trust::tokens::Tokens;

/// `agent.toml` is read, or refused with its name and what is wrong.
pub fn agent_file(path: &Path) {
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
            let words = error.to_string();
            let first = words.lines().next().unwrap_or_default();
            let place = path.display().to_string();
            assert!(
                first.starts_with(&place) || first.starts_with("environment"),
                "{words}"
            );
        }
    }
}

/// What a node's own configuration says reads the same after it was written again.
pub fn own_configuration(path: &Path) {
    let Ok(store) = LocalConfigStore::open(path.to_owned()) else {
        return;
    };
    let own = store.newest().expect("the store was loaded");
    let document = own.document().expect("the document is well-formed");
    assert_eq!(document.revision(), Revision::OWN);
    let _ = (own.words(), own.report(None));
    let written = serde_json::to_vec(&*own).expect("JSON");
    let again: LocalConfig = serde_json::from_slice(&written).expect("the JSON parses");
    assert_eq!(again, *own);
}

/// The log of reloads takes one more, and keeps no more than a hundred.
pub fn log_of_reloads(path: &Path) {
    let log = ReloadLog::open(path.to_owned());
    if let Some(last) = log.newest_first().first().cloned() {
        log.add(last);
        let after = ReloadLog::open(path.to_owned()).newest_first();
        assert_eq!(after, log.newest_first(), "the reopened log differs");
        assert!(after.len() <= 100, "the log has {} entries", after.len());
    }
}

/// No join token is good without its secret, and one that was removed stays away.
pub fn join_tokens(path: &Path) {
    let Ok(tokens) = Tokens::open(path.to_owned()) else {
        return;
    };
    let now = Timestamp::UNIX_EPOCH;
    for token in tokens.list(now) {
        let checked = tokens.check(&token.id, "a secret", None, now);
        assert!(checked.is_err(), "a wrong secret must be rejected");
        if let Ok(true) = tokens.remove(&token.id, now) {
            let again = Tokens::open(path.to_owned()).expect("the saved file loads");
            assert_eq!(again.list(now), tokens.list(now));
        }
    }
}

/// What a node says that its Docker engine has is the same after it was sent once more.
pub fn engine_of_a_node(request: v1::PublishFoundRequest) {
    let Some(Ok(Ok(answer))) = request.said.map(|said| answer_of(said, "lb2")) else {
        return;
    };
    let again = answer_of(said_of(Ok(answer.clone())), "lb2");
    assert_eq!(again, Ok(Ok(answer)));
}
