//! Reads and writes the stick tables used for per-client rate limits (`show table` and `set table`; Management Guide,
//! section 9.3).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use super::patterns::{into_batches, reject_if_invalid};
use super::{Command, RuntimeError, RuntimeSocket, malformed};

/// Request counts by client address. As in HAProxy, IPv4 addresses are IPv4-mapped: `::ffff:192.0.2.7`.
pub type ClientRates = BTreeMap<Ipv6Addr, u32>;

/// The maximum number of clients read from or written to one table. This many clients block HAProxy for 43 ms.
pub const MAX_CLIENTS: usize = 1_000;

pub fn keep_busiest(clients: ClientRates) -> ClientRates {
    if clients.len() <= MAX_CLIENTS {
        return clients;
    }
    let mut clients: Vec<_> = clients.into_iter().collect();
    clients.sort_unstable_by_key(|(_, count)| Reverse(*count));
    clients.truncate(MAX_CLIENTS);
    clients.into_iter().collect()
}

impl RuntimeSocket {
    /// Returns the clients that made more than `threshold` requests in the period over which `table` measures rates.
    ///
    /// # Errors
    /// Fails if the query fails or the table does not store request rates.
    pub async fn client_rates(
        &self,
        table: &str,
        threshold: u32,
    ) -> Result<ClientRates, RuntimeError> {
        let threshold = threshold.to_string();
        let args = [
            "show",
            "table",
            table,
            "data.http_req_rate",
            "gt",
            &threshold,
        ];
        let command = reject_if_invalid(Command::new(&args))?;
        let reply = self.query(&command).await?;
        parse(&reply).map(keep_busiest).map_err(malformed(&command))
    }

    /// Stores the request count of each client in `gpc0`, the first general-purpose counter of `table`.
    ///
    /// # Errors
    /// Fails if HAProxy rejects a command or does not respond. Some clients may have been stored.
    pub async fn set_client_rates(
        &self,
        table: &str,
        clients: &ClientRates,
    ) -> Result<(), RuntimeError> {
        let commands = clients.iter().map(|(client, count)| {
            let (client, count) = (client.to_string(), count.to_string());
            Command::new(&["set", "table", table, "key", &client, "data.gpc0", &count])
        });
        self.execute_batches(into_batches(commands)?).await
    }
}

/// Parses lines such as `0x…: key=::ffff:192.0.2.7 use=0 exp=119000 http_req_rate(60000)=12`.
fn parse(reply: &str) -> Result<ClientRates, String> {
    if !reply.starts_with("# table: ") {
        return Err("missing table header".to_owned());
    }
    let lines = reply.lines().skip(1).filter(|line| !line.is_empty());
    let clients = lines.map(|line| {
        let mut fields = line.split(' ').filter_map(|word| word.split_once('='));
        let client = fields.find(|(name, _)| *name == "key");
        let count = fields.find(|(name, _)| name.starts_with("http_req_rate("));
        let entry = client.zip(count).and_then(|((_, client), (_, count))| {
            Some((client.parse().ok()?, count.parse().ok()?))
        });
        entry.ok_or_else(|| format!("expected a client and its request rate, found {line:?}"))
    });
    clients.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_clients_and_keeps_busiest() {
        let reply = "# table: web:limit:0, type: ipv6, size:102400, used:2\n\
            0x55: key=::ffff:192.0.2.7 use=0 exp=119000 shard=0 http_req_rate(60000)=12\n\
            0x56: key=2001:db8:1:2:: use=1 exp=1 http_req_rate(60000)=7\n";
        let expected = [("::ffff:192.0.2.7", 12), ("2001:db8:1:2::", 7)];
        let expected = expected.map(|(client, count)| (client.parse().unwrap(), count));
        assert_eq!(parse(reply).unwrap(), expected.into());
        assert!(parse("No such table\n").is_err());
        assert!(parse("# table: a\n0x1: key=b use=0\n").is_err());
        let many = (0..2_000).map(|n| (Ipv6Addr::from(u128::from(n)), n));
        let kept = keep_busiest(many.collect());
        assert_eq!((kept.len(), kept.values().min()), (1_000, Some(&1_000)));
    }
}
