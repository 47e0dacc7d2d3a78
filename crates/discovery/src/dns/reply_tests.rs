use hickory_resolver::proto::op::{OpCode, Query};
use hickory_resolver::proto::rr::Record;
use hickory_resolver::proto::rr::rdata::CNAME;

use super::*;

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

fn a_record(owner: &str, ttl: u32, last_octet: u8) -> Record {
    let ip = std::net::IpAddr::from([192, 0, 2, last_octet]);
    Record::from_rdata(name(owner), ttl, RData::from(ip))
}

fn cname_record(owner: &str, ttl: u32, target: &str) -> Record {
    Record::from_rdata(name(owner), ttl, RData::CNAME(CNAME(name(target))))
}

/// Interprets a reply to an A query for `app.test.`.
fn interpret_reply(code: ResponseCode, records: &[Record]) -> Result<Reply, SourceError> {
    let mut message = Message::response(0, OpCode::Query);
    message.add_query(Query::query(name("app.test."), RecordType::A));
    message.add_answers(records.iter().cloned());
    message.metadata.response_code = code;
    interpret(Ok(message), "ns1", &name("app.test."), RecordType::A)
}

fn count_and_ttl(reply: Result<Reply, SourceError>) -> (usize, Option<u64>) {
    match reply {
        Ok(Reply::Resolved(records)) => (records.data.len(), records.ttl.map(|ttl| ttl.as_secs())),
        other => panic!("{other:?}"),
    }
}

#[test]
fn reply_has_the_lowest_ttl_of_its_records() {
    let records = [a_record("app.test.", 60, 1), a_record("App.Test.", 30, 2)];
    assert_eq!(
        count_and_ttl(interpret_reply(ResponseCode::NoError, &records)),
        (2, Some(30))
    );
    let records = [
        a_record("x.test.", 60, 1),
        cname_record("app.test.", 5, "x.test."),
    ];
    assert_eq!(
        count_and_ttl(interpret_reply(ResponseCode::NoError, &records)),
        (1, Some(5))
    );
}

#[test]
fn unresolved_cname_is_followed_unless_nxdomain() {
    let records = [cname_record("app.test.", 5, "x.test.")];
    let expected = Reply::Alias(name("x.test."), Duration::from_secs(5));
    assert_eq!(
        interpret_reply(ResponseCode::NoError, &records),
        Ok(expected)
    );
    assert_eq!(
        count_and_ttl(interpret_reply(ResponseCode::NXDomain, &records)),
        (0, Some(5))
    );
}

#[test]
fn cname_loops_and_unrelated_records_are_errors() {
    let cname_loop = [
        cname_record("app.test.", 5, "x.test."),
        cname_record("x.test.", 5, "app.test."),
    ];
    for records in [&cname_loop[..], &[a_record("other.test.", 60, 1)]] {
        let error = interpret_reply(ResponseCode::NoError, records).unwrap_err();
        assert!(matches!(error, SourceError::Malformed { .. }), "{error}");
    }
}

#[test]
fn referral_is_an_error_but_nodata_is_not() {
    let mut no_records = NoRecords::new(
        Query::query(name("app.test."), RecordType::A),
        ResponseCode::NoError,
    );
    assert_eq!(
        count_and_ttl(interpret_negative(&no_records).map_err(|_| unreachable!())),
        (0, None)
    );
    no_records.ns = Some([].into());
    assert!(
        interpret_negative(&no_records)
            .unwrap_err()
            .contains("referral")
    );
}
