use std::fs::{self, Permissions};

use super::*;

fn guarded(lb_agent: &str) -> (tempfile::TempDir, Guarded) {
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "node_id = \"lb1\"\nfleet = \"shop\"\naddress = \"192.0.2.1\"\ntls = {{ ca = \"{0}/ca.pem\", certificate = \"{0}/cert.pem\", key = \"{0}/key.pem\" }}\n{lb_agent}",
        dir.path().display()
    );
    let path = dir.path().join("agent.toml");
    fs::write(&path, text).unwrap();
    let config = Config::load(&path).unwrap();
    (dir, Guarded::new(&config))
}

/// The id of a problem, which the book explains.
fn ids(problem: Option<Problem>) -> Option<String> {
    let id = problem?.id;
    let book = include_str!("../../../../docs/src/security.md");
    assert!(book.contains(&format!("\n| `{id}` |")), "{id}");
    Some(id)
}

#[test]
fn a_key_that_others_can_read_is_told() {
    let (dir, guarded) = guarded("");
    let key = dir.path().join("key.pem");
    fs::write(&key, "made for this test").unwrap();
    for (mode, is_told) in [(0o600, false), (0o640, false), (0o644, true)] {
        fs::set_permissions(&key, Permissions::from_mode(mode)).unwrap();
        assert_eq!(guarded.readable_key().is_some(), is_told, "{mode:o}");
    }
}

#[test]
fn the_authority_s_key_does_not_belong_on_a_load_balancer() {
    let (dir, mut guarded) = guarded("");
    guarded.authority_keys[1] = dir.path().join("made-by-init");
    assert_eq!(ids(guarded.authority_key()), None);
    for file in ["made-by-init", "ca-key.pem"] {
        let path = dir.path().join(file);
        fs::write(&path, "made for this test").unwrap();
        let told = guarded.authority_key().unwrap();
        assert_eq!(told.id, "authority-key-here");
        assert!(told.cause.contains(file), "{told:?}");
        fs::remove_file(path).unwrap();
    }
}

#[test]
fn users_who_are_as_good_as_root_are_told_of() {
    let part = "[lb_agent]\nscope = \"node\"\ndefault_backend = \"app\"\n";
    let (_dir, open) = guarded(&format!("{part}users = [\"1001\"]\n"));
    let told = open.local_users().unwrap();
    assert_eq!(told.id, "lb-agent-open");
    assert!(told.sentence.contains("uid 1001"), "{told:?}");
    for file in ["", part] {
        let (_dir, none) = guarded(file);
        assert_eq!(ids(none.local_users()), None, "root itself is not reported");
    }
}

#[test]
fn access_logs_that_everybody_can_read_are_told() {
    let (dir, mut guarded) = guarded("");
    let (logs, bucket) = (dir.path().join("logs"), dir.path().join("logs/bucket"));
    fs::create_dir_all(&bucket).unwrap();
    guarded.access_logs = Some(logs.clone());
    let file = bucket.join("shop.log");
    fs::write(&file, "made for this test").unwrap();
    let set = |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    for (of_logs, of_bucket, of_file, is_told) in [
        (0o755, 0o755, 0o644, true),
        (0o755, 0o755, 0o640, false),
        (0o755, 0o750, 0o644, false),
        (0o750, 0o755, 0o644, false),
    ] {
        set(&logs, of_logs);
        set(&bucket, of_bucket);
        set(&file, of_file);
        let told = ids(guarded.access_logs());
        assert_eq!(
            told.is_some(),
            is_told,
            "{of_logs:o} {of_bucket:o} {of_file:o}"
        );
    }
}

#[test]
fn a_program_of_roots_that_others_can_replace_is_told() {
    let (dir, guarded) = guarded("");
    let system = Path::new("/bin/sh");
    assert_eq!(ids(guarded.open_program([Some(system), None])), None);
    let own = dir.path().join("haproxy");
    fs::copy(system, &own).unwrap();
    fs::set_permissions(&own, Permissions::from_mode(0o777)).unwrap();
    let told = ids(guarded.open_program([Some(system), Some(&own)]));
    assert_eq!(told.as_deref(), Some("program-open"));
}
