//! Warnings about ACME certificates that are valid in a spec, but are unlikely to be issued or served.

use std::net::IpAddr;

use super::{
    AcmeCertificate, Challenge, Diagnostic, Spec, WritableZone, canonical_name, is_in_zone,
};

/// The Let's Encrypt profiles that allow fewer names per certificate than the default profile.
const SMALL_PROFILES: [&str; 2] = ["tlsserver", "shortlived"];
const MAX_NAMES_IN_SMALL_PROFILE: usize = 25;

pub(super) fn certificate_warnings(spec: &Spec) -> Vec<Diagnostic> {
    let mut warnings = Vec::new();
    for (index, entry) in spec.certificates.iter().enumerate() {
        let path = format!("certificates[{index}].names");
        if entry.uses_lets_encrypt() {
            warnings.extend(too_many_names(&path, entry));
            warnings.extend(names_covered_by_wildcard(&path, entry));
        }
        warnings.extend(names_without_zone(&path, spec, entry));
        warnings.extend(unserved_addresses(&path, spec, entry));
    }
    warnings
}

/// Warns about IP addresses that no bind's default certificate covers. Clients send no SNI for an address (RFC 6066,
/// section 3), so they always get the default certificate.
fn unserved_addresses(path: &str, spec: &Spec, entry: &AcmeCertificate) -> Vec<Diagnostic> {
    let binds = spec.frontends.iter().flat_map(|frontend| &frontend.binds);
    let lists = binds.filter_map(|bind| Some((bind, &bind.tls.as_ref()?.certificates)));
    let is_listed =
        || (lists.clone()).any(|(_, list)| list.iter().any(|name| name == entry.name()));
    let is_served = |address: &str| {
        // A raw certificate precedes the listed ones.
        let lists = lists
            .clone()
            .filter(|(bind, _)| !bind.has_raw_certificates());
        let mut defaults = lists.filter_map(|(_, list)| {
            let first = list.first()?;
            spec.certificates.iter().find(|other| other.name() == first)
        });
        defaults.any(|default| default.request().names.contains(&canonical_name(address)))
    };
    let names = entry.names.iter().enumerate();
    let unserved =
        names.filter(|(_, name)| name.parse::<IpAddr>().is_ok() && is_listed() && !is_served(name));
    let warnings = unserved.map(|(index, address)| {
        let message = format!(
            "clients that connect to {address} send no SNI, so they get a bind's first certificate instead of this one: \
             list {:?} first in the bind's `certificates`",
            entry.name()
        );
        Diagnostic::new(format!("{path}[{index}]"), message)
    });
    warnings.collect()
}

fn too_many_names(path: &str, entry: &AcmeCertificate) -> Option<Diagnostic> {
    let profile = entry.profile.as_deref()?;
    let count = entry.names.len();
    (SMALL_PROFILES.contains(&profile) && count > MAX_NAMES_IN_SMALL_PROFILE).then(|| {
        let message = format!(
            "Let's Encrypt will reject {count} names, because the profile {profile} allows \
             {MAX_NAMES_IN_SMALL_PROFILE}: split them across several certificates"
        );
        Diagnostic::new(path, message)
    })
}

fn names_covered_by_wildcard(path: &str, entry: &AcmeCertificate) -> Vec<Diagnostic> {
    let names = entry.names.iter().enumerate();
    let warnings = names.filter_map(|(index, name)| {
        let (label, parent) = name.split_once('.')?;
        let wildcard = format!("*.{parent}");
        (label != "*" && entry.names.contains(&wildcard)).then(|| {
            let message = format!(
                "Let's Encrypt will reject the order, because {wildcard:?} already covers {name:?}: remove {name:?}"
            );
            Diagnostic::new(format!("{path}[{index}]"), message)
        })
    });
    warnings.collect()
}

/// Warns about DNS-01 names outside the zones in `dns.records`. If the order sets `zone`, the user has presumably
/// delegated the challenges to that zone with a CNAME, so there is no warning.
fn names_without_zone(path: &str, spec: &Spec, entry: &AcmeCertificate) -> Vec<Diagnostic> {
    let zones = spec.challenge_zones(entry);
    // If the spec gives only a zone's ID, the zone's name is unknown here, so the zone might contain any name.
    let has_zone_id = zones.iter().any(|zone| zone.name().is_none());
    if entry.challenge() != Challenge::Dns || entry.zone.is_some() || has_zone_id {
        return Vec::new();
    }
    let apexes: Vec<_> = zones.iter().filter_map(WritableZone::name).collect();
    let names = entry.names.iter().enumerate();
    let outside = names.filter(|(_, name)| !apexes.iter().any(|apex| is_in_zone(name, apex)));
    let warnings = outside.map(|(index, name)| {
        let domain = name.trim_start_matches("*.");
        let message = format!(
            "no zone in `dns.records` contains {name:?}: set `zone`, or make \
             _acme-challenge.{domain} a CNAME into one of those zones"
        );
        Diagnostic::new(format!("{path}[{index}]"), message)
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::load;

    /// Returns the warnings for `entry`, an entry of `certificates`. The spec's only DNS zone is example.com.
    fn warnings(entry: &str) -> String {
        let dns = "{records: [{zone: example.com, name: lb.example.com}]}";
        let text = format!("version: 1\ndns: {dns}\ncertificates: [{entry}]");
        let warnings = certificate_warnings(&load(&text).unwrap().spec);
        warnings.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn address_must_be_in_the_first_certificate_of_a_bind() {
        let tls = |list| format!("tls: {{certificates: [{list}]}}");
        for (binds, is_reported) in [
            (format!("{{port: 443, {}}}", tls("www, ip")), true),
            (format!("{{port: 443, {}}}", tls("local.pem, ip")), true),
            (
                format!("{{port: 443, raw: [crt /a.pem], {}}}", tls("ip")),
                true,
            ),
            (format!("{{port: 443, {}}}", tls("ip, www")), false),
            (format!("{{port: 443, {}}}", tls("www")), false),
            (
                format!(
                    "{{port: 443, {}}}, {{port: 444, {}}}",
                    tls("www, ip"),
                    tls("ip")
                ),
                false,
            ),
        ] {
            let text = format!(
                "version: 1
certificates: [{{name: www, names: [a.example]}}, {{name: ip, names: [b.example, 192.0.2.1], profile: shortlived}}]
frontends: [{{name: web, binds: [{binds}], default_backend: app}}]
backends: [{{name: app}}]"
            );
            let found = certificate_warnings(&load(&text).unwrap().spec);
            let paths: Vec<_> = found.iter().map(|warning| warning.path.as_str()).collect();
            let expected = is_reported.then_some("certificates[1].names[1]");
            assert_eq!(paths, expected.as_slice(), "{binds}");
        }
    }

    #[test]
    fn small_profiles_allow_25_names() {
        let entry = |count: usize, profile: &str| {
            let names: Vec<_> = (0..count).map(|n| format!("a{n}.example.com")).collect();
            warnings(&format!("{{names: {names:?}, profile: {profile}}}"))
        };
        assert_eq!(entry(25, "tlsserver"), "");
        assert_eq!(entry(100, "classic"), "");
        assert!(entry(26, "shortlived").contains("will reject 26 names"));
    }

    #[test]
    fn name_covered_by_wildcard_is_reported_only_for_lets_encrypt() {
        let names =
            "name: a, names: ['*.example.com', example.com, a.b.example.com, www.example.com]";
        let text = warnings(&format!("{{{names}}}"));
        assert_eq!(text.matches("already covers").count(), 1, "{text}");
        assert!(text.contains("certificates[0].names[3]"), "{text}");
        let private_ca = "issuers: [{name: own, directory: 'https://ca.example/dir'}]";
        assert_eq!(warnings(&format!("{{{names}, {private_ca}}}")), "");
    }

    #[test]
    fn warning_for_name_outside_all_zones_suggests_cname() {
        let text = warnings("{name: a, names: ['*.example.com', '*.notexample.com']}");
        assert!(
            text.contains("_acme-challenge.notexample.com a CNAME"),
            "{text}"
        );
        assert_eq!(text.matches("no zone").count(), 1, "{text}");
    }
}
