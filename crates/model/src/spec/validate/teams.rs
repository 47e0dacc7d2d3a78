//! Validation of the `teams` section. The teams' part files are validated separately, in `spec::team`.

use std::collections::{BTreeSet, HashMap};

use super::{Validator, is_host_pattern};
use crate::spec::team::is_valid_name;
use crate::spec::{Mode, Team, canonical_name};

impl Validator<'_> {
    pub(super) fn check_teams(&mut self) {
        let spec = self.spec;
        if !spec.teams.is_empty() && spec.template.is_some() {
            let message = "a template would turn teams' values into raw HAProxy configuration: remove `template` or `teams`";
            self.error("teams", message);
        }
        let mut names = BTreeSet::new();
        let mut granted = GrantedHosts::default();
        for (index, team) in spec.teams.iter().enumerate() {
            let path = format!("teams[{index}]");
            self.check_team(&path, team);
            self.check_granted_hosts(&path, team, &granted);
            granted.insert(team);
            if !names.insert(team.name.as_str()) {
                let message = format!(
                    "{:?} is already the name of a team: choose a unique name",
                    team.name
                );
                self.error(format!("{path}.name"), message);
            }
        }
    }

    fn check_team(&mut self, path: &str, team: &Team) {
        if !is_valid_name(&team.name) {
            let message = format!(
                "{:?} is not a valid team name: use up to 63 characters from a-z, 0-9, '-' and '_'",
                team.name
            );
            self.error(format!("{path}.name"), message);
        }
        let mut frontends = self.spec.frontends.iter();
        if !frontends.any(|frontend| frontend.name == team.frontend && frontend.mode == Mode::Http)
        {
            let message = format!(
                "{:?} is not a frontend in mode http: use a name from `frontends`",
                team.frontend
            );
            self.error(format!("{path}.frontend"), message);
        }
        self.check_acme_cas(path, &team.issuers);
    }

    fn check_granted_hosts(&mut self, path: &str, team: &Team, earlier: &GrantedHosts<'_>) {
        if team.hosts.is_empty() {
            let message = "the list is empty: add the team's hosts, such as shop.example.com";
            self.error(format!("{path}.hosts"), message);
        }
        for (index, host) in team.hosts.iter().enumerate() {
            let message = if !is_host_pattern(host) {
                format!(
                    "{host:?} is not a valid host: use a name such as www.example.com or *.example.com, without a port or path"
                )
            } else if let Some(grant) = earlier.find_overlap(host) {
                format!(
                    "{host:?} overlaps {:?} of team {}: grant each host to only one team",
                    grant.host, grant.team
                )
            } else {
                continue;
            };
            self.error(format!("{path}.hosts[{index}]"), message);
        }
    }
}

#[derive(Clone, Copy)]
struct HostGrant<'a> {
    team: &'a str,
    host: &'a str,
}

/// An index of granted hosts, for finding overlaps without comparing every pair of hosts.
#[derive(Default)]
struct GrantedHosts<'a> {
    by_host: HashMap<String, HostGrant<'a>>,
    /// For each wildcard, the first granted host that it would cover. For example, `*.com` may map to `example.com`.
    by_covering_wildcard: HashMap<String, HostGrant<'a>>,
}

impl<'a> GrantedHosts<'a> {
    fn insert(&mut self, team: &'a Team) {
        for host in team.hosts.iter().filter(|host| is_host_pattern(host)) {
            let grant = HostGrant {
                team: &team.name,
                host,
            };
            let host = canonical_name(host);
            for wildcard in covering_wildcards(&host) {
                self.by_covering_wildcard.entry(wildcard).or_insert(grant);
            }
            self.by_host.entry(host).or_insert(grant);
        }
    }

    /// Returns a grant that overlaps `host`. Two hosts overlap if they are equal, or if either covers the other.
    fn find_overlap(&self, host: &str) -> Option<&HostGrant<'a>> {
        let host = canonical_name(host);
        self.by_host
            .get(&host)
            .or_else(|| self.by_covering_wildcard.get(&host))
            .or_else(|| covering_wildcards(&host).find_map(|wildcard| self.by_host.get(&wildcard)))
    }
}

/// Returns the wildcards that cover `host`. For `www.example.com`, these are `*.example.com` and `*.com`.
fn covering_wildcards(host: &str) -> impl Iterator<Item = String> {
    host.match_indices('.')
        .map(|(dot, _)| format!("*{}", &host[dot..]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::spec::host_covers;

    #[test]
    fn hosts_overlap_exactly_when_one_covers_the_other() {
        let hosts = "a.com A.com *.a.com *.A.com b.a.com *.b.a.com c.b.a.com ba.com *.ba.com *.com";
        for first in hosts.split(' ') {
            let team = json!({"name": "shop", "frontend": "web", "hosts": [first]});
            let team: Team = serde_json::from_value(team).unwrap();
            let mut granted = GrantedHosts::default();
            granted.insert(&team);
            for second in hosts.split(' ') {
                assert_eq!(
                    granted.find_overlap(second).is_some(),
                    host_covers(first, second) || host_covers(second, first),
                    "{first} and {second}"
                );
            }
        }
    }
}
