//! Whether DNS lets an issuer certify names (CAA records, RFC 8659), as the issuer will find out itself.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use hickory_resolver::TokioResolver;
use hickory_resolver::proto::rr::{RData, RecordType};

/// All names together take no longer. Issuers look anyway.
const DEADLINE: Duration = Duration::from_secs(5);

/// Who wants to certify names.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Asker<'a> {
    /// What records call the issuer.
    pub(crate) identities: &'a [String],
    /// The address of the fleet's account there.
    pub(crate) account: &'a str,
    /// How the names are proven, such as `http-01`.
    pub(crate) method: &'a str,
}

/// A property of a CAA record: its tag in lower case, and its value.
type Property = (String, String);

/// Looks whether records let `asker` certify all of `names`, and says which does not. Where nothing can be found out, they do.
pub(crate) async fn look(names: &[String], asker: &Asker<'_>) -> Result<(), String> {
    if asker.identities.is_empty() {
        return Ok(());
    }
    let resolver =
        TokioResolver::builder_tokio().and_then(hickory_resolver::ResolverBuilder::build);
    let Ok(resolver) = resolver else {
        return Ok(());
    };
    let looked = async {
        let mut known = BTreeMap::new();
        for name in names.iter().filter(|name| name.parse::<IpAddr>().is_err()) {
            let plain = name.strip_prefix("*.");
            let found = relevant(&resolver, plain.unwrap_or(name), &mut known).await;
            if let Some((owner, properties)) = found {
                judge(&owner, &properties, plain.is_some(), asker)?;
            }
        }
        Ok(())
    };
    let looked = tokio::time::timeout(DEADLINE, looked).await;
    looked.unwrap_or(Ok(()))
}

/// The records that count for `name`, with their owner: its own, or those of the closest name above that has any.
async fn relevant(
    resolver: &TokioResolver,
    name: &str,
    known: &mut BTreeMap<String, Vec<Property>>,
) -> Option<(String, Vec<Property>)> {
    let mut at = name;
    loop {
        if !known.contains_key(at) {
            known.insert(at.to_owned(), ask(resolver, at).await?);
        }
        let properties = &known[at];
        if !properties.is_empty() {
            return Some((at.to_owned(), properties.clone()));
        }
        (_, at) = at.split_once('.')?;
    }
}

/// What `name` has; none where no name server says it.
async fn ask(resolver: &TokioResolver, name: &str) -> Option<Vec<Property>> {
    let found = match resolver.lookup(format!("{name}."), RecordType::CAA).await {
        Ok(found) => found,
        Err(error) => return error.is_no_records_found().then(Vec::new),
    };
    let properties = found
        .answers()
        .iter()
        .filter_map(|record| match &record.data {
            RData::CAA(caa) => {
                let value = String::from_utf8_lossy(&caa.value).into_owned();
                Some((caa.tag.to_ascii_lowercase(), value))
            }
            _ => None,
        });
    Some(properties.collect())
}

/// Whether the `properties` of `owner` let `asker` certify a name, or a wildcard.
fn judge(
    owner: &str,
    properties: &[Property],
    is_wildcard: bool,
    asker: &Asker<'_>,
) -> Result<(), String> {
    let tagged = |tag: &str| {
        let tagged = properties.iter().filter(|(found, _)| found == tag);
        tagged.map(|(_, value)| value.as_str()).collect::<Vec<_>>()
    };
    let of_wildcards = tagged("issuewild");
    let (tag, values) = match is_wildcard && !of_wildcards.is_empty() {
        true => ("issuewild", of_wildcards),
        false => ("issue", tagged("issue")),
    };
    if values.is_empty() || values.iter().any(|value| lets(value, asker)) {
        return Ok(());
    }
    let identity = asker.identities.first().map_or("", String::as_str);
    Err(format!(
        "the CAA records of {owner} do not permit this CA ({tag} {:?}): add `CAA 0 {tag} \
         \"{identity}\"` there, or use another CA",
        values.join(", ")
    ))
}

/// Whether `value` names `asker`, and asks for nothing that it is not (RFC 8657).
fn lets(value: &str, asker: &Asker<'_>) -> bool {
    let mut parts = value.split(';').map(str::trim);
    let issuer = parts.next().unwrap_or_default();
    let mut identities = asker.identities.iter();
    identities.any(|identity| identity.eq_ignore_ascii_case(issuer))
        && parts.all(|part| match part.split_once('=') {
            Some(("accounturi", account)) => account == asker.account,
            Some(("validationmethods", methods)) => {
                methods.split(',').any(|method| method == asker.method)
            }
            _ => true,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether records that say `properties` let Let's Encrypt certify.
    fn may(properties: &[(&str, &str)], is_wildcard: bool) -> bool {
        let asker = Asker {
            identities: &["letsencrypt.org".to_owned()],
            account: "https://issuer.example/account/1",
            method: "http-01",
        };
        let properties = properties.iter();
        let properties: Vec<_> = properties
            .map(|(tag, value)| ((*tag).to_owned(), (*value).to_owned()))
            .collect();
        judge("example.com", &properties, is_wildcard, &asker).is_ok()
    }

    #[test]
    fn records_name_who_may_certify() {
        assert!(may(&[("iodef", "mailto:a@example.com")], false));
        assert!(!may(&[("issue", ";")], false));
        assert!(!may(&[("issue", "ca.example")], false));
        assert!(may(
            &[("issue", "ca.example"), ("issue", "LetsEncrypt.org")],
            false
        ));
        let own = "letsencrypt.org; accounturi=https://issuer.example/account/1";
        assert!(may(&[("issue", own)], false));
        assert!(!may(&[("issue", &format!("{own}2"))], false));
        let methods = "letsencrypt.org;validationmethods=dns-01,http-01";
        assert!(may(&[("issue", methods)], false));
        assert!(!may(
            &[("issue", "letsencrypt.org;validationmethods=dns-01")],
            false
        ));
    }

    #[test]
    fn wildcards_may_have_records_of_their_own() {
        let apart = [("issue", "letsencrypt.org"), ("issuewild", ";")];
        assert!(may(&apart, false) && !may(&apart, true));
        assert!(!may(&[("issue", ";")], true));
    }
}
