//! `hafleet dashboard` serves the web UI on this machine, using the caller's client certificate.
//! `hafleet dashboard login` instead prints a login link for the dashboard that an agent serves.

use std::fs::Permissions;
use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use clap::{Args, Subcommand};
use hafleet_api::v1;
use hafleet_dashboard::{
    Authenticator, Connection, Connector, DashboardUser, Session, SessionProvider, connection,
    login_path, new_secret, router,
};
use hafleet_identity::{ConnectionLimits, HttpIncoming, HttpPeer};
use hafleet_kit::file;
use hafleet_model::Digest;
use serde_json::json;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::client::{Client, into_message, load_credentials};
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer};

const REDIRECT_FILE_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
pub(crate) struct DashboardArgs {
    /// Loopback address to listen on. Port 0 selects a free port
    #[arg(long, default_value = "127.0.0.1:0", value_name = "IP:PORT")]
    pub(crate) listen: SocketAddr,
    /// Print the URL without opening a browser
    #[arg(long)]
    pub(crate) no_browser: bool,
    #[command(subcommand)]
    pub(crate) command: Option<DashboardCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DashboardCommand {
    /// Print a single-use login link for an agent's built-in dashboard, valid for 5 minutes
    Login,
}

/// A session provider with a single session, which goes to the first browser that opens the login link.
struct SingleSessionProvider {
    /// The digest of the login link's secret, or `None` once the link has been used.
    secret_digest: Mutex<Option<Digest>>,
    session: Arc<Session>,
    /// Notified when the link has been used.
    logged_in: Arc<Notify>,
}

impl SessionProvider for SingleSessionProvider {
    fn redeem_link(&self, secret: Digest, _: &HttpPeer) -> Option<Arc<Session>> {
        let mut expected = self
            .secret_digest
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        expected.take_if(|expected| *expected == secret)?;
        self.logged_in.notify_one();
        Some(Arc::clone(&self.session))
    }

    fn certificate_session(&self, _: &HttpPeer) -> Option<Arc<Session>> {
        None
    }

    fn login_hint(&self) -> &'static str {
        "run `hafleet dashboard` again; each URL that it prints signs in one browser"
    }

    fn offline_message(&self) -> &'static str {
        "`hafleet dashboard` is not responding: it has exited, or its machine is unreachable. Run it again."
    }
}

struct FleetConnector(Target);

#[async_trait]
impl Connector for FleetConnector {
    async fn connect(&self) -> Result<Connection, String> {
        let client = Client::connect(&self.0).await;
        let client = client.map_err(|failure| failure.to_string())?;
        Ok(connection(client.channel))
    }

    /// Returns the reason if the user's client certificate is no longer usable. Each call loads the certificate again,
    /// because it may expire or be replaced while the dashboard runs.
    fn denial_reason(&self) -> Option<String> {
        let failure = load_credentials(self.0.identity.as_deref()).err()?;
        Some(failure.to_string())
    }
}

pub(crate) async fn run(
    args: &DashboardArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    if let Some(DashboardCommand::Login) = args.command {
        return login(target, printer).await;
    }
    if !args.listen.ip().is_loopback() {
        return Err(Failure::invalid(format_args!(
            "--listen {}: the dashboard uses your credentials, so it must listen on a loopback \
             address such as 127.0.0.1:8000; for remote access, use `ssh -L`",
            args.listen
        )));
    }

    // Test the connection now, so that errors appear in the terminal instead of the browser.
    Client::connect(target).await?;
    let (credentials, _) = load_credentials(target.identity.as_deref())?;
    let user = DashboardUser::from_identity(credentials.identity()).ok_or_else(|| {
        Failure::invalid(
            "this identity belongs to a node; pass --identity DIR with a user certificate",
        )
    })?;

    let listener = TcpListener::bind(args.listen)
        .await
        .map_err(|error| Failure::invalid(format_args!("--listen {}: {error}", args.listen)))?;
    let address = listener.local_addr().map_err(anyhow::Error::from)?;
    let (secret, secret_digest) = new_secret();
    let url = format!("http://{address}{}", login_path(&secret));
    printer.print(&json!({"url": url}), |_| {
        format!("{url}\nserving until Ctrl-C")
    })?;
    let logged_in = Arc::new(Notify::new());
    if !args.no_browser && printer.is_human_readable() {
        match open_in_browser(&url) {
            Ok(redirect_dir) => drop(tokio::spawn(remove_redirect_after_login(
                redirect_dir,
                Arc::clone(&logged_in),
            ))),
            Err(_) => print::note("no browser found; open the URL above"),
        }
    }

    // Serve plain HTTP until Ctrl-C.
    let tls_credentials = None;
    let uid_lookup = None;
    let limits = ConnectionLimits::default();
    let connections = HttpIncoming::listen(listener, tls_credentials, limits, uid_lookup);
    let connections = connections.map_err(Failure::invalid)?;
    let stop = CancellationToken::new();
    let session = Session::new(
        user,
        Arc::new(FleetConnector(target.clone())),
        Arc::default(),
    );
    let provider = SingleSessionProvider {
        secret_digest: Mutex::new(Some(secret_digest)),
        session,
        logged_in,
    };
    let is_tls = false;
    let app = router(Arc::new(Authenticator::new(Arc::new(provider), is_tls)));
    tokio::select! {
        () = hafleet_api::http::serve(connections, app, stop.clone()) => {}
        _ = tokio::signal::ctrl_c() => stop.cancel(),
    }
    Ok(())
}

/// Opens `url` in a browser, through a private HTML file that redirects to `url`. The URL contains a secret, so it must
/// not appear on the browser's command line, where other users could read it.
///
/// Returns the file's directory, which is deleted when dropped.
fn open_in_browser(url: &str) -> io::Result<TempDir> {
    let mut builder = tempfile::Builder::new();
    builder
        .prefix("hafleet-dashboard-")
        .permissions(Permissions::from_mode(0o700));
    // Prefer the home directory: sandboxed browsers (snap, flatpak) cannot see /tmp or hidden directories.
    let in_home = std::env::home_dir().map(|home| builder.tempdir_in(home));
    let directory = in_home
        .and_then(Result::ok)
        .map_or_else(|| builder.tempdir(), Ok)?;
    let page = directory.path().join("open.html");
    let text = format!(
        "<!doctype html><meta http-equiv=\"refresh\" content=\"0;url={url}\"><title>hafleet</title><a href=\"{url}\">Open the dashboard</a>\n"
    );
    file::write(&page, text.as_bytes(), file::PRIVATE)?;
    open::that_detached(&page)?;
    Ok(directory)
}

async fn remove_redirect_after_login(redirect_dir: TempDir, logged_in: Arc<Notify>) {
    // Delete the file after the timeout even without a login. The user can still open the printed URL.
    let _ = tokio::time::timeout(REDIRECT_FILE_LIFETIME, logged_in.notified()).await;
    drop(redirect_dir);
}

async fn login(target: &Target, printer: Printer) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::CreateLoginRequest {});
    let login = into_message(client.admin.create_login(request).await)?;
    printer.print(&login, |login| login.url.clone())
}
