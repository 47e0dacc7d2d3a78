use std::time::{Duration, SystemTime};

use proptest::prelude::*;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use super::*;

/// A certificate with its key, both as PEM, and what it needs to sign others.
struct Made {
    certificate: String,
    key: String,
    issuer: Issuer<'static, KeyPair>,
}

fn params(name: &str, days: (i64, i64)) -> CertificateParams {
    let mut params = CertificateParams::new(vec![format!("{name}.example.com")]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    let at = |days: i64| {
        let span = Duration::from_secs(86_400 * days.unsigned_abs());
        let now = SystemTime::now();
        let at = if days < 0 { now - span } else { now + span };
        at.into()
    };
    (params.not_before, params.not_after) = (at(days.0), at(days.1));
    params.use_authority_key_identifier_extension = true;
    params
}

fn make(name: &str, days: (i64, i64), signer: Option<&Made>) -> Made {
    let mut params = params(name, days);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate().unwrap();
    let certificate = match signer {
        Some(signer) => params.signed_by(&key, &signer.issuer).unwrap(),
        None => params.self_signed(&key).unwrap(),
    };
    Made {
        certificate: certificate.pem(),
        key: key.serialize_pem(),
        issuer: Issuer::new(params, key),
    }
}

/// A root, what it signed, and what that signed.
fn three() -> [Made; 3] {
    let root = make("root", (-1, 90), None);
    let middle = make("middle", (-1, 90), Some(&root));
    let leaf = make("www", (-1, 90), Some(&middle));
    [leaf, middle, root]
}

fn refusal(texts: &[&str]) -> BundleError {
    Bundle::read(texts.iter().copied()).unwrap_err()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn any_order_becomes_the_right_one(
        order in Just(vec![0, 1, 2, 3]).prop_shuffle(),
        is_one_file in any::<bool>(),
    ) {
        let made = three();
        let parts = [&made[0].key, &made[0].certificate, &made[1].certificate, &made[2].certificate];
        let texts: Vec<_> = order.iter().map(|at| parts[*at].as_str()).collect();
        let bundle = if is_one_file {
            Bundle::read([texts.join("# a remark\n\n").as_str()])
        } else {
            Bundle::read(texts)
        };
        let bundle = bundle.unwrap();
        prop_assert_eq!(&bundle.leaf().subject, "CN=www");
        let chain: Vec<_> = bundle.chain().iter().map(|signer| signer.subject.as_str()).collect();
        prop_assert_eq!(chain, ["CN=middle", "CN=root"]);
        let wanted: String = [1, 2, 3, 0].iter().map(|at| parts[*at].as_str()).collect();
        prop_assert_eq!(bundle.pem().expose(), wanted.replace('\r', ""));
        // What was put in order is left as it is.
        prop_assert_eq!(Bundle::read([bundle.pem().expose()]).unwrap(), bundle);
    }

    #[test]
    fn no_text_makes_it_panic(text in "(-----(BEGIN|END) (PRIVATE KEY|CERTIFICATE|X)-----\n|[a-z=A+/]{0,70}\n|MII\n){0,8}") {
        let _ = Bundle::read([text.as_str()]);
    }
}

#[test]
fn facts_are_those_that_people_and_haproxy_compare() {
    let made = make("www", (-1, 90), None);
    let bundle = Bundle::read([made.certificate.as_str(), &made.key]).unwrap();
    let leaf = bundle.leaf();
    assert_eq!(leaf.names, ["www.example.com"]);
    assert_eq!((leaf.sha1.len(), leaf.sha256.len()), (40, 64));
    assert_eq!(leaf.key, "ECDSA 256");
    assert!(bundle.warnings(Timestamp::now()).is_empty() && leaf.is_self_issued);
}

#[test]
fn parts_that_do_not_belong_together_are_refused() {
    let [leaf, middle, root] = three();
    let (www, key) = (leaf.certificate.as_str(), leaf.key.as_str());
    let other = make("other", (-1, 90), None);
    let wrong = refusal(&[www, &other.key]);
    assert_eq!(
        wrong,
        BundleError::WrongKey {
            subjects: "CN=www".into()
        }
    );
    let strangers = BundleError::Strangers {
        subjects: "CN=other".into(),
    };
    assert_eq!(refusal(&[www, key, &other.certificate]), strangers);
    // What stands between is missing.
    let gap = BundleError::Strangers {
        subjects: "CN=root".into(),
    };
    assert_eq!(refusal(&[www, key, &root.certificate]), gap);
    assert_eq!(refusal(&[www]), BundleError::NoKey);
    assert_eq!(refusal(&[key]), BundleError::NoCertificate);
    assert_eq!(refusal(&[]), BundleError::NoCertificate);
    assert_eq!(
        refusal(&[www, key, &other.key]),
        BundleError::ManyKeys { count: 2 }
    );
    // The same file twice is no harm.
    assert!(Bundle::read([www, key, www, key, &middle.certificate]).is_ok());
}

#[test]
fn an_authority_of_the_same_name_and_another_key_is_no_signer() {
    let old = make("root", (-1, 90), None);
    let new = make("root", (-1, 90), None);
    let leaf = make("www", (-1, 90), Some(&new));
    let texts = [leaf.certificate.as_str(), &leaf.key, &old.certificate];
    assert!(matches!(refusal(&texts), BundleError::Strangers { .. }));
}

#[test]
fn what_is_cut_or_encrypted_or_of_no_use_is_named() {
    let made = make("www", (-1, 90), None);
    let (www, key) = (made.certificate.as_str(), made.key.as_str());
    let half = &key[..key.len() / 2];
    assert_eq!(refusal(&[www, half]), BundleError::CutShort);
    let bent = key.replacen("MI", "%%", 1);
    assert!(matches!(
        refusal(&[www, &bent]),
        BundleError::Malformed { .. }
    ));
    let encrypted = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
    assert_eq!(refusal(&[www, &encrypted]), BundleError::EncryptedKey);
    let old = "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nMIIB\n-----END RSA PRIVATE KEY-----\n";
    assert_eq!(refusal(&[www, old]), BundleError::EncryptedKey);
    let request = www.replace("CERTIFICATE", "CERTIFICATE REQUEST");
    assert!(
        refusal(&[&request])
            .to_string()
            .contains("CERTIFICATE REQUEST")
    );
}

#[test]
fn the_certificate_has_to_be_valid_and_its_chain_should() {
    let read = |signer: &Made, leaf: &Made| {
        Bundle::read([leaf.certificate.as_str(), &leaf.key, &signer.certificate]).unwrap()
    };
    let root = make("root", (-9, -1), None);
    let bundle = read(&root, &make("www", (-1, 90), Some(&root)));
    assert_eq!(bundle.check_time(Timestamp::now()), Ok(()));
    let warnings = bundle.warnings(Timestamp::now());
    assert!(
        warnings.len() == 1 && warnings[0].starts_with("chain certificate CN=root expired"),
        "{warnings:?}"
    );
    let root = make("root", (-1, 90), None);
    for (days, word) in [((1, 90), "not valid before"), ((-9, -1), "expired")] {
        let bundle = read(&root, &make("www", days, Some(&root)));
        let error = bundle.check_time(Timestamp::now()).unwrap_err();
        assert!(error.to_string().contains(word), "{error}");
    }
}

#[test]
fn an_authority_that_is_there_twice_stands_in_the_chain_once() {
    let old = make("old root", (-1, 90), None);
    let root = make("root", (-1, 90), None);
    let leaf = make("www", (-1, 90), Some(&root));
    // The same authority, signed by the older one, for a shorter time.
    let mut crossed = params("root", (-1, 9));
    crossed.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let crossed = crossed.signed_by(root.issuer.key(), &old.issuer).unwrap();
    let crossed = crossed.pem();
    let parts = [&leaf.certificate, &crossed, &root.certificate, &leaf.key];
    let bundle = Bundle::read(parts.map(String::as_str)).unwrap();
    let wanted = [&leaf.certificate, &root.certificate, &leaf.key];
    assert_eq!(
        bundle.pem().expose(),
        wanted.map(String::as_str).concat().replace('\r', "")
    );
    let left_out = bundle.left_out();
    assert!(
        left_out.len() == 1 && left_out[0].contains("CN=root issued by CN=old root"),
        "{left_out:?}"
    );
    assert!(
        Bundle::read([bundle.pem().expose()])
            .unwrap()
            .left_out()
            .is_empty()
    );
}

#[test]
fn parameters_go_along_and_a_byte_order_mark_does_not() {
    let made = make("www", (-1, 90), None);
    let parameters = "-----BEGIN DH PARAMETERS-----\nMIIBCAKCAQEA\n-----END DH PARAMETERS-----\n";
    let marked = format!("\u{feff}{}", made.certificate);
    let bundle = Bundle::read([marked.as_str(), parameters, &made.key]).unwrap();
    let pem = bundle.pem().expose();
    assert!(
        pem.starts_with("-----BEGIN") && pem.ends_with(parameters),
        "{pem}"
    );
}

#[test]
fn a_missing_chain_is_a_warning() {
    let [leaf, ..] = three();
    let bundle = Bundle::read([leaf.certificate.as_str(), &leaf.key]).unwrap();
    assert!(
        bundle.warnings(Timestamp::now())[0].contains("CN=middle"),
        "{:?}",
        bundle.warnings(Timestamp::now())
    );
}

#[test]
fn no_key_is_shown() {
    let made = make("www", (-1, 90), None);
    let bundle = Bundle::read([made.certificate.as_str(), &made.key]).unwrap();
    let secret = made.key.lines().nth(1).unwrap();
    assert!(bundle.pem().expose().contains(secret));
    assert!(!format!("{bundle:?}").contains(secret));
}

#[test]
fn files_that_are_no_text_are_read_as_windows_and_java_write_them() {
    let dir = tempfile::tempdir().unwrap();
    let [leaf, middle, _] = three();
    let path = |name: &str| dir.path().join(name).display().to_string();
    std::fs::write(path("key.pem"), &leaf.key).unwrap();
    std::fs::write(path("leaf.pem"), &leaf.certificate).unwrap();
    std::fs::write(path("chain.pem"), &middle.certificate).unwrap();
    let openssl = |words: &[&str]| {
        let output = std::process::Command::new("openssl")
            .args(words)
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{words:?}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        output.stdout
    };
    let (key, certificate, chain) = (path("key.pem"), path("leaf.pem"), path("chain.pem"));
    let pfx = |password: &str, more: &[&str]| {
        let out = format!("pass:{password}");
        let words = [
            "pkcs12",
            "-export",
            "-inkey",
            &key,
            "-in",
            &certificate,
            "-certfile",
            &chain,
            "-passout",
            &out,
        ];
        openssl(&[&words, more].concat())
    };
    let old = [
        "-keypbe",
        "PBE-SHA1-3DES",
        "-certpbe",
        "PBE-SHA1-3DES",
        "-macalg",
        "sha1",
    ];
    let expected =
        Bundle::read([leaf.key.as_str(), &leaf.certificate, &middle.certificate]).unwrap();
    for (bytes, password) in [
        (pfx("geheim ü", &[]), Some("geheim ü")),
        (pfx("secret", &old), Some("secret")),
        (pfx("", &[]), None),
    ] {
        let pem = pem_of(bytes, password).unwrap();
        assert_eq!(Bundle::read([pem.as_str()]).unwrap(), expected);
    }
    assert_eq!(
        pem_of(pfx("secret", &[]), None),
        Err(BinaryError::NoPassword)
    );
    assert_eq!(
        pem_of(pfx("secret", &[]), Some("other")),
        Err(BinaryError::Locked)
    );

    let der =
        |words: &[&str]| pem_of(openssl(&[words, &["-outform", "DER"]].concat()), None).unwrap();
    let parts = [
        der(&["x509", "-in", &certificate]),
        der(&["x509", "-in", &chain]),
        der(&["pkcs8", "-topk8", "-nocrypt", "-in", &key]),
    ];
    assert_eq!(
        Bundle::read(parts.iter().map(String::as_str)).unwrap(),
        expected
    );
    let old_key = der(&["ec", "-in", &key]);
    let parts = [leaf.certificate.as_str(), &old_key];
    assert!(Bundle::read(parts).is_ok(), "{old_key}");
}

proptest! {
    #[test]
    fn any_file_is_read_or_refused(head in prop::sample::select(vec![vec![], vec![0x30, 0x82, 0, 9, 2, 1, 3], vec![0x30, 0x80, 2, 1, 3], vec![0x30, 0x20, 2, 1, 0]]), rest in any::<Vec<u8>>()) {
        let bytes = [head, rest].concat();
        if let Ok(text) = pem_of(bytes, Some("x")) {
            let _ = Bundle::read([text.as_str()]);
        }
    }
}
