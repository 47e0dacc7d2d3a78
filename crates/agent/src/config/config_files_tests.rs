//! Agents' files that use every key (`tests/agent-files`), and those of earlier releases (`tests/released`), which have to
//! be read for good.

use std::collections::BTreeSet;
use std::fs;

use figment::value::Dict;

use super::*;

fn tests() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests")
}

/// The files in `directory`, with the directory that they name in place.
fn files(directory: &Path, place: &Path) -> Vec<(PathBuf, String)> {
    let entries = fs::read_dir(directory).unwrap().flatten();
    let place = place.display().to_string();
    let read = entries.map(|entry| {
        let text = fs::read_to_string(entry.path()).unwrap();
        (entry.path(), text.replace("@DIR@", &place))
    });
    read.collect()
}

fn load(text: &str) -> Result<Config, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    fs::write(&path, text).unwrap();
    Config::load(&path).map_err(|error| error.to_string())
}

#[test]
fn every_agents_file_of_a_release_is_still_read() {
    let place = tempfile::tempdir().unwrap();
    fs::write(place.path().join("update.secret"), "c2VjcmV0").unwrap();
    let releases = fs::read_dir(tests().join("released")).unwrap().flatten();
    let folders = releases.map(|release| release.path().join("agent-files"));
    let mut count = 0;
    for folder in folders.filter(|folder| folder.is_dir()) {
        for (path, text) in files(&folder, place.path()) {
            if let Err(error) = load(&text) {
                panic!("{}: {error}", path.display());
            }
            count += 1;
        }
    }
    assert!(count > 0, "no released configurations found");
}

#[test]
fn the_files_for_the_next_release_have_every_key() {
    let mut given: BTreeSet<String> = BTreeSet::new();
    for (_, text) in files(&tests().join("agent-files"), Path::new("/")) {
        let file: Dict = Figment::from(Toml::string(&text)).extract().unwrap();
        for (key, value) in file {
            let section = value.as_dict().into_iter().flat_map(Dict::keys);
            given.extend(section.map(|name| format!("{key}.{name}")));
            given.insert(key);
        }
    }
    let sections: Vec<_> = given.iter().filter_map(|key| key.split_once('.')).collect();
    let sections: BTreeSet<_> = sections.into_iter().map(|(section, _)| section).collect();
    // Their own names stand where the others have keys.
    let sections = sections.into_iter().filter(|name| *name != "dns_keys");
    for section in sections.chain([""]) {
        let (head, prefix) = match section {
            "" => (String::new(), String::new()),
            name => (format!("[{name}]\n"), format!("{name}.")),
        };
        let error = load(&format!("{head}no_such_key = 1")).unwrap_err();
        let (_, known) = error.split_once("valid keys: ").expect(&error);
        for key in known.lines().next().unwrap_or_default().split(", ") {
            let key = format!("{prefix}{key}");
            assert!(
                given.contains(&key),
                "{key} is missing from tests/agent-files"
            );
        }
    }
}
