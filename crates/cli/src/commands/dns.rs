//! `hafleet dns`: lists the fleet's DNS records and previews changes to them. `dns adopt` takes over a DNS name that
//! already has records, and `dns release` stops publishing a name.
//!
//! The API uses these field names:
//!
//! - `wanted`: the desired records
//! - `published`: the records that the DNS provider has
//! - `held_back`: the reasons why a name is not in its desired state
//! - `holder`: the fleet and leader that own a DNS name
//! - `standing`: the status of a check or node

use hafleet_api::v1;
use hafleet_query::{CheckResult, CheckStatus, Datum};
use jiff::Timestamp;

use super::dns_args::DnsCommand;
use crate::client::{Client, into_message, load_credentials};
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, Tone, plain};
use crate::times::format_age;

/// The maximum number of record values to show for one name.
const MAX_VALUES: usize = 8;

const ON_HOLD: &str =
    "the restored fleet publishes no DNS records until `hafleet restore --take-over`";

pub(crate) async fn run(
    command: Option<DnsCommand>,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    match command {
        None | Some(DnsCommand::List) => {
            let request = client.request(v1::ListDnsRequest {});
            let list = into_message(client.admin.list_dns(request).await)?;
            printer.print(&list, |list| format_list(list, Timestamp::now()))
        }
        Some(DnsCommand::Plan) => {
            let request = client.request(v1::PlanDnsRequest {});
            let plan = into_message(client.admin.plan_dns(request).await)?;
            printer.print(&plan, format_plan)
        }
        Some(DnsCommand::Adopt { name, consent }) => {
            if !consent.yes {
                consent.confirm(adoption_warning(&mut client, &name).await?, printer)?;
            }
            let request = client.request(v1::AdoptDnsRequest { name: name.clone() });
            let adopted = into_message(client.admin.adopt_dns(request).await)?;
            printer.print(&adopted, |_| {
                format!("adopted {name}; its records will point to the nodes in service")
            })
        }
        Some(DnsCommand::Release {
            names,
            all,
            consent,
        }) => {
            // `--all` counts as confirmation.
            if !(all || consent.yes) {
                consent.confirm(release_warning(&mut client, &names, target).await?, printer)?;
            }
            let request = client.request(v1::ReleaseDnsRequest { names });
            let released = into_message(client.admin.release_dns(request).await)?;
            printer.print(&released, format_released)
        }
    }
}

/// Counts the DNS names that have the desired records, and adds that count to the `result` of `hafleet check dns`. The
/// count is based on the leader's last read from the DNS provider.
pub(super) async fn add_record_status(client: &mut Client, result: &mut CheckResult) {
    let request = client.request(v1::ListDnsRequest {});
    let names = match into_message(client.admin.list_dns(request).await) {
        Ok(list) if list.on_hold => {
            result.set_standing(result.standing().worst(CheckStatus::Warning));
            ON_HOLD.clone_into(&mut result.summary);
            return;
        }
        Ok(list) => list.names,
        Err(failure) => {
            result.set_standing(result.standing().worst(CheckStatus::Unknown));
            result.summary = format!("the leader did not report the DNS records: {failure}");
            return;
        }
    };
    let oldest_read = names
        .iter()
        .filter_map(|name| name.read_at)
        .min_by_key(|time| time.seconds);
    let Some(oldest_read) = oldest_read else {
        // The leader has not read the records yet.
        let has_unread_name = names.iter().any(|name| name.published.is_empty());
        if has_unread_name && result.standing() == CheckStatus::Ok {
            result.set_standing(CheckStatus::Unknown);
            "the leader has not read the DNS records yet".clone_into(&mut result.summary);
        }
        return;
    };
    let now = Timestamp::now();
    let in_sync_names = names
        .iter()
        .filter(|name| name.read_at.is_some() && records_match(&name.wanted, &name.published));
    let in_sync_count = in_sync_names.count();
    let read_summary = format!(
        "{in_sync_count} of {} names had the desired records when read {}",
        names.len(),
        format_age(&oldest_read, now)
    );
    // So far, `result` reflects only the problems that the agent reports. The agent waits several seconds before it
    // reports records that differ from the desired records. Warn about such records immediately.
    if in_sync_count < names.len() && result.standing() == CheckStatus::Ok {
        result.set_standing(CheckStatus::Warning);
        result.summary = read_summary;
    } else {
        result.summary = format!("{}; {read_summary}", result.summary);
    }
    let age = now.as_second().saturating_sub(oldest_read.seconds).max(0);
    result.performance.push(Datum::count("read_age", age));
}

/// Returns a warning if adopting `name` would replace records that the fleet does not own.
async fn adoption_warning(client: &mut Client, name: &str) -> Result<Option<String>, Failure> {
    let request = client.request(v1::ListDnsRequest {});
    let list = into_message(client.admin.list_dns(request).await)?;
    let unowned = list
        .names
        .into_iter()
        .filter(|entry| has_name(entry, name) && entry.holder.is_none());
    let records: Vec<_> = unowned.flat_map(|entry| entry.published).collect();
    Ok((!records.is_empty()).then(|| {
        let existing = format_values(&records);
        format!("the existing records at {name} will be permanently replaced: {existing}")
    }))
}

/// Returns the warning for releasing `names`, which lists their current records. An empty `names` means all names.
async fn release_warning(
    client: &mut Client,
    names: &[String],
    target: &Target,
) -> Result<String, Failure> {
    let (caller, _) = load_credentials(target.identity.as_deref())?;
    let fleet = caller.identity().fleet.to_string();
    let request = client.request(v1::ListDnsRequest {});
    // If the list is unavailable, the warning omits the records.
    let list = into_message(client.admin.list_dns(request).await).unwrap_or_default();
    let entries_to_release = list.names.iter().filter(|entry| {
        let is_owned = entry
            .holder
            .as_ref()
            .is_some_and(|holder| holder.fleet == fleet);
        is_owned && (names.is_empty() || names.iter().any(|name| has_name(entry, name)))
    });
    let descriptions: Vec<_> = entries_to_release
        .map(|entry| format!("{} ({})", entry.name, format_values(&entry.published)))
        .collect();
    Ok(match (descriptions.as_slice(), names) {
        ([], []) => "no DNS name will resolve to the fleet".to_owned(),
        ([], names) => format!(
            "these names will no longer resolve to the fleet: {}",
            print::truncated_list(names)
        ),
        (descriptions, _) => format!(
            "these names will no longer resolve to the fleet: {}",
            print::truncated_list(descriptions)
        ),
    })
}

fn has_name(entry: &v1::DnsName, name: &str) -> bool {
    entry.name.eq_ignore_ascii_case(name.trim_end_matches('.'))
}

fn format_released(released: &v1::ReleaseDnsResponse) -> String {
    match released.names.as_slice() {
        [] => "the fleet owns no names in the spec's zones".to_owned(),
        names => format!(
            "released: {}; also remove them from the spec, or the next leader will publish them again",
            names.join(", ")
        ),
    }
}

fn format_list(list: &v1::ListDnsResponse, now: Timestamp) -> String {
    if list.on_hold {
        return ON_HOLD.to_owned();
    }
    if list.names.is_empty() {
        return "the spec defines no DNS records".to_owned();
    }
    let name_rows = list.names.iter().map(|name| name_row(name, now)).collect();
    let header = [
        "name",
        "zone",
        "published",
        "last read",
        "last change",
        "owner",
        "state",
    ];
    let mut parts = vec![print::table(&header, name_rows)];
    let node_rows = list.nodes.iter().map(node_row).collect();
    parts.push(print::table(&["node", "state", "reason"], node_rows));
    let deferred = list.names.iter().flat_map(|name| {
        let reasons = name.held_back.iter();
        reasons.map(move |reason| format!("{}: {reason}", name.name))
    });
    let quorum_note = (!list.has_majority).then(|| {
        "no quorum: the leader waits before overwriting records that another leader wrote"
            .to_owned()
    });
    let notes: Vec<_> = deferred.chain(quorum_note).collect();
    if !notes.is_empty() {
        parts.push(notes.join("\n"));
    }
    parts.join("\n\n")
}

fn name_row(name: &v1::DnsName, now: Timestamp) -> Vec<(String, Tone)> {
    let is_up_to_date = records_match(&name.wanted, &name.published);
    let has_deferred_changes = !name.held_back.is_empty();
    let state = match (is_up_to_date, has_deferred_changes) {
        (_, true) if name.published.is_empty() => ("not published".to_owned(), Tone::Bad),
        (true, false) => ("up to date".to_owned(), Tone::Good),
        (true, true) => ("up to date, see below".to_owned(), Tone::Warning),
        (false, false) => ("updating".to_owned(), Tone::Warning),
        (false, true) => ("deferred".to_owned(), Tone::Bad),
    };
    let last_change = match (&name.changed_at, &name.in_sync_at) {
        (Some(time), Some(_)) => format!("{}, in sync", format_age(time, now)),
        (Some(time), None) => format!("{}, propagating", format_age(time, now)),
        (None, _) => "none by this leader".to_owned(),
    };
    let holder = name.holder.as_ref();
    let holder = holder.map_or("none", |holder| holder.leader.as_str());
    vec![
        plain(&name.name),
        plain(&name.zone),
        plain(format_values(&name.published)),
        plain(
            name.read_at
                .as_ref()
                .map_or_else(|| "unknown".to_owned(), |time| format_age(time, now)),
        ),
        plain(last_change),
        plain(holder),
        state,
    ]
}

fn node_row(node: &v1::DnsNode) -> Vec<(String, Tone)> {
    use v1::dns_node::Standing;
    let state = match node.standing() {
        Standing::InService => ("in service".to_owned(), Tone::Good),
        Standing::Draining => ("drained".to_owned(), Tone::Warning),
        Standing::Out => ("out of service".to_owned(), Tone::Bad),
        Standing::Doubtful | Standing::Unspecified => ("uncertain".to_owned(), Tone::Warning),
    };
    vec![plain(&node.id), state, plain(&node.reason)]
}

fn format_plan(plan: &v1::PlanDnsResponse) -> String {
    if plan.names.is_empty() {
        return "the spec defines no DNS records".to_owned();
    }
    let mut lines = Vec::new();
    for name in &plan.names {
        let summary = match name.changes.as_slice() {
            [] => "no changes",
            _ => "pending changes:",
        };
        lines.push(format!("{} (zone {}): {summary}", name.name, name.zone));
        lines.extend(name.changes.iter().map(format_change));
        let deferred = name.held_back.iter();
        lines.extend(deferred.map(|reason| format!("  deferred: {reason}")));
    }
    lines.join("\n")
}

fn format_change(change: &v1::DnsChange) -> String {
    use v1::dns_change::Action;
    let sign = match change.action() {
        Action::Create => "+",
        Action::Delete => "-",
        Action::Replace | Action::Unspecified => "~",
    };
    let record = change.record.clone().unwrap_or_default();
    let weight = record.weight.map(|weight| format!(" weight {weight}"));
    let identifier = match record.identifier.as_str() {
        "" => String::new(),
        identifier => format!(" [{identifier}{}]", weight.unwrap_or_default()),
    };
    let (record_type, ttl) = (&record.r#type, record.ttl);
    let ttl = if ttl > 0 {
        format!(" {ttl} s")
    } else {
        String::new()
    };
    format!(
        "  {sign} {record_type}{ttl}{identifier} {}",
        format_values(std::slice::from_ref(&record))
    )
}

/// Formats the values of the record sets. Omits sets with weight 0, which normally receive no traffic.
fn format_values(sets: &[v1::DnsRecord]) -> String {
    let sets = sets.iter().filter(|set| set.weight != Some(0));
    let values = sets.flat_map(|set| {
        let alias = (!set.alias.is_empty()).then_some(&set.alias);
        set.values.iter().chain(alias).cloned()
    });
    let values: Vec<_> = values.collect();
    let visible = values.get(..MAX_VALUES).unwrap_or(&values).join(" ");
    match values.len().saturating_sub(MAX_VALUES) {
        0 => visible,
        more => format!("{visible} and {more} more"),
    }
}

/// Returns whether both lists have the same record sets, in any order.
fn records_match(left: &[v1::DnsRecord], right: &[v1::DnsRecord]) -> bool {
    left.len() == right.len() && left.iter().all(|set| right.contains(set))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_set(values: &[&str], weight: Option<u32>) -> v1::DnsRecord {
        v1::DnsRecord {
            name: "www.example.com".into(),
            r#type: "A".into(),
            ttl: 30,
            values: values.iter().map(ToString::to_string).collect(),
            weight,
            ..v1::DnsRecord::default()
        }
    }

    #[test]
    fn list_shows_records_owner_and_deferred_changes() {
        let timestamp = |seconds| Some(pbjson_types::Timestamp { seconds, nanos: 0 });
        let name = v1::DnsName {
            zone: "Z1".into(),
            name: "www.example.com".into(),
            wanted: vec![record_set(&["192.0.2.1"], None)],
            published: vec![record_set(&["192.0.2.1", "192.0.2.2"], None)],
            changed_at: timestamp(40),
            in_sync_at: timestamp(50),
            holder: Some(v1::DnsHolder {
                leader: "lb1".into(),
                term: 4,
                ..Default::default()
            }),
            held_back: vec!["min_published is 2".into()],
            ..v1::DnsName::default()
        };
        let list = v1::ListDnsResponse {
            names: vec![name],
            nodes: vec![v1::DnsNode {
                id: "lb2".into(),
                standing: v1::dns_node::Standing::Out.into(),
                reason: "node is down".into(),
            }],
            ..v1::ListDnsResponse::default()
        };
        let text = format_list(&list, Timestamp::from_second(100).unwrap());
        for expected in [
            "192.0.2.1 192.0.2.2",
            "60 s ago, in sync",
            " lb1 ",
            "deferred",
            "node is down",
            "www.example.com: min_published is 2",
            // This note appears because `list` leaves `has_majority` at its default, false.
            "no quorum",
        ] {
            assert!(text.contains(expected), "{expected:?} is not in\n{text}");
        }
    }

    #[test]
    fn deferred_name_without_records_is_shown_as_not_published() {
        let name = v1::DnsName {
            name: "www.example.com".into(),
            held_back: vec!["there is no such zone".into()],
            ..v1::DnsName::default()
        };
        let row = name_row(&name, Timestamp::from_second(100).unwrap());
        let state_column = 6;
        assert_eq!(row[state_column], ("not published".to_owned(), Tone::Bad));
    }

    #[test]
    fn plan_shows_each_record_set() {
        let change = |action: v1::dns_change::Action, record| v1::DnsChange {
            action: action.into(),
            record: Some(record),
        };
        use v1::dns_change::Action::{Create, Replace};
        let plan = v1::PlanDnsResponse {
            names: vec![v1::DnsNamePlan {
                zone: "Z1".into(),
                name: "www.example.com".into(),
                changes: vec![
                    change(Create, record_set(&["192.0.2.1"], None)),
                    change(
                        Replace,
                        v1::DnsRecord {
                            identifier: "hafleet-shop-lb1".into(),
                            ..record_set(&["192.0.2.2"], Some(5))
                        },
                    ),
                ],
                held_back: Vec::new(),
            }],
        };
        let text = format_plan(&plan);
        for expected in [
            "+ A 30 s 192.0.2.1",
            "~ A 30 s [hafleet-shop-lb1 weight 5] 192.0.2.2",
        ] {
            assert!(text.contains(expected), "{expected:?} is not in\n{text}");
        }
    }
}
