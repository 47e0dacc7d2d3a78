//! Tests of gossip frame validation. A *frame* is one encoded message of the `chitchat` gossip library, and these tests
//! encode their messages manually.
//!
//! A message can carry a digest, a delta or both. A *digest* lists, for each node, the latest version that the sender
//! knows. A *delta* carries the key-value pairs that the receiver lacks.

use chitchat::Serializable;
use proptest::prelude::*;

use super::*;

const SYN: u8 = 0;
const SYN_ACK: u8 = 1;
const ACK: u8 = 2;
/// The reply to a `Syn` from another cluster. It has no payload.
const BAD_CLUSTER: u8 = 3;
const UNKNOWN_MESSAGE_TYPE: u8 = 9;
const LOCAL_GENERATION: u64 = 5;
/// The deletion status of a key that is not deleted.
const STATUS_SET: u8 = 0;
/// The digest counters (see [`Message::digest`]) of a node with one heartbeat and no key-value pairs.
const HEARTBEAT_ONLY: [u64; 3] = [1, 0, 0];

/// Returns the rules with which [`local_node`], a member of the fleet `shop`, validates incoming frames.
fn rules() -> FrameRules {
    FrameRules::new(
        FleetName::new("shop").unwrap(),
        NodeId::new("me").unwrap(),
        LOCAL_GENERATION,
    )
}

fn node(name: &str, generation: u64) -> ChitchatId {
    ChitchatId::new(name, generation, "10.0.0.1:4433".parse().unwrap())
}

fn local_node() -> ChitchatId {
    node("me", LOCAL_GENERATION)
}

/// A builder of encoded chitchat messages.
struct Message(Vec<u8>);

impl Message {
    /// Starts a message with chitchat's magic number, protocol version 0 and the message type `kind`.
    fn new(kind: u8) -> Self {
        let mut bytes = 45_139_u16.to_le_bytes().to_vec();
        bytes.extend([0, kind]);
        Self(bytes)
    }

    fn put(mut self, value: &impl Serializable) -> Self {
        value.serialize(&mut self.0);
        self
    }

    /// Appends a digest. A node's counters are its heartbeat, last garbage-collected version and maximum version.
    fn digest(mut self, nodes: &[(ChitchatId, [u64; 3])]) -> Self {
        self = self.put(&u16::try_from(nodes.len()).unwrap());
        for (id, counters) in nodes {
            self = self
                .put(id)
                .put(&counters[0])
                .put(&counters[1])
                .put(&counters[2]);
        }
        self
    }

    /// Appends a delta that consists of one uncompressed block.
    fn delta(self, operations: &[Operation<'_>]) -> Self {
        let mut block = Vec::new();
        for operation in operations {
            operation.write(&mut block);
        }
        let mut message = self
            .put(&BLOCK_UNCOMPRESSED)
            .put(&u16::try_from(block.len()).unwrap());
        message.0.extend(block);
        message.put(&BLOCK_END)
    }
}

#[derive(Debug)]
enum Operation<'a> {
    /// Selects the node to which the following operations apply.
    Node {
        id: ChitchatId,
        last_gc_version: u64,
        /// The version after which the delta starts.
        from_version: u64,
    },
    /// The key, value, version and deletion status.
    KeyValue(&'a str, &'a str, u64, u8),
    SetMaxVersion(u64),
}

impl<'a> Operation<'a> {
    /// Selects the node `id`, for a delta that starts at version 0.
    fn node(id: ChitchatId) -> Self {
        Self::Node {
            id,
            last_gc_version: 0,
            from_version: 0,
        }
    }

    fn set(key: &'a str, value: &'a str, version: u64) -> Self {
        Self::KeyValue(key, value, version, STATUS_SET)
    }

    fn write(&self, block: &mut Vec<u8>) {
        match self {
            Self::Node {
                id,
                last_gc_version,
                from_version,
            } => {
                block.push(OP_NODE);
                id.serialize(block);
                last_gc_version.serialize(block);
                from_version.serialize(block);
            }
            Self::KeyValue(key, value, version, status) => {
                block.push(OP_KEY_VALUE);
                (*key).to_owned().serialize(block);
                (*value).to_owned().serialize(block);
                version.serialize(block);
                block.push(*status);
            }
            Self::SetMaxVersion(version) => {
                block.push(OP_SET_MAX_VERSION);
                version.serialize(block);
            }
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "simplifies the call sites")]
fn expect_rejection(message: Message) -> FrameError {
    rules().check(&message.0).unwrap_err()
}

#[test]
fn valid_messages_are_accepted() {
    let fleet = "shop".to_owned();
    let syn = Message::new(SYN)
        .digest(&[(node("a", 1), [3, 0, 7]), (local_node(), [9, 0, 1])])
        .put(&fleet);
    rules().check(&syn.0).unwrap();
    let operations = [
        Operation::node(node("a", 1)),
        Operation::set("zone", "b", 1),
        Operation::SetMaxVersion(4),
    ];
    rules()
        .check(&Message::new(ACK).delta(&operations).0)
        .unwrap();
    rules()
        .check(&Message::new(SYN_ACK).digest(&[]).delta(&operations).0)
        .unwrap();
    rules().check(&Message::new(ACK).delta(&[]).0).unwrap();
    rules().check(&Message::new(BAD_CLUSTER).0).unwrap();
}

#[test]
fn delta_with_too_low_max_version_is_rejected() {
    let operations = [
        Operation::node(node("a", 1)),
        Operation::set("k", "v", 10),
        Operation::SetMaxVersion(5),
    ];
    assert_eq!(
        expect_rejection(Message::new(ACK).delta(&operations)),
        FrameError::OutOfBounds {
            what: "a maximum version"
        }
    );
}

/// Shows the chitchat bug that the previous test guards against: a delta whose maximum version is below one of its
/// values' versions causes a panic. If this test fails, chitchat is fixed and `FrameRules` can accept such a delta.
#[test]
fn delta_with_too_low_max_version_panics_chitchat() {
    let syn = Message::new(SYN)
        .digest(&[(node("a", 1), HEARTBEAT_ONLY)])
        .put(&"shop".to_owned());
    let operations = [
        Operation::node(node("a", 1)),
        Operation::set("k", "v", 10),
        Operation::SetMaxVersion(5),
    ];
    let messages = [syn, Message::new(ACK).delta(&operations)];
    let messages =
        messages.map(|message| ChitchatMessage::deserialize(&mut message.0.as_slice()).unwrap());
    assert!(!chitchat_survives(messages.into()));
}

#[test]
fn counters_near_overflow_are_rejected() {
    // A value's version.
    let operations = [
        Operation::node(node("a", 1)),
        Operation::set("k", "v", u64::MAX),
    ];
    assert!(matches!(
        expect_rejection(Message::new(ACK).delta(&operations)),
        FrameError::OutOfBounds { .. }
    ));
    // The last garbage-collected version.
    let operations = [Operation::Node {
        id: node("a", 1),
        last_gc_version: u64::MAX,
        from_version: 0,
    }];
    assert!(matches!(
        expect_rejection(Message::new(ACK).delta(&operations)),
        FrameError::OutOfBounds { .. }
    ));
    // A heartbeat.
    let syn = Message::new(SYN)
        .digest(&[(node("a", 1), [u64::MAX, 0, 0])])
        .put(&"shop".to_owned());
    assert!(matches!(
        expect_rejection(syn),
        FrameError::OutOfBounds { .. }
    ));
    // A generation.
    let syn = Message::new(SYN)
        .digest(&[(node("a", u64::MAX), HEARTBEAT_ONLY)])
        .put(&"shop".to_owned());
    assert!(matches!(
        expect_rejection(syn),
        FrameError::OutOfBounds { .. }
    ));
}

#[test]
fn forged_local_state_is_rejected_but_an_older_generation_is_accepted() {
    let operations = [
        Operation::node(local_node()),
        Operation::set("claim", "9", 99),
    ];
    assert_eq!(
        expect_rejection(Message::new(ACK).delta(&operations)),
        FrameError::ForgedLocalState
    );
    // State from an older generation of the local node is accepted, because peers may still hold that state.
    let operations = [
        Operation::node(node("me", LOCAL_GENERATION - 1)),
        Operation::SetMaxVersion(3),
    ];
    rules()
        .check(&Message::new(ACK).delta(&operations).0)
        .unwrap();
}

/// A peer may *echo* the local node's own state back, if the peer received an outdated digest. A genuine echo contains
/// only versions that the local node has published. In this test, the highest published version is 7.
#[test]
fn only_published_local_versions_may_be_echoed() {
    let rules = rules();
    rules.set_local_version(7);
    let echo = |version| {
        [
            Operation::Node {
                id: local_node(),
                last_gc_version: 0,
                from_version: 6,
            },
            Operation::set("apply", "…", version),
        ]
    };
    let accepted = rules.check(&Message::new(ACK).delta(&echo(7)).0).unwrap();
    assert!(chitchat_survives(vec![accepted]));
    // Version 8 is rejected in all three positions: a value's version, the maximum version, and `last_gc_version`.
    let cases: [&[Operation<'_>]; 3] = [
        &echo(8),
        &[
            Operation::Node {
                id: local_node(),
                last_gc_version: 0,
                from_version: 6,
            },
            Operation::SetMaxVersion(8),
        ],
        &[
            Operation::Node {
                id: local_node(),
                last_gc_version: 8,
                from_version: 6,
            },
            Operation::SetMaxVersion(7),
        ],
    ];
    for operations in cases {
        let error = rules.check(&Message::new(ACK).delta(operations).0);
        assert_eq!(
            error.unwrap_err(),
            FrameError::ForgedLocalState,
            "{operations:?}"
        );
    }
}

#[test]
fn forged_local_state_is_recorded() {
    let rules = rules();
    rules.set_local_version(7);
    let echo = |version| {
        let operations = [
            Operation::Node {
                id: local_node(),
                last_gc_version: 0,
                from_version: 6,
            },
            Operation::SetMaxVersion(version),
        ];
        Message::new(ACK).delta(&operations).0
    };
    rules.check(&echo(7)).unwrap();
    assert!(!rules.saw_forged_state());
    rules.check(&echo(8)).unwrap_err();
    assert!(rules.saw_forged_state());
}

#[test]
fn newer_local_generation_is_recorded() {
    let rules = rules();
    let syn_with_generation = |generation| {
        Message::new(SYN)
            .digest(&[(node("me", generation), [3, 0, 7])])
            .put(&"shop".to_owned())
    };
    rules
        .check(&syn_with_generation(LOCAL_GENERATION).0)
        .unwrap();
    assert_eq!(rules.newer_generation(), None);
    assert_eq!(
        rules.check(&syn_with_generation(6).0).unwrap_err(),
        FrameError::NewerGeneration { generation: 6 }
    );
    let operations = [Operation::node(node("me", 9))];
    assert_eq!(
        rules
            .check(&Message::new(ACK).delta(&operations).0)
            .unwrap_err(),
        FrameError::NewerGeneration { generation: 9 }
    );
    assert_eq!(rules.newer_generation(), Some(9));
    // An implausibly high generation is rejected and is not recorded.
    assert!(matches!(
        rules.check(&syn_with_generation(1 << 61).0).unwrap_err(),
        FrameError::OutOfBounds { .. }
    ));
    assert_eq!(rules.newer_generation(), Some(9));
}

#[test]
fn five_hundred_instances_can_all_restart() {
    let runs = (0..1_000_u64).map(|run| node(&format!("i-{:017}", run / 2), run % 2));
    let runs: Vec<_> = runs.map(|id| (id, HEARTBEAT_ONLY)).collect();
    let syn = Message::new(SYN).digest(&runs).put(&"shop".to_owned());
    assert!(chitchat_survives(vec![rules().check(&syn.0).unwrap()]));
}

#[test]
fn node_limit_rejects_new_nodes_until_some_are_forgotten() {
    let rules = rules();
    let mut first_error = None;
    // Each generation of the node `x` counts as a separate node, so every round adds 100 nodes.
    for round in 0..100_u64 {
        let nodes: Vec<_> = (0..100)
            .map(|number| (node("x", round * 100 + number), HEARTBEAT_ONLY))
            .collect();
        let syn = Message::new(SYN).digest(&nodes).put(&"shop".to_owned());
        if let Err(error) = rules.check(&syn.0) {
            first_error = Some(error);
            break;
        }
    }
    assert_eq!(first_error, Some(FrameError::TooManyNodes));
    // Once chitchat has forgotten all of those nodes, there is room for a new node.
    rules.set_known_nodes([].iter());
    let syn = Message::new(SYN)
        .digest(&[(node("y", 1), HEARTBEAT_ONLY)])
        .put(&"shop".to_owned());
    rules.check(&syn.0).unwrap();
}

#[test]
fn foreign_oversized_and_malformed_frames_are_rejected() {
    assert!(matches!(
        expect_rejection(Message::new(SYN).digest(&[]).put(&"other".to_owned())),
        FrameError::OtherFleet { .. }
    ));
    // One byte more than the largest UDP payload, which is chitchat's limit.
    assert!(matches!(
        rules().check(&vec![0; 65_508]),
        Err(FrameError::TooLarge { len: 65_508 })
    ));
    let syn = Message::new(SYN)
        .digest(&[(node("a b", 1), HEARTBEAT_ONLY)])
        .put(&"shop".to_owned());
    assert!(matches!(
        expect_rejection(syn),
        FrameError::InvalidNodeId(_)
    ));
    // A valid message with a trailing byte.
    assert!(matches!(
        expect_rejection(Message::new(BAD_CLUSTER).put(&7_u8)),
        FrameError::Malformed { .. }
    ));
    assert!(matches!(
        expect_rejection(Message::new(UNKNOWN_MESSAGE_TYPE)),
        FrameError::Malformed { .. }
    ));
    let long = "x".repeat(MAX_VALUE_LEN + 1);
    let operations = [Operation::node(node("a", 1)), Operation::set("k", &long, 1)];
    assert_eq!(
        expect_rejection(Message::new(ACK).delta(&operations)),
        FrameError::OutOfBounds { what: "a value" }
    );
    let value_without_node = [Operation::set("k", "v", 1)];
    assert!(matches!(
        expect_rejection(Message::new(ACK).delta(&value_without_node)),
        FrameError::Malformed { .. }
    ));
}

#[test]
fn decompression_bomb_is_rejected() {
    // Each block is within chitchat's limit, but 60 of them exceed `MAX_DECOMPRESSED_LEN`.
    let compressed = zstd::bulk::compress(&vec![0_u8; 60_000], 0).unwrap();
    let mut message = Message::new(ACK);
    for _ in 0..60 {
        message = message
            .put(&BLOCK_COMPRESSED)
            .put(&u16::try_from(compressed.len()).unwrap());
        message.0.extend(&compressed);
    }
    let message = message.put(&BLOCK_END);
    assert_eq!(
        expect_rejection(message),
        FrameError::OutOfBounds {
            what: "the decompressed length"
        }
    );
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn arbitrary_bytes_never_panic(kind in 0..5_u8, bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        let mut message = Message::new(kind).0;
        message.extend(bytes);
        let _ = rules().check(&message);
    }

    #[test]
    fn accepted_messages_never_panic_chitchat(deltas in prop::collection::vec(delta_operations(), 1..6)) {
        let rules = rules();
        let mut accepted = Vec::new();
        let all_nodes: Vec<_> = (0..3).map(|number| (node(&format!("n{number}"), 1), HEARTBEAT_ONLY)).collect();
        accepted.push(rules.check(&Message::new(SYN).digest(&all_nodes).put(&"shop".to_owned()).0).unwrap());
        for operations in &deltas {
            accepted.extend(rules.check(&Message::new(ACK).delta(operations).0).ok());
        }
        prop_assert!(chitchat_survives(accepted));
    }
}

/// Generates the operations of one delta. The ranges are small, so that nodes, keys and versions often collide.
fn delta_operations() -> impl Strategy<Value = Vec<Operation<'static>>> {
    let operation = prop_oneof![
        (0..3_u8, 0..12_u64, 0..12_u64).prop_map(|(number, last_gc_version, from_version)| {
            Operation::Node {
                id: node(&format!("n{number}"), 1),
                last_gc_version,
                from_version,
            }
        }),
        (0..3_usize, 0..12_u64, 0..4_u8).prop_map(|(key, version, status)| Operation::KeyValue(
            ["x", "y", "z"][key],
            "v",
            version,
            status
        )),
        (0..12_u64).prop_map(Operation::SetMaxVersion),
    ];
    prop::collection::vec(operation, 0..6)
}

/// Feeds `messages` to a real chitchat instance, and returns whether it processes all of them without panicking.
fn chitchat_survives(messages: Vec<ChitchatMessage>) -> bool {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async move {
        let (sender, frames) = tokio::sync::mpsc::channel(64);
        let processed = Arc::new(tokio::sync::Notify::new());
        let transport =
            super::super::GossipTransport::new(Arc::new(DiscardingSender), frames, processed);
        let config = chitchat::ChitchatConfig {
            chitchat_id: local_node(),
            cluster_id: "shop".into(),
            gossip_interval: std::time::Duration::from_secs(3600),
            listen_addr: "127.0.0.1:1".parse().unwrap(),
            seed_nodes: Vec::new(),
            failure_detector_config: chitchat::FailureDetectorConfig::default(),
            marked_for_deletion_grace_period: std::time::Duration::from_secs(3600),
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let handle = chitchat::spawn_chitchat(config, Vec::new(), &transport)
            .await
            .unwrap();
        for message in messages {
            if sender
                .send(("10.0.0.1:4433".parse().unwrap(), message))
                .await
                .is_err()
            {
                return false;
            }
        }
        // Closing the channel stops chitchat with a known error. After a panic, the error would be different.
        drop(sender);
        let exit_error = handle.termination_watcher().await.unwrap_err();
        exit_error.to_string().contains("the inbox is closed")
    })
}

struct DiscardingSender;

impl super::super::FrameSender for DiscardingSender {
    fn send_frame(&self, _to: SocketAddr, _frame: bytes::Bytes, _is_syn: bool) {}
}
