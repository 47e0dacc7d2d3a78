//! The Unix users who may change the configuration through the lb-agent HTTP API without a token or certificate.

use std::collections::BTreeMap;

use hafleet_kit::Account;

/// The UID that the kernel reports for every user who is not mapped into the agent's user namespace; see
/// user_namespaces(7). Many users can share this UID, so it is never allowed.
pub(super) const OVERFLOW_UID: u32 = 65_534;

/// Root and the users in `lb_agent.users`, as a map from UID to a label such as `deploy, uid 1001`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalUsers(BTreeMap<u32, String>);

impl Default for LocalUsers {
    fn default() -> Self {
        Self([(0, format_label("root", 0))].into())
    }
}

impl LocalUsers {
    /// Resolves account names or numeric UIDs. Returns those users plus root, and the names that did not resolve.
    pub fn resolve(names: &[String], accounts: &[Account]) -> (Self, Vec<String>) {
        let mut users = Self::default();
        let mut unresolved = Vec::new();
        for name in names {
            let account = accounts.iter().find(|account| account.name == *name);
            let uid = account.map(|account| account.uid);
            match uid.or_else(|| name.parse().ok()) {
                Some(OVERFLOW_UID) | None => unresolved.push(name.clone()),
                Some(uid) => drop(users.0.insert(uid, user_label(uid, accounts))),
            }
        }
        (users, unresolved)
    }

    pub(super) fn label_if_allowed(&self, uid: u32) -> Option<&str> {
        self.0.get(&uid).map(String::as_str)
    }

    pub fn non_root_labels(&self) -> Vec<&str> {
        let others = self.0.iter().filter(|(uid, _)| **uid != 0);
        others.map(|(_, label)| label.as_str()).collect()
    }

    pub fn contains(&self, uid: u32) -> bool {
        self.0.contains_key(&uid)
    }
}

/// Returns a label such as `deploy, uid 1001`, or only the UID if it is not in `accounts`.
pub(super) fn user_label(uid: u32, accounts: &[Account]) -> String {
    let account = accounts.iter().find(|account| account.uid == uid);
    account.map_or_else(
        || format!("uid {uid}"),
        |account| format_label(&account.name, uid),
    )
}

fn format_label(name: &str, uid: u32) -> String {
    format!("{name}, uid {uid}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_names_and_uids_but_not_overflow_uid() {
        let text = "root:x:0:0::/root:/bin/sh\ndeploy:x:1001:1001::/:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n";
        let names = ["deploy", "2002", "deploi", "nobody", "65534"].map(str::to_owned);
        let (users, unresolved) = LocalUsers::resolve(&names, &Account::parse_passwd(text));
        assert_eq!(users.non_root_labels(), ["deploy, uid 1001", "uid 2002"]);
        assert_eq!(unresolved, ["deploi", "nobody", "65534"]);
        assert!(users.contains(0) && !users.contains(OVERFLOW_UID));
        assert_eq!(
            LocalUsers::default().label_if_allowed(0),
            Some("root, uid 0")
        );
    }
}
