//! Counts each backend's traffic over all HAProxy processes, whose own counters start at 0 after every reload.

use std::collections::BTreeMap;

use hafleet_statistics::{RowKind, Statistics, count_errors};

use crate::process::ProcessId;

/// A backend's traffic during an interval.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BackendTraffic {
    /// Requests, or connections in TCP mode.
    pub requests: u64,
    pub errors: u64,
    /// The sum of the response times, estimated from HAProxy's moving average.
    pub total_response_ms: u64,
}

/// The request and error counters of each backend.
type Counters = BTreeMap<String, (u64, u64)>;

#[derive(Debug, Default)]
pub(super) struct BackendTally {
    /// The most recent counters of each process. `None` before the first query.
    last: Option<BTreeMap<ProcessId, Counters>>,
    /// The traffic since the last call of [`Self::take`].
    pending: BTreeMap<String, BackendTraffic>,
}

impl BackendTally {
    /// Records the statistics of all live processes, and forgets the other processes.
    pub(super) fn record_all(&mut self, pages: &BTreeMap<ProcessId, Statistics>) {
        let is_first_query = self.last.is_none();
        let last = self.last.get_or_insert_default();
        last.retain(|process, _| pages.contains_key(process));
        for (process, page) in pages {
            self.record(*process, page);
        }
        if is_first_query {
            // HAProxy may have served this traffic long ago.
            self.pending.clear();
        }
    }

    /// Adds the traffic of `process` since its previous statistics.
    pub(super) fn record(&mut self, process: ProcessId, page: &Statistics) {
        let Some(last) = &mut self.last else { return };
        let last = last.entry(process).or_default();
        for row in page.rows_of_kind(RowKind::Backend) {
            let number = |column: &str| row.number(column).unwrap_or_default();
            let errors = count_errors(RowKind::Backend, |column| row.number(column));
            let current = (number("stot"), errors);
            let before = last.get(row.proxy()).copied().unwrap_or_default();
            if current == before {
                continue;
            }
            last.insert(row.proxy().to_owned(), current);
            // `clear counters all` resets the counters, and so does deleting and adding a backend.
            let before = if current.0 < before.0 { (0, 0) } else { before };
            let requests = current.0 - before.0;
            // These are the mean times in the queue, to connect, and for the server to respond.
            let mean_ms: u64 = ["qtime", "ctime", "rtime"].map(number).iter().sum();
            let traffic = self.pending.entry(row.proxy().to_owned()).or_default();
            traffic.requests += requests;
            traffic.errors += current.1.saturating_sub(before.1);
            traffic.total_response_ms += requests.saturating_mul(mean_ms);
        }
    }

    pub(super) fn take(&mut self) -> BTreeMap<String, BackendTraffic> {
        std::mem::take(&mut self.pending)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the statistics of process `pid`. The backend `app` responds in 10 ms, and `idle` has no traffic.
    fn page(pid: u32, requests: u64, errors: u64) -> (ProcessId, Statistics) {
        let text = format!(
            "# pxname,svname,type,stot,hrsp_5xx,qtime,ctime,rtime,\n\
             app,BACKEND,1,{requests},{errors},1,2,7,\nidle,BACKEND,1,0,0,0,0,0,\n"
        );
        let process = ProcessId { pid, started: 1 };
        (process, Statistics::parse(&text).unwrap())
    }

    fn app(requests: u64, errors: u64) -> BTreeMap<String, BackendTraffic> {
        let traffic = BackendTraffic {
            requests,
            errors,
            total_response_ms: requests * 10,
        };
        [("app".to_owned(), traffic)].into()
    }

    #[test]
    fn requests_count_once_across_reloads_and_resets() {
        let mut tally = BackendTally::default();
        tally.record_all(&[page(7, 1_000, 50)].into());
        assert!(tally.take().is_empty());
        // A reload starts process 8. Process 7 drains and then exits.
        tally.record_all(&[page(7, 1_010, 51), page(8, 5, 0)].into());
        let (old, final_page) = page(7, 1_012, 53);
        tally.record(old, &final_page);
        tally.record_all(&[page(8, 6, 0)].into());
        assert_eq!(tally.take(), app(18, 3));
        tally.record_all(&[page(8, 2, 1)].into());
        assert_eq!(tally.take(), app(2, 1));
    }
}
