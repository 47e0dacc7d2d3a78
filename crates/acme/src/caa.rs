//! Checks that the CAA records (RFC 8659) of a certificate's domains permit the CA to issue, before an order is placed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use hickory_resolver::proto::rr::{RData, RecordType};

use crate::error::NameFailure;
use crate::resolver::Resolver;

/// The timeout for checking all names. After a timeout the order proceeds, which is safe because the CA checks too.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The properties of an order that a CAA record can restrict.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CaaContext<'a> {
    /// The domain names that identify the CA in CAA records.
    pub(crate) identities: &'a [String],
    /// The URL of the fleet's account at the CA.
    pub(crate) account: &'a str,
    /// The validation method, such as `http-01`.
    pub(crate) method: &'a str,
}

/// The lower-case tag and the value of a CAA record.
type Property = (String, String);

/// Returns the `names` whose CAA records forbid issuance. A name whose lookup fails or times out counts as permitted.
pub(crate) async fn forbidden_names(
    names: &BTreeSet<String>,
    context: &CaaContext<'_>,
) -> Vec<NameFailure> {
    // A CA that publishes no CAA identities cannot be matched against the records.
    if context.identities.is_empty() {
        return Vec::new();
    }
    let Some(resolver) = Resolver::system() else {
        return Vec::new();
    };
    let mut failures = Vec::new();
    let check_all = async {
        let mut cache = BTreeMap::new();
        for name in names.iter().filter(|name| name.parse::<IpAddr>().is_err()) {
            let wildcard_base = name.strip_prefix("*.");
            let records =
                relevant_records(&resolver, wildcard_base.unwrap_or(name), &mut cache).await;
            if let Some((owner, properties)) = records
                && let Err(reason) = evaluate(&owner, &properties, wildcard_base.is_some(), context)
            {
                let name = name.clone();
                failures.push(NameFailure { name, reason });
            }
        }
    };
    // After a timeout, the failures found so far still count.
    let _ = tokio::time::timeout(CHECK_TIMEOUT, check_all).await;
    failures
}

/// Walks up from `name` to the first domain that has CAA records. Returns that domain and its records.
async fn relevant_records(
    resolver: &Resolver,
    name: &str,
    cache: &mut BTreeMap<String, Vec<Property>>,
) -> Option<(String, Vec<Property>)> {
    let mut domain = name;
    loop {
        if !cache.contains_key(domain) {
            cache.insert(domain.to_owned(), lookup(resolver, domain).await?);
        }
        let properties = &cache[domain];
        if !properties.is_empty() {
            return Some((domain.to_owned(), properties.clone()));
        }
        (_, domain) = domain.split_once('.')?;
    }
}

/// Looks up the CAA records of exactly `name`. Returns `None` if the lookup fails.
async fn lookup(resolver: &Resolver, name: &str) -> Option<Vec<Property>> {
    let records = resolver.lookup(name, RecordType::CAA).await?;
    let properties = records.iter().filter_map(|record| match &record.data {
        RData::CAA(caa) => {
            let value = String::from_utf8_lossy(&caa.value).into_owned();
            Some((caa.tag.to_ascii_lowercase(), value))
        }
        _ => None,
    });
    Some(properties.collect())
}

/// Checks that `properties`, the CAA records of the domain `owner`, permit issuance. For a wildcard name, any
/// `issuewild` records are used instead of the `issue` records.
fn evaluate(
    owner: &str,
    properties: &[Property],
    is_wildcard: bool,
    context: &CaaContext<'_>,
) -> Result<(), String> {
    let tagged = |tag: &str| {
        let matching = properties
            .iter()
            .filter(|(property_tag, _)| property_tag == tag);
        matching
            .map(|(_, value)| value.as_str())
            .collect::<Vec<_>>()
    };
    let wildcard_values = tagged("issuewild");
    let (tag, values) = match is_wildcard && !wildcard_values.is_empty() {
        true => ("issuewild", wildcard_values),
        false => ("issue", tagged("issue")),
    };
    if values.is_empty() || values.iter().any(|value| permits(value, context)) {
        return Ok(());
    }
    let identity = context.identities.first().map_or("", String::as_str);
    Err(format!(
        "the CAA records of {owner} do not permit this CA ({tag} {:?}): add `CAA 0 {tag} \
         \"{identity}\"` there, or use another CA",
        values.join(", ")
    ))
}

/// Returns whether the record's `value` permits the order. The value must name the CA, and may also restrict the
/// account and the validation method (RFC 8657).
fn permits(value: &str, context: &CaaContext<'_>) -> bool {
    let mut parts = value.split(';').map(str::trim);
    let issuer = parts.next().unwrap_or_default();
    let mut identities = context.identities.iter();
    identities.any(|identity| identity.eq_ignore_ascii_case(issuer))
        && parts.all(|part| match part.split_once('=') {
            Some(("accounturi", account)) => account == context.account,
            Some(("validationmethods", methods)) => {
                methods.split(',').any(|method| method == context.method)
            }
            _ => true,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether `properties` permit Let's Encrypt to issue.
    fn is_permitted(properties: &[(&str, &str)], is_wildcard: bool) -> bool {
        let context = CaaContext {
            identities: &["letsencrypt.org".to_owned()],
            account: "https://issuer.example/account/1",
            method: "http-01",
        };
        let properties = properties.iter();
        let properties: Vec<_> = properties
            .map(|(tag, value)| ((*tag).to_owned(), (*value).to_owned()))
            .collect();
        evaluate("example.com", &properties, is_wildcard, &context).is_ok()
    }

    #[test]
    fn issue_records_restrict_ca_account_and_method() {
        assert!(is_permitted(&[("iodef", "mailto:a@example.com")], false));
        // An empty issuer forbids all CAs.
        assert!(!is_permitted(&[("issue", ";")], false));
        assert!(!is_permitted(&[("issue", "ca.example")], false));
        assert!(is_permitted(
            &[("issue", "ca.example"), ("issue", "LetsEncrypt.org")],
            false
        ));
        let fleet_account = "letsencrypt.org; accounturi=https://issuer.example/account/1";
        assert!(is_permitted(&[("issue", fleet_account)], false));
        assert!(!is_permitted(
            &[("issue", &format!("{fleet_account}2"))],
            false
        ));
        let methods = "letsencrypt.org;validationmethods=dns-01,http-01";
        assert!(is_permitted(&[("issue", methods)], false));
        assert!(!is_permitted(
            &[("issue", "letsencrypt.org;validationmethods=dns-01")],
            false
        ));
    }

    #[test]
    fn issuewild_overrides_issue_for_wildcards() {
        let records = [("issue", "letsencrypt.org"), ("issuewild", ";")];
        assert!(is_permitted(&records, false) && !is_permitted(&records, true));
        assert!(!is_permitted(&[("issue", ";")], true));
    }
}
