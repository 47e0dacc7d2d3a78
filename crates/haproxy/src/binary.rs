//! Which HAProxy is installed: where its program is and which version it has.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use hafleet_haproxy_config::version::IDLE_CLOSE;
pub use hafleet_haproxy_config::version::Version;
use tokio::process::Command;

use crate::files::Stamp;

/// How long `haproxy -v` may take.
const DEADLINE: Duration = Duration::from_secs(10);

/// Why no HAProxy can be used. Permanent: it stays until someone installs or configures one.
#[derive(Debug, thiserror::Error)]
pub enum BinaryError {
    /// There is none.
    #[error(
        "HAProxy was not found (searched {looked_for}); install it (`apt install haproxy`) or set \
         `haproxy.binary` to its path"
    )]
    Missing {
        /// The paths that were tried, for people.
        looked_for: String,
    },
    /// It could not be run.
    #[error("failed to run {}", path.display())]
    Unusable {
        /// The program.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
    /// It ran for longer than any HAProxy does to tell its version.
    #[error("{} -v timed out after {} s", path.display(), DEADLINE.as_secs())]
    Hangs {
        /// The program.
        path: PathBuf,
    },
    /// It is another program.
    #[error("{} is not HAProxy: `-v` printed {answer:?}", path.display())]
    NotHaproxy {
        /// The program.
        path: PathBuf,
        /// The beginning of what it wrote.
        answer: String,
    },
    /// It lacks what hafleet needs.
    #[error("{} is HAProxy {version}, but {} or newer is required", path.display(), Version::OLDEST)]
    TooOld {
        /// The program.
        path: PathBuf,
        /// Its version.
        version: Version,
    },
}

/// An HAProxy that can be used.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binary {
    /// The program.
    pub path: PathBuf,
    /// Its version.
    pub version: Version,
    /// Whether it knows [`IDLE_CLOSE`].
    pub has_idle_close: bool,
}

impl Binary {
    /// Finds HAProxy: at `configured` if given, else as `haproxy` in `PATH` and in `/usr/sbin` and `/usr/local/sbin`,
    /// which the `PATH` of services often lacks.
    ///
    /// # Errors
    /// When there is none, when it is too old, or when it is another program.
    pub async fn find(configured: Option<&Path>) -> Result<Self, BinaryError> {
        let candidates =
            configured.map_or_else(|| in_path("haproxy"), |path| vec![path.to_owned()]);
        let found = candidates.iter().find(|path| path.is_file());
        let Some(path) = found else {
            let names = candidates.iter().map(|path| path.display().to_string());
            return Err(BinaryError::Missing {
                looked_for: names.collect::<Vec<_>>().join(", "),
            });
        };
        let version = version_of(path).await?;
        if version < Version::OLDEST {
            return Err(BinaryError::TooOld {
                path: path.clone(),
                version,
            });
        }
        Ok(Self {
            has_idle_close: version >= WITH_ALL_OPTIONS || knows(path, IDLE_CLOSE).await,
            path: path.clone(),
            version,
        })
    }
}

/// The first version of which every release has all that hafleet writes.
const WITH_ALL_OPTIONS: Version = Version::new(2, 6, 0);

/// Whether the HAProxy at `path` takes `option` in a `defaults` section. One that cannot be asked is taken to.
async fn knows(path: &Path, option: &str) -> bool {
    let Ok(mut file) = tempfile::NamedTempFile::new() else {
        return true;
    };
    if writeln!(file, "defaults\n    mode http\n    {option}").is_err() {
        return true;
    }
    let mut check = Command::new(path);
    check.arg("-c").arg("-f").arg(file.path());
    let output = check.stdin(Stdio::null()).kill_on_drop(true).output();
    match tokio::time::timeout(DEADLINE, output).await {
        Ok(Ok(output)) => !String::from_utf8_lossy(&output.stderr).contains("unknown option"),
        _ => true,
    }
}

/// Where a program called `name` may be.
pub(crate) fn in_path(name: &str) -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let usual = ["/usr/sbin", "/usr/local/sbin", "/sbin"].map(PathBuf::from);
    let mut all: Vec<PathBuf> = Vec::new();
    for dir in std::env::split_paths(&path).chain(usual) {
        let candidate = dir.join(name);
        if dir.is_absolute() && !all.contains(&candidate) {
            all.push(candidate);
        }
    }
    all
}

/// The program that is installed, which may be another than the one that runs.
#[derive(Debug, Default)]
pub(crate) struct Installed(Option<(Stamp, String)>);

impl Installed {
    /// The version of the program at `path` as its build has it, such as `2.6.12-1+deb12u4`; none where it does not say. It is asked
    /// when its file is another than the last time.
    pub(crate) async fn version(&mut self, path: &Path) -> Option<String> {
        let stamp = Stamp::of(&path.metadata().ok()?);
        if self.0.as_ref().is_none_or(|(known, _)| *known != stamp) {
            let answer = answer_of(path).await.ok()?;
            self.0 = Some((stamp, version_in(&answer)?.to_owned()));
        }
        self.0.as_ref().map(|(_, version)| version.clone())
    }
}

async fn version_of(path: &Path) -> Result<Version, BinaryError> {
    let text = answer_of(path).await?;
    let version = version_in(&text).and_then(|word| word.parse().ok());
    version.ok_or_else(|| BinaryError::NotHaproxy {
        path: path.to_owned(),
        answer: text.chars().take(100).collect(),
    })
}

/// What the program at `path` answers to `-v`.
async fn answer_of(path: &Path) -> Result<String, BinaryError> {
    let output = Command::new(path)
        .arg("-v")
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(DEADLINE, output)
        .await
        .map_err(|_| BinaryError::Hangs {
            path: path.to_owned(),
        })?
        .map_err(|source| BinaryError::Unusable {
            path: path.to_owned(),
            source,
        })?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// `HAProxy version 2.6.12-1+deb12u4 2026/10/17 - https://haproxy.org/`; before 2.4, `HA-Proxy version …`.
fn version_in(text: &str) -> Option<&str> {
    let mut words = text.lines().next()?.split_whitespace();
    let is_haproxy = matches!(words.next(), Some("HAProxy" | "HA-Proxy"));
    if !is_haproxy || words.next() != Some("version") {
        return None;
    }
    words.next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_of_all_builds_are_read() {
        let cases = [
            (
                "HAProxy version 2.6.12-1+deb12u4 2026/10/17 - https://haproxy.org/",
                "2.6.12",
            ),
            ("HA-Proxy version 2.2.9-2+deb11u6 2023/12/30", "2.2.9"),
            ("HAProxy version 3.1-dev5-abcdef 2024/08/01", "3.1.0"),
            ("HAProxy version 2.8.3~bpo11+1 2024/01/01", "2.8.3"),
        ];
        for (answer, version) in cases {
            let found: Version = version_in(answer).unwrap().parse().unwrap();
            assert_eq!(found.to_string(), version);
        }
        for answer in ["", "nginx version: 1.2", "HAProxy version"] {
            assert_eq!(version_in(answer), None, "{answer}");
        }
    }

    #[tokio::test]
    async fn the_installed_one_is_found() {
        let binary = Binary::find(None).await.unwrap();
        assert!(binary.version >= Version::OLDEST);
    }

    #[tokio::test]
    async fn a_missing_one_is_named_with_the_way_out() {
        let error = Binary::find(Some(Path::new("/nowhere/haproxy")))
            .await
            .unwrap_err();
        let words = error.to_string();
        assert!(
            words.contains("/nowhere/haproxy") && words.contains("haproxy.binary"),
            "{words}"
        );
    }

    #[tokio::test]
    async fn other_programs_and_old_versions_are_refused() {
        let dir = tempfile::tempdir().unwrap();
        let script = |name: &str, answer: &str| {
            use std::os::unix::fs::PermissionsExt as _;
            let path = dir.path().join(name);
            std::fs::write(&path, format!("#!/bin/sh\necho '{answer}'\n")).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
            path
        };
        let other = script("other", "busybox");
        let old = script("old", "HA-Proxy version 2.2.9 2023/12/30");
        // `-v` and `-c` are answered alike: both words stand in the first line.
        let early = "HAProxy version 2.4.8 2021/11/03";
        let [without, with] = ["unknown option", "valid"]
            .map(|word| script(word, &format!("{early}'; echo '{word}' >&2; echo '")));
        for (path, has_idle_close) in [(without, false), (with, true)] {
            let found = Binary::find(Some(&path)).await.unwrap();
            assert_eq!(found.has_idle_close, has_idle_close);
        }
        assert!(matches!(
            Binary::find(Some(&other)).await,
            Err(BinaryError::NotHaproxy { .. })
        ));
        assert!(matches!(
            Binary::find(Some(&old)).await,
            Err(BinaryError::TooOld { .. })
        ));
    }
}
