use super::*;

/// A fake private key. To detect a leak, tests search for the start of a secret's base64 text, which here is `c2V`.
const KEY: &str = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n";

fn name(text: &str) -> CertificateName {
    CertificateName::new(text).unwrap()
}

fn with_one_certificate() -> Secrets {
    let mut secrets = Secrets::default();
    secrets
        .put(name("www.pem"), Confidential::new(KEY))
        .unwrap();
    secrets
}

#[test]
fn body_round_trips() {
    let secrets = with_one_certificate();
    let body = secrets.body();
    assert!(
        body.starts_with(r#"{"version":1,"certificates":{"www.pem":{"pem":"#),
        "{}",
        body.as_str()
    );
    assert_eq!(Secrets::parse(&body).unwrap(), secrets);
}

#[test]
fn access_key_round_trips_and_is_not_a_certificate() {
    let mut secrets = with_one_certificate();
    let key = AccessKey {
        secret: Confidential::new("c2VjcmV0IG9mIGEgcHJvZ3JhbQ"),
        certificate: "-----BEGIN CERTIFICATE-----".to_owned(),
    };
    let id = name("AKIAEXAMPLEEXAMPLE00");
    assert_eq!(secrets.put_access_key(id.clone(), key.clone()), Ok(true));
    assert_eq!(secrets.put_access_key(id.clone(), key.clone()), Ok(false));
    let parsed = Secrets::parse(&secrets.body()).unwrap();
    assert_eq!(parsed, secrets);
    assert_eq!(parsed.access_keys().get(&id), Some(&key));
    assert_eq!(parsed.iter().count(), 1); // Only www.pem is a certificate.
    assert!(!format!("{parsed:?}").contains("c2V"));
    // Access keys and certificates share one namespace.
    let result = secrets.put_access_key(name("www.pem"), key);
    assert_eq!(result, Err(SecretsError::NameInUse(name("www.pem"))));
    let result = secrets.put(id.clone(), Confidential::new(KEY));
    assert_eq!(result, Err(SecretsError::NameInUse(id.clone())));
    assert!(secrets.remove_access_key(&id));
}

#[test]
fn intermediate_ca_round_trips_and_is_not_stored_as_pem() {
    let mut secrets = with_one_certificate();
    let intermediate = IntermediateCaKey {
        certificate: "Y2VydGlmaWNhdGU=".to_owned(),
        key: Confidential::new("a2V5IG9mIHRoZSBpc3N1ZXI="),
    };
    assert_eq!(secrets.put_intermediate_ca(intermediate.clone()), Ok(true));
    assert_eq!(secrets.put_intermediate_ca(intermediate.clone()), Ok(false));
    let parsed = Secrets::parse(&secrets.body()).unwrap();
    assert_eq!(
        (&parsed, parsed.intermediate_ca()),
        (&secrets, Some(&intermediate))
    );
    assert_eq!(parsed.iter().count(), 1); // Only www.pem is a certificate.
    assert!(!format!("{parsed:?}").contains("a2V5"));
    // The CA's key must not be stored as PEM. Older agents would mistake it for a certificate, and write it to a file
    // that HAProxy can read.
    assert!(!intermediate.encode().expose().contains("-----"));
    // The CA is stored under the certificate name `@issuer`. The CA and a certificate of that name therefore exclude
    // each other. Test both orders.
    let reserved = name("@issuer");
    let result = secrets.put(reserved.clone(), Confidential::new(KEY));
    assert_eq!(result, Err(SecretsError::NameInUse(reserved.clone())));
    let mut without_ca = with_one_certificate();
    without_ca
        .put(reserved.clone(), Confidential::new(KEY))
        .unwrap();
    assert_eq!(
        without_ca.put_intermediate_ca(intermediate),
        Err(SecretsError::NameInUse(reserved))
    );
    assert_eq!(Secrets::parse(&without_ca.body()).unwrap(), without_ca);
}

#[test]
fn acme_account_round_trips_and_hides_keys() {
    let mut secrets = with_one_certificate();
    let registration = AcmeRegistration {
        account: Some("https://issuer.example/account/1".to_owned()),
        terms_of_service: Some("https://issuer.example/terms".to_owned()),
        binding: Some(AccountBinding {
            key_id: "customer".to_owned(),
            hmac_key: Confidential::new("aG1hYyBrZXk"),
        }),
        former_key: Some(Confidential::new("Zm9ybWVyIGtleQ")),
    };
    let issued = IssuanceRecord {
        directory: "https://issuer.example/directory".to_owned(),
        sha256: "00".repeat(32),
        is_exposed: true,
        is_renewal_requested: true,
        request: Some(crate::spec::CertificateRequest::default()),
        issued_at: Some(jiff::Timestamp::UNIX_EPOCH),
        is_early_renewal: true,
    };
    let replaced = PendingRevocation {
        name: "www.pem".to_owned(),
        directory: issued.directory.clone(),
        certificate: "Y2VydGlmaWNhdGU".to_owned(),
        until: 1_800_000_000,
    };
    let order = OrderProgress {
        pending: Some(PendingOrder {
            directory: issued.directory.clone(),
            url: "https://issuer.example/order/1".to_owned(),
            key: Confidential::new("b3JkZXIga2V5"),
            placed_at: jiff::Timestamp::UNIX_EPOCH,
            poll_at: Some(jiff::Timestamp::MAX),
            failed_polls: 1,
            is_exposed: false,
        }),
        ..OrderProgress::default()
    };
    let account = AcmeAccount {
        progress: AcmeProgress {
            orders: [("www.pem".to_owned(), order)].into(),
            ..AcmeProgress::default()
        },
        key: Confidential::new("a2V5IG9mIHRoZSBhY2NvdW50"),
        thumbprint: "thumb".to_owned(),
        registrations: [(issued.directory.clone(), registration)].into(),
        issued: [(name("www.pem"), issued)].into(),
        to_revoke: [("01".repeat(32), replaced)].into(),
        discarded: [("01".repeat(32), 1_800_000_000)].into(),
        candidate_names: ["new.example".to_owned()].into(),
    };
    assert_eq!(secrets.put_acme(account.clone()), Ok(true));
    assert_eq!(secrets.put_acme(account.clone()), Ok(false));
    let parsed = Secrets::parse(&secrets.body()).unwrap();
    assert_eq!((&parsed, parsed.acme()), (&secrets, Some(&account)));
    assert_eq!(parsed.iter().count(), 1); // Only www.pem is a certificate.
    // Debug output must not contain the account key, the HMAC key, the former key or the order's key.
    let debug = format!("{parsed:?}");
    assert!(
        !["a2V5", "aG1h", "Zm9y", "b3Jk"]
            .iter()
            .any(|key| debug.contains(key)),
        "{debug}"
    );
    // The account is stored under the certificate name `@acme`, so no certificate can have that name.
    let result = secrets.put(name("@acme"), Confidential::new(KEY));
    assert_eq!(result, Err(SecretsError::NameInUse(name("@acme"))));
}

#[test]
fn put_and_remove_return_whether_anything_changed() {
    let mut secrets = with_one_certificate();
    let mut put_pem = |text: &str| {
        secrets
            .put(name("www.pem"), Confidential::new(text))
            .unwrap()
    };
    assert!(!put_pem(KEY));
    assert!(put_pem("another"));
    assert!(secrets.remove(&name("www.pem")));
    assert!(!secrets.remove(&name("www.pem")));
}

#[test]
fn parse_error_never_quotes_body() {
    let bodies = [
        "",
        "c2VjcmV0",
        r#"{"version":1}"#,
        r#"{"version":1,"certificates":"c2VjcmV0"}"#,
        r#"{"version":1,"certificates":{"a":"c2VjcmV0"}}"#,
        r#"{"version":1,"certificates":{"a":{"pem":{"c2VjcmV0":1}}}}"#,
        r#"{"version":2,"certificates":{"a":{"pem":"c2VjcmV0"}}}"#,
        r#"{"version":1,"certificates":{"../a":{"pem":"c2VjcmV0"}}}"#,
    ];
    for body in bodies {
        let error = Secrets::parse(body).unwrap_err();
        assert!(!format!("{error} {error:?}").contains("c2V"), "{error}");
    }
}

#[test]
fn debug_output_hides_keys() {
    let debug = format!("{:?} {:#?}", with_one_certificate(), with_one_certificate());
    assert!(
        debug.contains("www.pem") && debug.contains("bytes"),
        "{debug}"
    );
    assert!(
        !debug.contains("c2V") && !debug.contains("BEGIN"),
        "{debug}"
    );
}

#[test]
fn certificate_name_must_be_a_plain_file_name() {
    for text in ["www.pem", "www.example.com", "a", "wild+card@2"] {
        assert_eq!(name(text).as_str(), text);
    }
    let long = "x".repeat(129);
    for text in [
        "", ".pem", "a/b", "..", "a b", "ü", "a.ocsp", "a.key", "a\n", &long,
    ] {
        assert!(CertificateName::new(text).is_err(), "{text}");
    }
}

#[test]
fn size_and_count_limits_are_enforced() {
    let mut secrets = with_one_certificate();
    let long = "x".repeat(MAX_PEM_BYTES + 1);
    let error = secrets.put(name("a"), Confidential::new(long)).unwrap_err();
    assert!(matches!(error, SecretsError::TooLong { .. }));
    for number in 1..MAX_CERTIFICATES {
        let pem = Confidential::new("x");
        secrets.put(name(&number.to_string()), pem).unwrap();
    }
    let error = secrets.put(name("a"), Confidential::new("x"));
    assert_eq!(error, Err(SecretsError::TooManyCertificates));
    // Replacing a certificate still works at the limit.
    assert_eq!(secrets.put(name("1"), Confidential::new("y")), Ok(true));
}
