//! Interprets a name server's reply to one query.

use std::time::Duration;

use hickory_resolver::net::{DnsError, NetError, NoRecords};
use hickory_resolver::proto::op::{Message, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, RecordType};

use crate::response::SourceError;

pub(super) const MAX_CNAME_CHAIN: usize = 8;

/// All records of one name and type.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Records {
    /// The record data, which is empty for a negative response.
    pub(super) data: Vec<RData>,
    /// The lowest TTL in the reply, if it has one.
    pub(super) ttl: Option<Duration>,
}

#[derive(Debug, PartialEq)]
pub(super) enum Reply {
    /// The final result, which may have no records.
    Resolved(Records),
    /// The target and TTL of a CNAME that needs another query.
    Alias(Name, Duration),
}

/// Interprets the reply to a query for `name` and `record_type`. `server` names the name server in error messages.
///
/// # Errors
/// Fails if the reply is unusable. A usable reply has records, has a CNAME, or states that the name has no records.
pub(super) fn interpret(
    reply: Result<Message, NetError>,
    server: &str,
    name: &Name,
    record_type: RecordType,
) -> Result<Reply, SourceError> {
    let malformed = |reason: String| SourceError::Malformed {
        what: server.to_owned(),
        reason,
    };
    match reply {
        Ok(message) => interpret_message(&message, name, record_type).map_err(malformed),
        Err(NetError::Dns(DnsError::NoRecordsFound(no_records))) => {
            interpret_negative(&no_records).map_err(malformed)
        }
        Err(NetError::Dns(DnsError::ResponseCode(ResponseCode::Refused))) => {
            Err(SourceError::Denied {
                what: server.to_owned(),
                reason: format!("REFUSED for {name}"),
            })
        }
        Err(NetError::Dns(DnsError::ResponseCode(code))) => {
            Err(malformed(format!("{code} for {name}")))
        }
        Err(NetError::Proto(error)) => Err(malformed(error.to_string())),
        Err(NetError::Truncated) => Err(malformed("truncated even over TCP".to_owned())),
        Err(error) => Err(SourceError::Unreachable {
            what: server.to_owned(),
            reason: error.to_string(),
        }),
    }
}

/// Interprets an NXDOMAIN or NODATA reply (RFC 2308, section 2).
fn interpret_negative(no_records: &NoRecords) -> Result<Reply, String> {
    match no_records.response_code {
        ResponseCode::NXDomain | ResponseCode::NoError => {}
        code => return Err(format!("{code} without records")),
    }
    // NS records without an SOA are a referral, which proves nothing about the name (section 2.2).
    if no_records.soa.is_none() && no_records.ns.is_some() {
        return Err("referral to other name servers: use a recursive resolver".to_owned());
    }
    Ok(Reply::Resolved(Records {
        data: Vec::new(),
        ttl: no_records.negative_ttl.map(seconds),
    }))
}

fn interpret_message(
    message: &Message,
    queried_name: &Name,
    record_type: RecordType,
) -> Result<Reply, String> {
    let is_nxdomain = match message.response_code {
        ResponseCode::NoError => false,
        ResponseCode::NXDomain => true,
        code => return Err(format!("response code {code}")),
    };
    let mut name = queried_name;
    let mut min_ttl = u32::MAX;
    // Follow the CNAME chain within the reply until a name has records of the requested type.
    for _ in 0..=MAX_CNAME_CHAIN {
        let mut records = Vec::new();
        let mut alias = None;
        for record in message.answers.iter().filter(|record| record.name == *name) {
            if record.record_type() == record_type {
                records.push(record.data.clone());
                min_ttl = min_ttl.min(record.ttl);
            } else if let RData::CNAME(target) = &record.data {
                alias = Some((&target.0, record.ttl));
            }
        }
        if !records.is_empty() {
            return Ok(Reply::Resolved(Records {
                data: records,
                ttl: Some(seconds(min_ttl)),
            }));
        }
        let Some((target, ttl)) = alias else {
            return interpret_chain_end(name, queried_name, is_nxdomain, min_ttl);
        };
        min_ttl = min_ttl.min(ttl);
        name = target;
    }
    Err(format!(
        "CNAME chain of {queried_name} is too long or loops"
    ))
}

/// Handles a reply that has no records for `name`, the last CNAME target. Without a CNAME, `name` is `queried_name`.
fn interpret_chain_end(
    name: &Name,
    queried_name: &Name,
    is_nxdomain: bool,
    ttl: u32,
) -> Result<Reply, String> {
    if is_nxdomain {
        return Ok(Reply::Resolved(Records {
            data: Vec::new(),
            ttl: Some(seconds(ttl)),
        }));
    }
    if name == queried_name {
        return Err(format!(
            "the records do not match the query for {queried_name}"
        ));
    }
    Ok(Reply::Alias(name.clone(), seconds(ttl)))
}

fn seconds(ttl: u32) -> Duration {
    Duration::from_secs(ttl.into())
}

#[cfg(test)]
#[path = "reply_tests.rs"]
mod tests;
