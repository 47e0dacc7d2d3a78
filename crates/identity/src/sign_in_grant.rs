//! The X.509 extension that records the OIDC provider and the teams of a user who signed in with `hafleet login`.
//! An extension is needed because the certificate's SPIFFE ID has no field for a provider or for teams.

use yasna::{ASN1Result, BERReader, DERWriter};

/// The extension's value, encoded as `SEQUENCE { provider UTF8String, teams SEQUENCE OF UTF8String }`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SignInGrant {
    /// The provider's name in the spec.
    pub provider: String,
    /// All teams that the user belongs to. A team's `members` list is ignored for signed-in users, because the
    /// provider may let users choose their own names.
    pub teams: Vec<String>,
}

impl SignInGrant {
    pub(crate) fn write(&self, writer: DERWriter<'_>) {
        writer.write_sequence(|fields| {
            fields.next().write_utf8_string(&self.provider);
            fields.next().write_sequence_of(|teams| {
                for team in &self.teams {
                    teams.next().write_utf8_string(team);
                }
            });
        });
    }

    pub(crate) fn read(reader: BERReader<'_, '_>) -> ASN1Result<Self> {
        reader.read_sequence(|fields| {
            let provider = fields.next().read_utf8string()?;
            let mut teams = Vec::new();
            fields.next().read_sequence_of(|team| {
                teams.push(team.read_utf8string()?);
                Ok(())
            })?;
            Ok(Self { provider, teams })
        })
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec::Team;
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;
    use serde_json::json;

    use super::*;
    use crate::handshake_tests::{ada, root_ca};
    use crate::{Caller, CertificateDetails, IssueRequest, certificate};

    fn issue(sign_in: Option<SignInGrant>) -> (CertificateDetails, Caller) {
        let request = IssueRequest {
            sign_in,
            ..IssueRequest::new(ada())
        };
        let pem = root_ca("shop").issue(&request).unwrap().certificate_pem;
        let der = CertificateDer::from_pem_slice(pem.as_bytes()).unwrap();
        let details = certificate::parse_der(&der).unwrap();
        let identity = details.identity.clone().unwrap();
        (
            details,
            Caller::delegated(identity, der, ([192, 0, 2, 1], 1).into()),
        )
    }

    fn grant(teams: &[&str]) -> Option<SignInGrant> {
        Some(SignInGrant {
            provider: "company".to_owned(),
            teams: teams.iter().map(ToString::to_string).collect(),
        })
    }

    #[test]
    fn signed_in_certificate_is_temporary_and_carries_its_grant() {
        let (details, _) = issue(grant(&["blog", "shop"]));
        assert_eq!(details.sign_in, grant(&["blog", "shop"]));
        assert_eq!(details.sans, ["URI:spiffe://shop/temporary/admin/ada"]);
        assert!(IssueRequest::renewal_of(&details, details.lifetime()).is_err());
    }

    #[test]
    fn team_members_list_is_ignored_for_signed_in_users() {
        let teams = [("blog", "ada"), ("shop", "bob")].map(|(name, member)| {
            let team = json!({"name": name, "frontend": "web", "hosts": [], "members": [member]});
            serde_json::from_value::<Team>(team).unwrap()
        });

        // `expected` is `ada`'s membership of `[blog, shop]`. Only `blog` lists her name in `members`.
        for (sign_in, expected) in [
            (None, [true, false]),
            (grant(&[]), [false, false]),
            (grant(&["shop"]), [false, true]),
        ] {
            let (_, caller) = issue(sign_in);
            assert_eq!(
                teams.each_ref().map(|team| caller.is_member_of(team)),
                expected
            );
        }
    }
}
