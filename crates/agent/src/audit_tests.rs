//! Tests of the in-memory buffers and of file rotation.

use super::*;

const ONE_MIB: u64 = 1 << 20;

fn record(subject: &str) -> v1::AuditRecord {
    v1::AuditRecord {
        caller: "ada (admin)".into(),
        subject: subject.into(),
        outcome: Outcome::Done.into(),
        ..v1::AuditRecord::default()
    }
}

fn open_log(file: &Path, max_bytes: u64, keep: u32) -> AuditLog {
    let config = AuditConfig {
        file: Some(file.to_owned()),
        max_bytes: Some(max_bytes),
        keep: Some(keep),
    };
    AuditLog::open(NodeId::new("lb1").unwrap(), &config).unwrap()
}

fn read_subjects(path: &Path) -> Vec<String> {
    let text = std::fs::read_to_string(path).unwrap();
    let parse_record = |line| serde_json::from_str::<v1::AuditRecord>(line).unwrap();
    let records: Vec<_> = text.lines().map(parse_record).collect();
    assert!(records.iter().all(|record| record.node_id == "lb1"));
    records.into_iter().map(|record| record.subject).collect()
}

#[test]
fn memory_buffer_is_bounded_and_lists_newest_first() {
    let log = AuditLog::open(NodeId::new("lb1").unwrap(), &AuditConfig::default()).unwrap();
    for number in 0..MAX_RECORDS + 5 {
        log.record(record(&number.to_string()));
    }
    let newest = log.newest(2);
    assert_eq!(newest[0].subject, (MAX_RECORDS + 4).to_string());
    assert_eq!(newest[1].subject, (MAX_RECORDS + 3).to_string());
    assert_eq!(log.newest(usize::MAX).len(), MAX_RECORDS);
}

#[test]
fn unauthenticated_callers_do_not_evict_other_records() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("audit.jsonl");
    let log = open_log(&file, ONE_MIB, 0);
    (0..MAX_RECORDS).for_each(|number| log.record(record(&number.to_string())));
    let record_unauthenticated = |last_octet: u8| {
        log.record_unauthenticated([127, 0, 0, last_octet].into(), record("stranger"));
    };
    (0..1_100).for_each(|_| record_unauthenticated(1));
    let newest = log.newest(usize::MAX);
    assert_eq!(newest.len(), MAX_RECORDS + 10, "ten records per address");
    assert_eq!(
        (newest[0].subject.as_str(), newest[10].subject.as_str()),
        ("stranger", "999")
    );
    // Requests from many addresses evict no authenticated records either. All addresses share a limit of 30 records.
    (0..10).for_each(|_| (2..=250).for_each(record_unauthenticated));
    let newest = log.newest(usize::MAX);
    assert_eq!(newest.len(), MAX_RECORDS + 30);
    assert_eq!(newest.last().unwrap().subject, "0");
    assert_eq!(read_subjects(&file).len(), MAX_RECORDS + 30);
    assert_eq!(log.denied_count(), 1_100 + 2_490);
}

#[test]
fn full_file_is_rotated_and_oldest_is_deleted() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("audit.jsonl");
    // The size limit fits only one record.
    let log = open_log(&file, 200, 2);
    for subject in ["a", "b", "c", "d"] {
        log.record(record(subject));
    }
    assert_eq!(read_subjects(&file), ["d"]);
    assert_eq!(
        read_subjects(&directory.path().join("audit.jsonl.1")),
        ["c"]
    );
    assert_eq!(
        read_subjects(&directory.path().join("audit.jsonl.2")),
        ["b"]
    );
    assert!(!directory.path().join("audit.jsonl.3").exists());
}

#[test]
fn log_recreates_a_moved_file_and_appends_to_an_existing_file() {
    let directory = tempfile::tempdir().unwrap();
    let (file, moved) = (
        directory.path().join("audit.jsonl"),
        directory.path().join("moved"),
    );
    let log = open_log(&file, ONE_MIB, 2);
    log.record(record("a"));
    std::fs::rename(&file, &moved).unwrap();
    log.record(record("b"));
    assert_eq!(
        (read_subjects(&moved), read_subjects(&file)),
        (vec!["a".into()], vec!["b".into()])
    );
    open_log(&file, ONE_MIB, 2).record(record("c"));
    assert_eq!(read_subjects(&file), ["b", "c"]);
}

#[test]
fn open_fails_if_directory_is_missing() {
    let config = AuditConfig {
        file: Some("/nonexistent/directory/audit.jsonl".into()),
        ..AuditConfig::default()
    };
    assert!(AuditLog::open(NodeId::new("lb1").unwrap(), &config).is_err());
}
