//! What an agent reads from its own disk at its start: whatever stands there is read or refused with the file's name and
//! what is wrong, and what was read and is written again reads the same.
//!
//! An input is the file's name on the first line, and what stands in it.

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
#[path = "../../crates/cli/src/commands/questions/netrc.rs"]
mod netrc;

use identity::{ProcessId, all};

/// What the notes say of a socket on which HAProxy listens.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
struct ListeningSocket {
    address: std::net::SocketAddr,
    descriptor: Option<u32>,
    inode: u64,
}

/// Nobody looks at processes here.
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
}

mod binary {
    pub(crate) use hafleet_haproxy::Version;
}
mod plan {
    pub(crate) use hafleet_haproxy::plan::Known;
}
mod render {
    pub(crate) use hafleet_haproxy::Listener;
}
mod runtime {
    pub(crate) use hafleet_haproxy::runtime::AdminState;
}

/// The directory in which HAProxy's files are, as far as the notes on what was applied need one.
mod files {
    use std::path::{Path, PathBuf};

    #[derive(Debug)]
    pub(crate) struct FileError;

    pub(crate) struct Files(pub(crate) PathBuf);

    impl Files {
        pub(crate) fn applied(&self) -> PathBuf {
            self.0.clone()
        }

        pub(crate) fn config(&self) -> &Path {
            &self.0
        }

        pub(crate) fn generation_of(&self, _: &Path) -> Option<u64> {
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
    static PLACE: OnceCell<TempDir> = const { OnceCell::new() };
}

fuzz_target!(|input: &[u8]| -> Corpus {
    let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
        return Corpus::Reject;
    };
    let (name, content) = (&input[..end], &input[end + 1..]);
    let Ok(name) = std::str::from_utf8(name) else {
        return Corpus::Reject;
    };
    PLACE.with(|place| {
        let place = place.get_or_init(|| tempfile::tempdir().expect("failed to create a temporary directory"));
        match read(name, content, place.path()) {
            Some(()) => Corpus::Keep,
            None => Corpus::Reject,
        }
    })
});

/// Reads `content` as the file `name`; none if there is no such file.
fn read(name: &str, content: &[u8], place: &Path) -> Option<()> {
    let path = place.join("file");
    let written = || write_for_oneself(&path, content).expect("failed to write the input");
    match name {
        "agent.toml" => {
            written();
            fuzzing::agent_file(&path);
        }
        "own-configuration.json" => {
            written();
            fuzzing::own_configuration(&path);
        }
        "reloads.json" => {
            written();
            fuzzing::log_of_reloads(&path);
        }
        "join-tokens.json" => {
            written();
            fuzzing::join_tokens(&path);
        }
        "applied.json" => {
            written();
            notes(&path);
        }
        "node.key" => {
            written();
            let _ = NodeKey::load_or_create(&path);
        }
        "fleet-keys.json" => {
            written();
            fleet_keys(&path, place);
        }
        "lb-agent.token" => {
            written();
            if let Err(words) = read_token(&path) {
                assert!(words.contains("/file: "), "error does not name the file: {words}");
            }
        }
        ".netrc" => {
            let text = String::from_utf8_lossy(content);
            if let Some((user, password)) = netrc::login(&text, "lb1") {
                let words: Vec<_> = text.split_whitespace().collect();
                assert!(words.contains(&user.as_str()), "user {user:?} is not in the input");
                assert!(password.is_empty() || words.contains(&password.as_str()));
            }
        }
        _ => return None,
    }
    Some(())
}

/// Others may not read it: some files are refused where they may.
fn write_for_oneself(path: &Path, content: &[u8]) -> std::io::Result<()> {
    let mut options = std::fs::OpenOptions::new();
    let opened = options
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path);
    opened?.write_all(content)
}

fn notes(path: &Path) {
    let files = files::Files(path.to_owned());
    if let Ok(applied::Restored::Applied(state)) = applied::read_applied(&files) {
        applied::write_applied(&files, &state).expect("failed to write the applied state");
        match applied::read_applied(&files) {
            Ok(applied::Restored::Applied(again)) => assert_eq!(again, state),
            other => panic!("applied state does not round-trip: {other:?}"),
        }
    }
}

fn fleet_keys(path: &Path, place: &Path) {
    let own = NodeKey::load_or_create(&place.join("own.key")).expect("failed to create the node key");
    let fleet = FleetName::new("shop").expect("invalid fleet name");
    let _ = Keyring::open(own, fleet, path.to_owned());
}
