//! A user's session, and the connection to the fleet on that user's behalf.

use std::sync::Arc;

use async_trait::async_trait;
use hafleet_identity::{Identity, Principal, Role};
use http::{Request, Response};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::StdError;
use tower::util::BoxCloneSyncService;
use tower::{Service, ServiceExt as _};

use crate::client::{Cache, FleetClient};
use crate::notice::Notices;

/// A gRPC channel to an agent, either remote or in-process.
pub type Connection = BoxCloneSyncService<Request<Body>, Response<Body>, Status>;

pub fn connection<S>(services: S) -> Connection
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Into<StdError>>,
    S: Clone + Send + Sync + 'static,
    S::Future: Send,
{
    let to_status = |error: S::Error| Status::from_error(error.into());
    Connection::new(services.map_err(to_status))
}

/// Connects to the fleet on behalf of one user.
#[async_trait]
pub trait Connector: Send + Sync + 'static {
    /// Connects to any reachable agent.
    ///
    /// # Errors
    /// Returns a message for the user if no connection can be made.
    async fn connect(&self) -> Result<Connection, String>;

    /// Returns whether responses to this user go into a [`Cache`] that other users share.
    fn is_cache_shared(&self) -> bool {
        false
    }

    /// Returns why the user has lost access, such as a revoked certificate, or `None` if the user still has access.
    fn denial_reason(&self) -> Option<String> {
        None
    }
}

/// The user on whose behalf the dashboard makes calls.
#[derive(Debug, Clone)]
pub struct DashboardUser {
    pub fleet: String,
    pub name: String,
    /// The user's role. Agents enforce it; pages only hide the controls that would be denied.
    pub role: Role,
}

impl DashboardUser {
    pub fn from_identity(identity: &Identity) -> Option<Self> {
        let Principal::User { name, role } = &identity.principal else {
            return None;
        };
        Some(Self {
            fleet: identity.fleet.to_string(),
            name: name.to_string(),
            role: *role,
        })
    }
}

/// One user's dashboard state, which several of that user's browsers may share.
pub struct Session {
    pub(crate) user: DashboardUser,
    pub(crate) fleet: FleetClient,
    pub(crate) notices: Notices,
}

impl Session {
    /// Creates a session. Several sessions may share `cache`, because it holds only data that every role may read.
    pub fn new(user: DashboardUser, connector: Arc<dyn Connector>, cache: Arc<Cache>) -> Arc<Self> {
        Arc::new(Self {
            user,
            fleet: FleetClient::new(connector, cache),
            notices: Notices::default(),
        })
    }
}
