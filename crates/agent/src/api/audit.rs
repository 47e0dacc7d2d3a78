//! The audit logs of all live nodes in one.

use hafleet_api::call::Answer;
use hafleet_api::v1;
use hafleet_state::{Fleet, Peer};
use tonic::{Request, Response};

use crate::audit::AuditLog;

/// So many records are told where nobody says how many.
const USUAL_LIMIT: u32 = 100;

/// The newest records, newest first by the nodes' clocks.
pub(crate) async fn list(
    fleet: &Fleet,
    audit: &AuditLog,
    request: Request<v1::ListAuditRequest>,
) -> Answer<v1::ListAuditResponse> {
    let request = request.into_inner();
    let limit = match request.limit {
        0 => USUAL_LIMIT,
        limit => limit,
    };
    let count = usize::try_from(limit).unwrap_or(usize::MAX);
    let mut records = audit.newest(count);
    let mut missing = Vec::new();
    if !request.this_node_only {
        let ask = |node| Peer::audit(&fleet.cluster, node, limit);
        missing = fleet.ask_others(ask, &mut records).await;
        let time = |record: &v1::AuditRecord| record.at.as_ref().map(|at| (at.seconds, at.nanos));
        records.sort_by_key(|record| std::cmp::Reverse(time(record)));
        records.truncate(count);
    }
    Ok(Response::new(v1::ListAuditResponse { records, missing }))
}
