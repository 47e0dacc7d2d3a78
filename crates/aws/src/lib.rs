//! SDK-independent EC2 types and traits, and the configuration that all of hafleet's AWS clients share.
//!
//! [`Ec2Api`] runs an [`InstanceQuery`] and returns either all matching [`Instance`]s or a [`SourceError`], never a
//! partial result. [`ElasticIpApi`] moves Elastic IPs. `hafleet-ec2` implements both traits, but takes minutes to
//! build. Other crates therefore depend only on the traits, and the binary injects the implementation.
//!
//! [`connect`] builds the SDK configuration, and [`ResponseInterceptor`] validates responses. [`ImdsClient`] reads this
//! machine's addresses from the instance metadata service. [`cause`] adds likely causes and remedies to AWS errors.

pub mod cause;
pub mod connect;
mod disabled;
mod ec2_api;
mod elastic;
mod error;
mod instance;
mod interceptor;
mod metadata;
mod query;
mod reload;
mod settings;

pub use disabled::{DisabledEc2, EC2_DISABLED};
pub use ec2_api::{Ec2Api, Ec2Factory};
pub use elastic::{Association, ElasticIp, ElasticIpApi, PrivateAddress};
pub use error::SourceError;
pub use instance::{Instance, Lifecycle, SecurityGroup};
pub use interceptor::ResponseInterceptor;
pub use metadata::{ImdsClient, MetadataAddress};
pub use query::{Filters, InstanceQuery};
pub use reload::Reloadable;
pub use settings::{CallRateLimit, Ec2Settings, StaticKey};
