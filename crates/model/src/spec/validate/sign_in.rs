//! Validation of the `sign_in` section.

use std::collections::BTreeSet;

use http::Uri;

use super::Validator;
use crate::spec::sign_in::scope::scope_error;
use crate::spec::sign_in::to_user_name;
use crate::spec::team::is_valid_name;
use crate::spec::{SignInProvider, SignInRule, TimeSpan};

impl Validator<'_> {
    pub(super) fn check_sign_in(&mut self) {
        let mut names = BTreeSet::new();
        for (index, provider) in self.spec.sign_in.iter().enumerate() {
            let path = format!("sign_in[{index}]");
            let name = &provider.name;
            if !is_valid_name(name) || !names.insert(name) {
                let message = format!(
                    "{name:?} is not a valid provider name: use a unique name of up to 63 characters from a-z, 0-9, '-' and '_'"
                );
                self.error(format!("{path}.name"), message);
            }
            self.check_provider(&path, provider);
            self.check_oauth_client(&path, provider);
            self.check_authorization_parameters(&path, provider);
            for (index, rule) in provider.rules.iter().enumerate() {
                self.check_sign_in_rule(&format!("{path}.rules[{index}]"), provider, rule);
            }
        }
    }

    fn check_provider(&mut self, path: &str, provider: &SignInProvider) {
        let issuer = &provider.issuer;
        if url_host(issuer, "https").is_none() {
            let message = format!(
                "{issuer:?} is not an issuer: use the HTTPS URL in the tokens' `iss` claim, such as https://login.example.com"
            );
            self.error(format!("{path}.issuer"), message);
        }
        let has_both = provider.client_id.is_some() && provider.audience.is_some();
        if has_both || provider.expected_audience().is_empty() {
            self.error(
                path,
                "set either `client_id`, for users, or `audience`, for CI jobs",
            );
        }
        let allowed = TimeSpan::from_secs(1)..=SignInProvider::MAX_VALID_FOR;
        if let Some(valid_for) = provider.valid_for.filter(|span| !allowed.contains(span)) {
            let message = format!("{valid_for} is not allowed: use 1s to 24h");
            self.error(format!("{path}.valid_for"), message);
        }
        for (field, file) in [("ca", &provider.ca), ("keys", &provider.keys)] {
            if let Some(file) = file
                && !self.spec.files.contains_key(file)
            {
                let message = format!("unknown file {file:?}: add it to `files`");
                self.error(format!("{path}.{field}"), message);
            }
        }
    }

    /// Checks the fields for user sign-in through the browser or device flow. A provider for CI jobs must not set them.
    fn check_oauth_client(&mut self, path: &str, provider: &SignInProvider) {
        for (field, is_set) in [
            ("scopes", provider.scopes.is_some()),
            ("prompt", provider.prompt.is_some()),
            ("acr_values", provider.acr_values.is_some()),
            ("max_age", provider.max_age.is_some()),
            ("device", provider.device),
            ("redirect_uri", provider.redirect_uri.is_some()),
            (
                "public_client_secret",
                provider.public_client_secret.is_some(),
            ),
        ] {
            if is_set && !provider.is_for_users() {
                let message = "this field applies only to users: remove it, or set `client_id`";
                self.error(format!("{path}.{field}"), message);
            }
        }
        for (index, scope) in provider.scopes.iter().flatten().enumerate() {
            self.check_word(&format!("{path}.scopes[{index}]"), scope);
        }
        let uri = provider.effective_redirect_uri();
        let loopback_hosts = ["localhost", "127.0.0.1", "[::1]"];
        if !url_host(uri, "http").is_some_and(|host| loopback_hosts.contains(&host.as_str())) {
            let message = format!(
                "{uri:?} is not a loopback URL: use one such as http://localhost:8400/callback"
            );
            self.error(format!("{path}.redirect_uri"), message);
        }
    }

    /// Checks the optional parameters of OpenID Connect Core 1.0, section 3.1.2.1.
    fn check_authorization_parameters(&mut self, path: &str, provider: &SignInProvider) {
        let is_interaction = |word| ["login", "consent", "select_account"].contains(&word);
        if let Some(prompt) = &provider.prompt
            && prompt != "none"
            && !prompt.split(' ').all(is_interaction)
        {
            let message = format!(
                "{prompt:?} is not allowed: use `none`, or any of `login`, `consent` and `select_account`, separated by spaces"
            );
            self.error(format!("{path}.prompt"), message);
        }
        for value in provider.acr_values.iter().flat_map(|text| text.split(' ')) {
            self.check_word(&format!("{path}.acr_values"), value);
        }
        if let Some(age) = provider
            .max_age
            .filter(|age| age.duration().subsec_nanos() > 0)
        {
            let message = format!("{age} is not allowed: use whole seconds");
            self.error(format!("{path}.max_age"), message);
        }
    }

    fn check_sign_in_rule(&mut self, path: &str, provider: &SignInProvider, rule: &SignInRule) {
        // Reject a rule whose claims are too general to identify the intended callers.
        if let Some(message) = scope_error(provider, rule) {
            self.error(format!("{path}.claims"), message);
        }
        for (name, value) in &rule.claims {
            // An empty value usually comes from an unset variable in a script that generated the spec. The rule would
            // then match any token in which this claim is empty.
            if value.to_string().is_empty() {
                let message = format!("the value of {name:?} is empty: specify the required value");
                self.error(format!("{path}.claims"), message);
            }
        }

        // A name is valid if `to_user_name`, which sanitizes names, does not change it.
        if let Some(user) = &rule.user
            && to_user_name(user) != *user
        {
            let message = format!(
                "{user:?} is not a valid user name: use up to 63 characters from A-Z, a-z, 0-9, '.', '_' and '-'"
            );
            self.error(format!("{path}.user"), message);
        }
        for (index, team) in rule.teams.iter().enumerate() {
            if self.spec.team(team).is_none() {
                let message = format!("unknown team {team:?}: use a name from `teams`");
                self.error(format!("{path}.teams[{index}]"), message);
            }
        }
    }
}

/// Returns the host of `url`. Returns `None` if the URL has another scheme, credentials, a query or a fragment.
fn url_host(url: &str, scheme: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let is_plain = uri.scheme_str() == Some(scheme) && !url.contains(['@', '?', '#']);
    uri.host()
        .filter(|host| is_plain && !host.is_empty())
        .map(str::to_owned)
}
