//! Reads the record sets of a zone from a full zone transfer (AXFR).

use std::collections::{BTreeMap, BTreeSet};

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::SOA;
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType as WireType};

use crate::record::{RecordData, RecordKey, RecordSet, RecordType, RoutingPolicy};

/// Builds the AXFR query for `zone` (RFC 5936 section 2.1).
pub(super) fn request(zone: &Name) -> Message {
    let mut query = Query::new();
    query
        .set_name(zone.clone())
        .set_query_class(DNSClass::IN)
        .set_query_type(WireType::AXFR);
    let mut message = Message::new(rand::random(), MessageType::Query, OpCode::Query);
    message.add_query(query);
    message
}

/// A zone transfer in progress. A complete transfer starts and ends with the zone's SOA record.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    initial_soa: Option<SOA>,
    has_final_soa: bool,
    /// The TTL and values of each set.
    sets: BTreeMap<RecordKey, (u32, BTreeSet<String>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum TransferError {
    #[error("the zone transfer does not start with the SOA record")]
    MissingSoa,
    #[error("the zone changed during the transfer")]
    ZoneChanged,
    #[error("the zone transfer contains an empty message")]
    EmptyMessage,
}

impl Transfer {
    pub(super) fn push_records(&mut self, records: Vec<Record>) -> Result<(), TransferError> {
        if records.is_empty() {
            return Err(TransferError::EmptyMessage);
        }
        for record in records {
            match (&record.data, &self.initial_soa) {
                (RData::SOA(soa), None) => self.initial_soa = Some(soa.clone()),
                (RData::SOA(soa), Some(initial)) if soa == initial => self.has_final_soa = true,
                (RData::SOA(_), Some(_)) => return Err(TransferError::ZoneChanged),
                (_, None) => return Err(TransferError::MissingSoa),
                (_, Some(_)) => self.add(&record),
            }
        }
        Ok(())
    }

    pub(super) fn is_complete(&self) -> bool {
        self.has_final_soa
    }

    fn add(&mut self, record: &Record) {
        let Some((record_type, value)) = convert_rdata(&record.data) else {
            return;
        };
        let key = RecordKey::new(&record.name.to_ascii(), record_type);
        let (ttl, values) = self.sets.entry(key).or_default();
        *ttl = record.ttl;
        values.insert(value);
    }

    pub(super) fn into_sets(self) -> Vec<RecordSet> {
        let sets = self.sets.into_iter();
        sets.map(|(key, (ttl, values))| RecordSet {
            key,
            data: RecordData::Values { ttl, values },
            policy: RoutingPolicy::Simple,
            health_check: None,
        })
        .collect()
    }
}

/// Converts record data to a type and a value. Returns `None` for SOA records. For a type that hafleet never writes,
/// the value is empty, because hafleet only needs to know that the record exists.
pub(super) fn convert_rdata(data: &RData) -> Option<(RecordType, String)> {
    Some(match data {
        RData::A(address) => (RecordType::A, address.to_string()),
        RData::AAAA(address) => (RecordType::Aaaa, address.to_string()),
        RData::CNAME(name) => (
            RecordType::Cname,
            crate::record::normalize_name(&name.0.to_ascii()),
        ),
        RData::TXT(text) => {
            let parts = text.txt_data.iter();
            let quoted = parts.map(|part| format!("\"{}\"", String::from_utf8_lossy(part)));
            (RecordType::Txt, quoted.collect::<Vec<_>>().join(" "))
        }
        RData::SOA(_) => return None,
        other => {
            let name = other.record_type().to_string();
            (RecordType::Other(name), String::new())
        }
    })
}
