//! Local Unix users from `/etc/passwd` (passwd(5)). Users from directory services such as LDAP are not included.

use std::fmt;
use std::fs;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Account {
    pub name: String,
    pub uid: u32,
    /// The ID of the primary group.
    pub gid: u32,
}

impl Account {
    /// Returns all local users, or an empty list if the file cannot be read.
    pub fn all() -> Vec<Self> {
        Self::parse_passwd(&fs::read_to_string("/etc/passwd").unwrap_or_default())
    }

    /// Parses `text` in passwd format, skipping malformed lines.
    pub fn parse_passwd(text: &str) -> Vec<Self> {
        let accounts = text.lines().filter_map(|line| {
            let mut fields = line.split(':');
            let name = fields.next()?.to_owned();
            // Skip the password field.
            let uid = fields.nth(1)?.parse().ok()?;
            let gid = fields.next()?.parse().ok()?;
            Some(Self { name, uid, gid })
        });
        accounts.collect()
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}
