//! Interprets the result of tracing a request.

use crate::v1;

impl v1::GetRouteResponse {
    /// Returns whether the request failed because no rule selected a backend or responded. HAProxy then responds with
    /// 503, or closes a TCP connection.
    pub fn matches_no_route(&self) -> bool {
        let is_tcp = self.protocols.is_empty();
        let is_unserved = self.status == 503 || (is_tcp && self.status == 0);
        is_unserved && self.backend.is_empty() && self.rules.is_empty()
    }
}
