use super::*;

fn check_error(settings: &EtcdSettings) -> String {
    settings.check().unwrap_err().to_string()
}

#[test]
fn error_names_the_missing_setting_of_a_pair() {
    let without_password = EtcdSettings {
        username: Some("agent".into()),
        ..EtcdSettings::default()
    };
    assert!(check_error(&without_password).contains("`password_file`"));
    let without_certificate = EtcdSettings {
        key: Some("/nowhere/key.pem".into()),
        ..EtcdSettings::default()
    };
    assert!(check_error(&without_certificate).contains("`certificate`"));
}

#[test]
fn error_names_the_setting_whose_file_is_missing() {
    let settings = EtcdSettings {
        ca: Some("/nowhere/ca.pem".into()),
        ..EtcdSettings::default()
    };
    assert!(check_error(&settings).contains("`ca`: /nowhere/ca.pem"));
}

#[test]
fn password_excludes_trailing_newline() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    std::fs::write(&file, "secret word \r\n").unwrap();
    let settings = EtcdSettings {
        username: Some("agent".into()),
        password_file: Some(file),
        ..EtcdSettings::default()
    };
    let credentials = settings.load().unwrap();
    let (_username, password) = credentials.login().unwrap();
    assert_eq!(password.expose(), "secret word ");
    assert!(!format!("{credentials:?}").contains("secret word"));
}

#[test]
fn tls_requires_a_ca() {
    let result = EtcdCredentials::default()
        .connect_options("https://192.0.2.1:2379", Duration::from_secs(1));
    assert!(result.unwrap_err().to_string().contains("`ca`"));
}
