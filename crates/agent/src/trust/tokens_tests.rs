//! Tests of single use, expiry, node binding and persistence of join tokens.

use std::sync::{Arc, mpsc};

use super::*;

fn node_id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn time_at_ms(ms: i64) -> Timestamp {
    Timestamp::from_millisecond(1_800_000_000_000 + ms).unwrap()
}

/// Returns a token that expires after 60 s and whose secret is "secret". If `node` is given, only that node may use it.
fn token(id: &str, node: Option<&str>) -> StoredToken {
    StoredToken {
        id: id.into(),
        secret: Digest::of(b"secret"),
        node: node.map(self::node_id),
        addresses: Vec::new(),
        expires_at_ms: time_at_ms(60_000).as_millisecond(),
        author: "ada (admin)".into(),
        used_by: None,
        revoked_up_to_ms: 0,
        author_serial: String::new(),
        author_held_since_ms: 0,
    }
}

fn open_store(directory: &tempfile::TempDir) -> TokenStore {
    TokenStore::open(directory.path().join("tokens.json")).unwrap()
}

#[test]
fn token_is_single_use_across_restarts() {
    let directory = tempfile::tempdir().unwrap();
    let tokens = open_store(&directory);
    tokens.add(token("a", Some("lb9")), time_at_ms(0)).unwrap();
    let tokens = open_store(&directory);
    assert!(tokens.check("a", "secret", None, time_at_ms(1)).is_ok());
    assert_eq!(
        tokens
            .redeem("a", "secret", &node_id("lb9"), time_at_ms(2))
            .unwrap(),
        Ok(())
    );
    for tokens in [&tokens, &open_store(&directory)] {
        let second_use = tokens
            .redeem("a", "secret", &node_id("lb9"), time_at_ms(3))
            .unwrap();
        assert_eq!(second_use, Err(JoinTokenError::Used(node_id("lb9"))));
        assert!(tokens.was_redeemed_by(&node_id("lb9")));
    }
}

#[test]
fn only_one_concurrent_redemption_succeeds() {
    let directory = tempfile::tempdir().unwrap();
    let tokens = Arc::new(open_store(&directory));
    tokens.add(token("a", None), time_at_ms(0)).unwrap();
    let redeem = |number: u8| {
        let tokens = Arc::clone(&tokens);
        std::thread::spawn(move || {
            let node = node_id(&format!("lb{number}"));
            tokens
                .redeem("a", "secret", &node, time_at_ms(1))
                .unwrap()
                .is_ok()
        })
    };
    let threads: Vec<_> = (0..16).map(redeem).collect();
    let results = threads.into_iter().filter_map(|thread| thread.join().ok());
    assert_eq!(results.filter(|succeeded| *succeeded).count(), 1);
}

#[test]
fn rejection_states_the_reason() {
    let directory = tempfile::tempdir().unwrap();
    let tokens = open_store(&directory);
    tokens.add(token("a", Some("lb9")), time_at_ms(0)).unwrap();
    let check = |id, secret, node, now| tokens.check(id, secret, node, now).map(|_| ());
    assert_eq!(
        check("b", "secret", None, time_at_ms(1)),
        Err(JoinTokenError::Unknown)
    );
    assert_eq!(
        check("a", "secre", None, time_at_ms(1)),
        Err(JoinTokenError::Unknown)
    );
    assert_eq!(
        check("a", "", None, time_at_ms(1)),
        Err(JoinTokenError::Unknown)
    );
    let other_node = node_id("lb8");
    assert_eq!(
        check("a", "secret", Some(&other_node), time_at_ms(1)),
        Err(JoinTokenError::WrongNode(node_id("lb9")))
    );
    let expired = check("a", "secret", None, time_at_ms(60_000));
    assert_eq!(expired, Err(JoinTokenError::Expired(time_at_ms(60_000))));

    assert!(tokens.remove("a", time_at_ms(1)).unwrap());
    assert!(!tokens.remove("a", time_at_ms(1)).unwrap());
    assert_eq!(
        check("a", "secret", None, time_at_ms(1)),
        Err(JoinTokenError::Unknown)
    );
}

#[test]
fn token_count_is_limited_and_expired_tokens_are_pruned() {
    let directory = tempfile::tempdir().unwrap();
    let tokens = open_store(&directory);
    for number in 0..MAX_VALID_TOKENS {
        let token = token(&number.to_string(), None);
        // Bypass `add`, which would rewrite the file for every token.
        tokens.tokens.lock().push(token);
    }
    assert!(tokens.add(token("more", None), time_at_ms(0)).is_err());

    // Expired tokens stay listed until the retention period has passed. The next write then prunes them.
    assert_eq!(tokens.list(time_at_ms(61_000)).len(), MAX_VALID_TOKENS);
    let after_retention = time_at_ms(i64::try_from(RETENTION.as_millis()).unwrap() + 60_000);
    tokens
        .add(
            StoredToken {
                expires_at_ms: i64::MAX,
                ..token("more", None)
            },
            after_retention,
        )
        .unwrap();
    assert_eq!(open_store(&directory).list(after_retention).len(), 1);
}

#[test]
fn failed_write_does_not_redeem_the_token() {
    let directory = tempfile::tempdir().unwrap();
    let tokens = open_store(&directory);
    tokens.add(token("a", None), time_at_ms(0)).unwrap();
    // Point the store at a directory that does not exist, so that every write fails.
    let missing_directory = directory.path().join("gone");
    let tokens = TokenStore {
        path: missing_directory.join("tokens.json"),
        ..tokens
    };
    assert!(
        tokens
            .redeem("a", "secret", &node_id("lb9"), time_at_ms(1))
            .is_err()
    );
    assert!(tokens.check("a", "secret", None, time_at_ms(1)).is_ok());
}

#[test]
fn waiting_for_a_hung_write_blocks_no_worker_thread() {
    let directory = tempfile::tempdir().unwrap();
    let tokens = Arc::new(open_store(&directory));
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = runtime.worker_threads(1).build().unwrap();
    let (started, events) = mpsc::channel();

    // The second task starts only if the first one has released the only worker thread.
    let hung_write = tokens.tokens.lock();
    for _ in 0..2 {
        let (tokens, started) = (Arc::clone(&tokens), started.clone());
        runtime.spawn(async move {
            started.send(()).unwrap();
            tokens.has_valid(time_at_ms(0))
        });
        events.recv_timeout(Duration::from_secs(30)).unwrap();
    }
    drop(hung_write);
}
