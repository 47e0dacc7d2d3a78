//! Checks that the configurations of earlier releases (`tests/released`) still load, and that the fixtures for the next
//! release (`tests/agent-files`) cover every key.

use std::collections::BTreeSet;
use std::fs;

use figment::value::Dict;

use super::*;

fn tests_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests")
}

/// Returns the path and text of each file in `directory`, with `@DIR@` in the text replaced by `base_dir`.
fn read_fixtures(directory: &Path, base_dir: &Path) -> Vec<(PathBuf, String)> {
    let entries = fs::read_dir(directory).unwrap().flatten();
    let base_dir = base_dir.display().to_string();
    let fixtures = entries.map(|entry| {
        let text = fs::read_to_string(entry.path()).unwrap();
        (entry.path(), text.replace("@DIR@", &base_dir))
    });
    fixtures.collect()
}

fn load(text: &str) -> Result<Config, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("agent.toml");
    fs::write(&path, text).unwrap();
    Config::load(&path).map_err(|error| error.to_string())
}

#[test]
fn released_configs_still_load() {
    let base_dir = tempfile::tempdir().unwrap();
    fs::write(base_dir.path().join("update.secret"), "c2VjcmV0").unwrap();
    let releases = fs::read_dir(tests_dir().join("released"))
        .unwrap()
        .flatten();
    let fixture_dirs = releases.map(|release| release.path().join("agent-files"));
    let mut loaded_count = 0;
    for dir in fixture_dirs.filter(|dir| dir.is_dir()) {
        for (path, text) in read_fixtures(&dir, base_dir.path()) {
            if let Err(error) = load(&text) {
                panic!("{}: {error}", path.display());
            }
            loaded_count += 1;
        }
    }
    assert!(loaded_count > 0, "no released configurations found");
}

#[test]
fn fixtures_cover_every_key() {
    // Collect the keys that the fixtures set, as `key` or `section.key`.
    let mut covered: BTreeSet<String> = BTreeSet::new();
    for (_, text) in read_fixtures(&tests_dir().join("agent-files"), Path::new("/")) {
        let file: Dict = Figment::from(Toml::string(&text)).extract().unwrap();
        for (key, value) in file {
            let section_keys = value.as_dict().into_iter().flat_map(Dict::keys);
            covered.extend(section_keys.map(|name| format!("{key}.{name}")));
            covered.insert(key);
        }
    }
    let sections: Vec<_> = covered
        .iter()
        .filter_map(|key| key.split_once('.'))
        .collect();
    let sections: BTreeSet<_> = sections.into_iter().map(|(section, _)| section).collect();
    // The keys of these sections are user-defined.
    let sections = sections
        .into_iter()
        .filter(|name| !["dns_keys", "kubernetes"].contains(name));
    // To learn a section's valid keys, load an unknown key and parse the error. The section "" is the top level.
    for section in sections.chain([""]) {
        let (header, prefix) = match section {
            "" => (String::new(), String::new()),
            name => (format!("[{name}]\n"), format!("{name}.")),
        };
        let error = load(&format!("{header}no_such_key = 1")).unwrap_err();
        let (_, valid_keys) = error.split_once("valid keys: ").expect(&error);
        for key in valid_keys.lines().next().unwrap_or_default().split(", ") {
            let key = format!("{prefix}{key}");
            assert!(
                covered.contains(&key),
                "{key} is missing from tests/agent-files"
            );
        }
    }
}
