//! The options of `hafleet login`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// Any load balancer, as HOST or HOST:PORT (default port: 7441). Further ones are fallbacks [default: those of the last login, then the hosts of --endpoint]
    #[arg(value_name = "HOST", value_delimiter = ',')]
    pub hosts: Vec<String>,
    /// The fleet's root CA certificate [default: ca.pem in the identity directory]
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// Provider in the spec's `sign_in` section [default: that of the last login, or the only one that fits]
    #[arg(long, value_name = "NAME")]
    pub provider: Option<String>,
    /// Sign in with a code in a browser on another device, for example over SSH
    #[arg(long, group = "source")]
    pub device: bool,
    /// Print the URL without opening a browser
    #[arg(long, group = "source")]
    pub no_browser: bool,
    /// Read the ID token from this environment variable, as in GitLab CI
    #[arg(long, group = "source", value_name = "NAME")]
    pub token_env: Option<String>,
    /// Read the ID token from this file, as in Kubernetes, or - for standard input
    #[arg(long, group = "source", value_name = "FILE")]
    pub token_file: Option<PathBuf>,
    /// Request the ID token from GitHub Actions for this audience [default: the provider's audience]
    #[arg(long, group = "source", value_name = "NAME")]
    pub audience: Option<String>,
    /// Show the token's claims and the matching rules, without signing in
    #[arg(long)]
    pub explain: bool,
}

impl LoginArgs {
    /// Returns whether this is a CI job's sign-in rather than a user's, based on the options and the environment.
    pub(super) fn is_ci_job(&self) -> bool {
        let is_github_job = super::ci_token::is_github_actions() && !self.is_interactive();
        is_github_job || self.has_token() || self.audience.is_some()
    }

    pub(super) fn is_interactive(&self) -> bool {
        self.device || self.no_browser
    }

    pub(super) fn has_token(&self) -> bool {
        self.token_env.is_some() || self.token_file.is_some()
    }

    /// Returns the options that the user passed to select the ID token's source, as command-line arguments.
    pub(super) fn source_arguments(&self) -> Vec<String> {
        let token_file = self.token_file.as_ref();
        let options = [
            ("--token-env", self.token_env.clone()),
            (
                "--token-file",
                token_file.map(|file| file.display().to_string()),
            ),
            ("--audience", self.audience.clone()),
        ];
        let options = options
            .into_iter()
            .filter_map(|(name, value)| Some([name.to_owned(), value?]));
        let flags = [("--device", self.device), ("--no-browser", self.no_browser)];
        let flags = flags
            .into_iter()
            .filter(|(_, is_set)| *is_set)
            .map(|(name, _)| name.to_owned());
        options.flatten().chain(flags).collect()
    }
}
