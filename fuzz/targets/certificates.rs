//! Fuzzes the parsers of certificate bundles, CSRs, revocation lists, join tokens and encrypted secrets. Input that the
//! fleet's CAs have not signed must never be trusted.

#![no_main]

use std::path::Path;
use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use hafleet_identity::certificate::{self, Serial};
use hafleet_identity::revocation::RevocationList;
use hafleet_identity::sealing::{KeyId, Recipient, SealedKey, SealedText};
use hafleet_identity::{Bundle, Identity, IntermediateCa, IssueRequest, JoinToken, RootCa};
use hafleet_model::{FleetName, NodeId};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    static PKI: OnceLock<TestPki> = OnceLock::new();
    let pki = PKI.get_or_init(TestPki::new);
    pki.check_revocation_list(bytes);
    pki.check_csr(bytes);
    let _ = certificate::parse_der(&bytes.into());
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    if let Ok(bundle) = Bundle::read([text]) {
        let reparsed = Bundle::read([bundle.pem().expose()]).expect("bundle does not round-trip");
        assert_eq!(reparsed.pem(), bundle.pem());
    }
    let _ = certificate::parse_pem(text);
    check_sealed_values(text);
    check_identifiers(text);
});

/// A root CA and an intermediate CA. Their keys are generated at startup, so no fuzz input can carry their signature.
struct TestPki {
    root_ca: RootCa,
    intermediate_ca: IntermediateCa,
}

impl TestPki {
    fn new() -> Self {
        let fleet = FleetName::new("shop").expect("invalid fleet name");
        let root_ca = RootCa::create(fleet.clone()).expect("failed to create the root CA");
        let validity = Duration::from_secs(3600);
        let node = NodeId::new("lb1").expect("invalid node ID");
        let issued = root_ca.issue_node_intermediate(&node, validity, None, SystemTime::now());
        let directory = tempfile::tempdir().expect("failed to create a temporary directory");
        let saved = issued
            .expect("failed to issue the intermediate CA")
            .save_intermediate_ca(directory.path());
        saved.expect("failed to save the intermediate CA");
        let file = |name: &str| directory.path().join(Path::new(name));
        let intermediate_ca =
            IntermediateCa::load(&fleet, &file("issuer.pem"), &file("issuer-key.pem"));
        Self {
            root_ca,
            intermediate_ca: intermediate_ca.expect("failed to load the intermediate CA"),
        }
    }

    fn check_revocation_list(&self, list: &[u8]) {
        assert!(
            self.root_ca.verify_crl(list).is_err(),
            "the root CA accepted a revocation list that it did not sign"
        );
        assert!(
            RevocationList::verify(list, &[]).is_err(),
            "a revocation list was verified without any CA"
        );
    }

    /// Checks that the CSR cannot choose the issued certificate's identity, addresses or CA flag.
    fn check_csr(&self, csr: &[u8]) {
        let node = NodeId::new("lb7").expect("invalid node ID");
        let address = [192, 0, 2, 7].into();
        let issue_request = IssueRequest::node(node.clone(), vec![address]);
        let Ok(pem) = self
            .intermediate_ca
            .sign_csr(csr, &issue_request, SystemTime::now())
        else {
            return;
        };
        let certificate_info =
            certificate::parse_pem(&pem).expect("failed to parse the issued certificate");
        assert_eq!(
            certificate_info
                .identity
                .as_ref()
                .and_then(Identity::node_id),
            Some(&node)
        );
        assert_eq!(certificate_info.addresses, [address]);
        assert!(!certificate_info.is_ca, "a CSR produced a CA certificate");
    }
}

fn check_sealed_values(text: &str) {
    if let Ok(sealed) = SealedText::parse(text) {
        let reparsed =
            SealedText::parse(&sealed.to_json()).expect("sealed text does not round-trip");
        assert_eq!(reparsed, sealed);
    }
    let _ = (text.parse::<Recipient>(), text.parse::<SealedKey>());
    if let Ok(id) = text.parse::<KeyId>() {
        assert_eq!(id.to_string(), text);
    }
}

fn check_identifiers(text: &str) {
    if let Ok(token) = text.parse::<JoinToken>() {
        let reparsed = token.to_text().expose().parse::<JoinToken>();
        assert_eq!(reparsed.as_ref(), Ok(&token));
    }
    if let Ok(identity) = Identity::from_uri(text) {
        assert_eq!(identity.to_uri(), text, "identity URI is not canonical");
    }
    if let Ok(serial) = text.parse::<Serial>() {
        let reparsed = serial.to_string().parse::<Serial>();
        assert_eq!(reparsed.ok(), Some(serial));
    }
}
