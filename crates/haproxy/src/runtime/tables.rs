//! Reads connection counters from stick tables (`show table`; Management Guide, section 9.3).

use std::collections::BTreeSet;

use super::{Command, RuntimeError, RuntimeSocket, malformed};

impl RuntimeSocket {
    /// Returns the names of the stick tables that have entries.
    pub(crate) async fn non_empty_tables(&self) -> Result<BTreeSet<String>, RuntimeError> {
        let reply = self.query(&Command::from_static("show table")).await?;
        let lines = reply.lines().filter(|line| !line.ends_with(", used:0"));
        let names = lines.filter_map(|line| line.strip_prefix("# table: ")?.split(',').next());
        Ok(names.map(str::to_owned).collect())
    }

    /// Returns each key of `table` with its connection count (`conn_cnt`).
    pub(crate) async fn connection_counts(
        &self,
        table: &str,
    ) -> Result<Vec<(String, u64)>, RuntimeError> {
        let command = Command::new(&["show", "table", table]);
        let command = command.map_err(|error| RuntimeError::Rejected {
            command: "show table".to_owned(),
            message: error.to_string(),
        })?;
        let reply = self.query(&command).await?;
        parse(&reply).map_err(malformed(&command))
    }
}

/// Parses a `# table: ` header followed by lines such as `0x55aa: key=192.0.2.7 use=0 exp=3587 shard=0 conn_cnt=3`.
fn parse(reply: &str) -> Result<Vec<(String, u64)>, String> {
    if !reply.starts_with("# table: ") {
        return Err("missing table header".to_owned());
    }
    let lines = reply.lines().skip(1).filter(|line| !line.is_empty());
    let entries = lines.map(|line| {
        let value = |name: &str| {
            let mut fields = line.split(' ');
            fields.find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
        };
        let count = value("conn_cnt").and_then(|count| count.parse().ok());
        let entry = value("key").map(str::to_owned).zip(count);
        entry.ok_or_else(|| "an entry has no key or no count".to_owned())
    });
    entries.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_connection_counts() {
        let reply = "# table: web, type: string, size:10240, used:2\n\
            0x5581: key=192.0.2.7 use=0 exp=2073599990 shard=0 conn_cnt=3\n\
            0x5582: key=2001:db8::/64 use=1 exp=0 conn_cnt=12\n";
        let expected = [("192.0.2.7", 3), ("2001:db8::/64", 12)];
        let expected = expected.map(|(key, count)| (key.to_owned(), count));
        assert_eq!(parse(reply).unwrap(), expected);
        assert!(parse("No such table").is_err());
        assert!(parse("# table: web\n0x1: key=a gpc0=1\n").is_err());
    }
}
