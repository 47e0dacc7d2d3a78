//! Fuzzes the files that an agent reads at startup. Each file must either parse or be rejected with an error that names
//! the file and the problem. Parsed state must survive a round trip.
//!
//! The first line of an input is the file name, and the rest is the content.

#![no_main]
#![allow(
    clippy::disallowed_methods,
    reason = "the target writes only to its own temporary directory"
)]

use std::cell::OnceCell;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use hafleet_agent::fuzzing;
use hafleet_gateways::lb_agent::read_token;
use hafleet_identity::sealing::{Keyring, NodeKey};
use hafleet_model::FleetName;
use libfuzzer_sys::{Corpus, fuzz_target};
use tempfile::TempDir;

#[path = "../../crates/haproxy/src/process/applied.rs"]
#[allow(dead_code)]
mod applied;
#[path = "../../crates/haproxy/src/process/identity.rs"]
#[allow(dead_code)]
mod identity;
#[path = "../../crates/cli/src/commands/queries/netrc.rs"]
mod netrc;

use identity::ProcessId;

// The modules `applied`, `identity` and `netrc` are private to their crates, so they are included by path. They use
// other private items. Everything from here to the end of `mod files` is a stub for one of those items.

#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct ListeningSocket {
    address: std::net::SocketAddr,
    descriptor: Option<u32>,
    inode: u64,
}

fn listening(_: ProcessId) -> std::io::Result<Vec<ListeningSocket>> {
    Ok(Vec::new())
}

fn still_open(_: ProcessId, _: &[ListeningSocket]) -> bool {
    false
}

impl ProcessId {
    fn shares(self, _: &str) -> bool {
        false
    }

    fn shares_pid_namespace(self) -> bool {
        false
    }
}

struct ConfigCopy;

impl ConfigCopy {
    fn original(_: &Path) -> Option<std::path::PathBuf> {
        None
    }
}

mod binary {
    pub(crate) use hafleet_haproxy::Version;
}
mod plan {
    #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
    #[serde(transparent)]
    pub(crate) struct AppliedConfig {
        stored: hafleet_haproxy::plan::AppliedConfig,
        #[serde(skip)]
        pub(crate) haproxy_version: Option<hafleet_haproxy::Version>,
    }
}
mod render {
    pub(crate) use hafleet_haproxy::Listener;
}
mod runtime {
    pub(crate) use hafleet_haproxy::runtime::AdminState;
}

/// A stub of the code that manages HAProxy's state directory. It supports only reading and writing `applied.json`.
mod files {
    use std::path::{Path, PathBuf};

    #[derive(Debug)]
    pub(crate) struct FileError;

    pub(crate) struct Files(pub(crate) PathBuf);

    impl Files {
        pub(crate) fn applied_state_path(&self) -> PathBuf {
            self.0.clone()
        }

        pub(crate) fn config(&self) -> PathBuf {
            self.0.clone()
        }

        pub(crate) fn backup_path(&self) -> PathBuf {
            self.0.clone()
        }

        pub(crate) fn process_number_of(&self, _: &Path) -> Option<u64> {
            None
        }
    }

    pub(crate) fn read(path: &Path) -> Result<Option<String>, FileError> {
        std::fs::read_to_string(path)
            .map(Some)
            .map_err(|_| FileError)
    }

    pub(crate) fn write(path: &Path, text: &str) -> Result<(), FileError> {
        std::fs::write(path, text).map_err(|_| FileError)
    }
}

thread_local! {
    static DIRECTORY: OnceCell<TempDir> = const { OnceCell::new() };
}

fuzz_target!(|input: &[u8]| -> Corpus {
    let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
        return Corpus::Reject;
    };
    let (name, content) = (&input[..end], &input[end + 1..]);
    let Ok(name) = std::str::from_utf8(name) else {
        return Corpus::Reject;
    };
    DIRECTORY.with(|directory| {
        let directory = directory
            .get_or_init(|| tempfile::tempdir().expect("failed to create a temporary directory"));
        parse_file(name, content, directory.path())
    })
});

/// Parses `content` as the file `name`. If the name is unknown, tells the fuzzer to keep the input out of its corpus.
///
/// The `fuzzing::*` functions contain their own assertions. For the two key files, the parser's result is ignored, so
/// only a panic fails the test.
fn parse_file(name: &str, content: &[u8], directory: &Path) -> Corpus {
    let path = directory.join("file");
    let write_input = || write_private(&path, content).expect("failed to write the input");
    match name {
        "agent.toml" => {
            write_input();
            fuzzing::agent_config(&path);
        }
        "own-configuration.json" => {
            write_input();
            fuzzing::local_config(&path);
        }
        "reloads.json" => {
            write_input();
            fuzzing::reload_log(&path);
        }
        "join-tokens.json" => {
            write_input();
            fuzzing::join_tokens(&path);
        }
        "applied.json" => {
            write_input();
            check_applied_state(&path);
        }
        "node.key" => {
            write_input();
            let _ = NodeKey::load_or_create(&path);
        }
        "fleet-keys.json" => {
            write_input();
            open_keyring(&path, directory);
        }
        "lb-agent.token" => {
            write_input();
            if let Err(error) = read_token(&path) {
                assert!(
                    error.contains("/file: "),
                    "error does not name the file: {error}"
                );
            }
        }
        ".netrc" => {
            let text = String::from_utf8_lossy(content);
            if let Some((user, password)) = netrc::login(&text, "lb1") {
                let tokens: Vec<_> = text.split_whitespace().collect();
                assert!(
                    tokens.contains(&user.as_str()),
                    "user {user:?} is not in the input"
                );
                assert!(password.is_empty() || tokens.contains(&password.as_str()));
            }
        }
        _ => return Corpus::Reject,
    }
    Corpus::Keep
}

/// Writes a file with mode 0600, because the agent rejects some files if other users can read them.
fn write_private(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut options = std::fs::OpenOptions::new();
    let file = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path);
    file?.write_all(content)
}

fn check_applied_state(path: &Path) {
    let files = files::Files(path.to_owned());
    if let Ok(applied::AppliedStateFile::Applied(state)) = applied::read_applied(&files) {
        applied::write_applied(&files, &state).expect("failed to write the applied state");
        match applied::read_applied(&files) {
            Ok(applied::AppliedStateFile::Applied(reparsed)) => assert_eq!(reparsed, state),
            other => panic!("applied state does not round-trip: {other:?}"),
        }
    }
}

fn open_keyring(path: &Path, directory: &Path) {
    let node_key =
        NodeKey::load_or_create(&directory.join("own.key")).expect("failed to create the node key");
    let fleet = FleetName::new("shop").expect("invalid fleet name");
    let _ = Keyring::open(node_key, fleet, path.to_owned());
}
