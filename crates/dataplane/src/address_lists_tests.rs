//! Tests of address lists, the local files that access rules name in `deny_file` or `allow_file`.
//!
//! A suspicious update of a file is *held back*: the old list stays in effect until an operator approves the update.
//! The agent keeps a *persisted copy* of the list in effect, so that the old list also survives a restart.
use hafleet_model::spec;

use super::*;

/// The argument of `approve`. Only a forced approval accepts a *lockout* entry, such as a CIDR that denies all clients.
const FORCE: bool = true;
const NO_FORCE: bool = false;

/// Writes a list of `count` addresses. Backdates the file, because a file newer than `MIN_FILE_AGE` counts as still
/// being written. The mtime depends on `count`, so that each write is noticed.
fn write(path: &Path, count: u8) {
    let lines = (0..count).map(|last| format!("192.0.2.{last}\n"));
    fs::write(path, lines.collect::<String>()).unwrap();
    let file = fs::File::options().write(true).open(path).unwrap();
    let mtime = SystemTime::now() - Duration::from_secs(60 + u64::from(count));
    file.set_modified(mtime).unwrap();
}

#[test]
fn update_is_held_back_if_deny_list_shrinks_or_disappears() {
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("feed.txt");
    let text = format!(
        "version: 1\nfrontends: [{{name: web, binds: [{{port: 80}}], access: [{{deny_file: {}}}], default_backend: app}}]\nbackends: [{{name: app}}]\n",
        path.display()
    );
    let spec = spec::load(&text).unwrap().spec;
    let network_count = |lists: &ListsCache| {
        let current = lists.current(&spec);
        current.values().next().map(|text| text.lines().count())
    };
    let hold_reason = |lists: &ListsCache| {
        let [(_, reason), _] = lists.conditions(None);
        reason
    };
    let lists = ListsCache::new(home.path(), LockoutGuard::default);
    assert_eq!(
        network_count(&lists),
        None,
        "a missing list is left for HAProxy to report"
    );

    // The first readable version is accepted.
    write(&path, 40);
    assert_eq!(
        (network_count(&lists), hold_reason(&lists)),
        (Some(40), None)
    );
    lists.persist(&spec);

    // A version that has lost most of its networks is held back.
    write(&path, 3);
    assert_eq!(network_count(&lists), Some(40));
    assert!(
        hold_reason(&lists)
            .unwrap()
            .contains("shrank from 40 networks to 3")
    );

    // A new cache simulates a restart. It loads the persisted copy.
    let lists = ListsCache::new(home.path(), LockoutGuard::default);
    assert_eq!(network_count(&lists), Some(40), "after a restart");
    fs::remove_file(&path).unwrap();
    lists.approve(NO_FORCE);
    assert_eq!(
        network_count(&lists),
        Some(40),
        "a missing file cannot be approved"
    );
    assert!(hold_reason(&lists).unwrap().contains("cannot be read"));

    // An empty file takes effect only after an approval.
    write(&path, 0);
    assert_eq!(network_count(&lists), Some(40));
    lists.approve(NO_FORCE);
    assert_eq!(
        (network_count(&lists), hold_reason(&lists)),
        (Some(0), None)
    );

    // `embed_in` adds the list to the spec's `files`, and replaces the local path with that file's name.
    let mut embedded = spec.clone();
    lists.embed_in(&mut embedded);
    let name = embedded.frontends[0].access[0].deny_file.clone().unwrap();
    assert!(embedded.files.contains_key(&name) && !name.contains('/'));

    // The persisted copy is deleted once the spec no longer uses the list.
    lists.persist(&Spec::default());
    let remaining = fs::read_dir(home.path().join("lists")).unwrap();
    assert_eq!(remaining.count(), 0);
}

/// A node whose spec references one local list.
struct Node {
    home: tempfile::TempDir,
    spec: Spec,
    lists: ListsCache,
    writes: u64,
}

impl Node {
    /// `field` is the access rule's field that references the list: `deny_file` or `allow_file`.
    fn new(field: &str) -> Self {
        let home = tempfile::tempdir().unwrap();
        let text = format!(
            "version: 1\nfrontends: [{{name: web, binds: [{{port: 80}}], access: [{{{field}: {}/list}}], default_backend: app}}]\nbackends: [{{name: app}}]\n",
            home.path().display()
        );
        Self {
            spec: spec::load(&text).unwrap().spec,
            lists: ListsCache::new(home.path(), LockoutGuard::default),
            home,
            writes: 0,
        }
    }

    /// Writes the list, with an mtime that is older than `MIN_FILE_AGE` but later than that of the previous write.
    fn write(&mut self, content: &str) {
        let path = self.home.path().join("list");
        fs::write(&path, content).unwrap();
        self.writes += 1;
        let file = fs::File::options().write(true).open(path).unwrap();
        let mtime = SystemTime::now() - Duration::from_secs(100 - self.writes);
        file.set_modified(mtime).unwrap();
    }

    /// Simulates an apply, and returns the list that HAProxy would read.
    fn apply(&self) -> String {
        let current = self.lists.current(&self.spec);
        self.lists.persist(&self.spec);
        current.values().next().unwrap().to_string()
    }

    fn restart(&mut self) {
        self.lists = ListsCache::new(self.home.path(), LockoutGuard::default);
    }

    fn problems(&self) -> String {
        let conditions = self.lists.conditions(None).into_iter();
        conditions.filter_map(|(_, text)| text).collect()
    }
}

#[test]
fn new_lockout_entry_is_skipped_until_forced() {
    let mut node = Node::new("deny_file");
    node.write("192.0.2.1\n");
    node.apply();
    node.write("192.0.2.2\n0.0.0.0/0\n");
    assert_eq!(node.apply(), "192.0.2.2\n");
    assert!(node.problems().contains("line 2 (0.0.0.0/0) is skipped"));

    // Neither a restart nor an ordinary approval accepts the entry.
    node.restart();
    node.apply();
    node.lists.approve(NO_FORCE);
    assert_eq!(node.apply(), "192.0.2.2\n");

    // A forced approval accepts the entry, and later versions of the list may keep it.
    node.lists.approve(FORCE);
    assert_eq!(node.apply(), "192.0.2.2\n0.0.0.0/0\n");
    node.write("192.0.2.3\n0.0.0.0/0\n");
    assert_eq!(node.apply(), "192.0.2.3\n0.0.0.0/0\n");
}

#[test]
fn agent_upgrade_does_not_change_which_addresses_are_denied() {
    let mut node = Node::new("deny_file");
    // Agent 0.3.0 read only the first address of a range. For the content in `file` below, it persisted
    // `old_conversion`. Recreate that state, and then restart to simulate the upgrade.
    let old_conversion = "192.0.2.8\n0.0.0.0/0\n";
    node.write(old_conversion);
    node.apply();
    let file = "192.0.2.8 - 192.0.2.15\n0.0.0.0/0\n";
    node.write(file);
    node.restart();
    assert_eq!(node.apply(), old_conversion);
    assert!(node.problems().contains("as before 0.4.0"));

    // Rewriting the same content changes nothing. Only new content makes the whole range take effect.
    node.write(file);
    assert_eq!(node.apply(), old_conversion);
    node.write(&format!("{file}192.0.2.99\n"));
    assert_eq!(node.apply(), "192.0.2.8/29\n0.0.0.0/0\n192.0.2.99\n");
}

#[test]
fn allow_list_may_shrink_but_is_held_back_on_invalid_line() {
    let mut node = Node::new("allow_file");
    node.write("192.0.2.8-192.0.2.15 ; office\n");
    assert_eq!(node.apply(), "192.0.2.8/29\n");
    node.write("192.0.2.300\n");
    assert_eq!(node.apply(), "192.0.2.8/29\n");
    assert!(node.problems().contains("line 1 "));
    node.write("# closed\n");
    assert_eq!(node.apply(), "# closed\n");
    assert_eq!(node.problems(), "");
}

#[test]
fn blank_allow_list_is_held_back_until_approved() {
    let mut node = Node::new("allow_file");
    node.write("192.0.2.1\n");
    node.apply();
    node.write("");
    assert_eq!(node.apply(), "192.0.2.1\n");
    node.restart();
    assert_eq!(node.apply(), "192.0.2.1\n");
    assert!(node.problems().contains("networks to none"));

    node.lists.approve(NO_FORCE);
    assert_eq!(node.apply(), "");
    node.restart();
    assert_eq!(node.apply(), "");
    assert_eq!(node.problems(), "");
}

#[test]
fn failed_save_is_retried() {
    let mut node = Node::new("deny_file");
    // A file in place of the directory makes the save fail.
    let dir = node.home.path().join("lists");
    fs::write(&dir, "").unwrap();
    node.write("192.0.2.1\n");
    node.apply();
    fs::remove_file(&dir).unwrap();
    node.apply();

    node.write("");
    node.restart();
    assert_eq!(node.apply(), "192.0.2.1\n");
}
