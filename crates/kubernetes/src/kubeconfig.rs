//! Converts a kubeconfig to the settings of a client.
//!
//! `Config::from_custom_kubeconfig` is not used, because it fails on values of `NO_PROXY` that kubectl accepts.

use std::time::Duration;

use hafleet_discovery::kubernetes::ClusterSettings;
use http::{HeaderValue, Uri};
use kube::Config;
use kube::config::{AuthInfo, Cluster, ExecAuthCluster, Kubeconfig};
use secrecy::ExposeSecret as _;

use crate::error::describe_kubeconfig;
use crate::{plugin, proxy};

/// The interval at which a `tokenFile` is read again.
const TOKEN_FILE_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the settings with their current credentials, and the time until those must be loaded again.
pub(crate) async fn load(settings: ClusterSettings) -> Result<(Config, Option<Duration>), String> {
    #[expect(
        clippy::disallowed_methods,
        reason = "one build runs at a time per kubeconfig"
    )]
    let read = tokio::task::spawn_blocking(move || read(&settings)).await;
    let (mut config, cluster) = read.map_err(|error| error.to_string())??;

    // Resolve the token here. `kube` neither trims a `tokenFile`, nor limits how long a plugin runs.
    let user = &mut config.auth_info;
    let mut refresh_after = None;
    if let Some(path) = user.token_file.take() {
        refresh_after = Some(TOKEN_FILE_INTERVAL);
        match tokio::fs::read_to_string(&path).await {
            Ok(token) if !token.trim().is_empty() => user.token = Some(token.into()),
            _ if user.token.is_some() => {}
            Ok(_) => return Err(format!("its tokenFile {path:?} is empty")),
            Err(error) => return Err(format!("cannot read its tokenFile {path:?}: {error}")),
        }
    }
    if let Some(plugin) = user.exec.take().filter(|_| user.token.is_none()) {
        refresh_after = plugin::run(&plugin, &cluster).await?.apply_to(user);
    }
    if let Some(token) = &mut user.token {
        *token = token.expose_secret().trim().into();
        // `kube` panics on a token that is not a valid header value.
        if HeaderValue::from_str(token.expose_secret()).is_err() {
            return Err("its token contains a control character: put it on one line".to_owned());
        }
    }
    Ok((config, refresh_after))
}

/// Reads the selected context. Also returns the cluster's description for a credential plugin.
fn read(settings: &ClusterSettings) -> Result<(Config, ExecAuthCluster), String> {
    let kubeconfig = Kubeconfig::read_from(&settings.kubeconfig).map_err(describe_kubeconfig)?;
    let (mut cluster, mut user) = select_context(kubeconfig, settings.context.clone())?;
    // As for kubectl, an empty value is the same as none.
    for value in [
        &mut cluster.certificate_authority_data,
        &mut cluster.tls_server_name,
        &mut user.client_certificate_data,
    ] {
        value.take_if(|value| value.is_empty());
    }
    for secret in [&mut user.token, &mut user.client_key_data] {
        secret.take_if(|secret| secret.expose_secret().is_empty());
    }

    let server = cluster.server.as_deref().unwrap_or_default().parse::<Uri>();
    let server = server.ok().filter(|url| url.scheme().is_some());
    let server =
        server.ok_or("its `server` is not a URL: use one such as https://192.0.2.1:6443")?;
    let mut config = Config::new(server);
    let variable = |name: &str| std::env::var(name).ok();
    config.proxy_url = proxy::select(&config.cluster_url, cluster.proxy_url.clone(), variable)?;
    // The conversion loads the CA, whether it is embedded or in a file.
    let description = ExecAuthCluster::try_from(&cluster).map_err(describe_kubeconfig)?;
    if let Some(bundle) = &description.certificate_authority_data {
        let blocks = pem::parse_many(bundle);
        let mut blocks = blocks.map_err(|_| "its `certificate-authority` is not valid PEM")?;
        blocks.retain(|block| block.tag() == "CERTIFICATE");
        config.root_cert = Some(blocks.into_iter().map(pem::Pem::into_contents).collect());
    }
    config.accept_invalid_certs = cluster.insecure_skip_tls_verify.unwrap_or(false);
    config.tls_server_name = cluster.tls_server_name;
    config.auth_info = user;
    Ok((config, description))
}

/// Returns the cluster and the user of the context `name`, or of the current context. A context may have no user.
fn select_context(file: Kubeconfig, name: Option<String>) -> Result<(Cluster, AuthInfo), String> {
    let name = name.or(file.current_context);
    let name = name.ok_or("it has no current-context: set `context` in agent.toml")?;
    let context = file.contexts.into_iter().find(|entry| entry.name == name);
    let context = context.and_then(|entry| entry.context);
    let context = context.ok_or_else(|| format!("it has no context {name:?}"))?;

    let mut clusters = file.clusters.into_iter();
    let cluster = clusters.find(|entry| entry.name == context.cluster);
    let cluster = cluster.and_then(|entry| entry.cluster);
    let cluster = cluster.ok_or_else(|| format!("it has no cluster {:?}", context.cluster))?;
    let mut users = file.auth_infos.into_iter();
    let user = users.find(|entry| Some(&entry.name) == context.user.as_ref());
    let user = user.and_then(|entry| entry.auth_info);
    Ok((cluster, user.unwrap_or_default()))
}
