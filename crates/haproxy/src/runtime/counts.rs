//! Stick tables that count clients (`show table`, `set table`; Management Guide, section 9.3).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::Ipv6Addr;

use super::patterns::{command, in_turn};
use super::{Command, RuntimeError, RuntimeSocket, garbled};

/// Requests by the client's address. One of IPv4 is as HAProxy has it: `::ffff:192.0.2.7`.
pub type Clients = BTreeMap<Ipv6Addr, u32>;

/// The most clients of one table that are read and written: 1,000 take HAProxy 43 ms, in which it serves nobody.
const MOST_CLIENTS: usize = 1_000;

/// Leaves those of `clients` that have asked most.
pub fn keep_most(clients: Clients) -> Clients {
    if clients.len() <= MOST_CLIENTS {
        return clients;
    }
    let mut clients: Vec<_> = clients.into_iter().collect();
    clients.sort_unstable_by_key(|(_, count)| Reverse(*count));
    clients.truncate(MOST_CLIENTS);
    clients.into_iter().collect()
}

impl RuntimeSocket {
    /// The clients that have asked more than `over` times in the period of `table`.
    ///
    /// # Errors
    /// When there is no answer, or it is no table that counts requests.
    pub async fn clients(&self, table: &str, over: u32) -> Result<Clients, RuntimeError> {
        let over = over.to_string();
        let words = ["show", "table", table, "data.http_req_rate", "gt", &over];
        let command = command(Command::new(&words))?;
        let reply = self.ask(&command).await?;
        parse(&reply).map(keep_most).map_err(garbled(&command))
    }

    /// Has `table` know `clients`, each by its number (`gpc0`).
    ///
    /// # Errors
    /// When HAProxy refuses, or does not answer. A part may have been done.
    pub async fn set_clients(&self, table: &str, clients: &Clients) -> Result<(), RuntimeError> {
        let commands = clients.iter().map(|(client, count)| {
            let (client, count) = (client.to_string(), count.to_string());
            Command::new(&["set", "table", table, "key", &client, "data.gpc0", &count])
        });
        self.tell_all(in_turn(commands)?).await
    }
}

/// `0x…: key=::ffff:192.0.2.7 use=0 exp=119000 http_req_rate(60000)=12`, one a line.
fn parse(reply: &str) -> Result<Clients, String> {
    if !reply.starts_with("# table: ") {
        return Err("missing table header".to_owned());
    }
    let lines = reply.lines().skip(1).filter(|line| !line.is_empty());
    let clients = lines.map(|line| {
        let mut words = line.split(' ').filter_map(|word| word.split_once('='));
        let client = words.find(|(name, _)| *name == "key");
        let count = words.find(|(name, _)| name.starts_with("http_req_rate("));
        let read = client.zip(count).and_then(|((_, client), (_, count))| {
            Some((client.parse().ok()?, count.parse().ok()?))
        });
        read.ok_or_else(|| format!("expected a client and its request rate, found {line:?}"))
    });
    clients.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_are_read_and_those_who_ask_most_count() {
        let reply = "# table: web:limit:0, type: ipv6, size:102400, used:2\n\
            0x55: key=::ffff:192.0.2.7 use=0 exp=119000 shard=0 http_req_rate(60000)=12\n\
            0x56: key=2001:db8:1:2:: use=1 exp=1 http_req_rate(60000)=7\n";
        let expected = [("::ffff:192.0.2.7", 12), ("2001:db8:1:2::", 7)];
        let expected = expected.map(|(client, count)| (client.parse().unwrap(), count));
        assert_eq!(parse(reply).unwrap(), expected.into());
        assert!(parse("No such table\n").is_err());
        assert!(parse("# table: a\n0x1: key=b use=0\n").is_err());
        let many = (0..2_000).map(|n| (Ipv6Addr::from(u128::from(n)), n));
        let kept = keep_most(many.collect());
        assert_eq!((kept.len(), kept.values().min()), (1_000, Some(&1_000)));
    }
}
