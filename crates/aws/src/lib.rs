//! Queries to AWS and their answers, as plain values, and the settings that all clients of AWS share.
//!
//! [`AskEc2`] is asked an [`InstanceQuery`] and gives all [`Instance`]s that match, or an [`SourceError`]; never a part of them. Who
//! asks AWS for that is `hafleet-ec2`, which takes minutes to build: those who need answers depend on this crate alone, and the
//! program puts the two together. [`MoveElasticIps`] is what the same client does with addresses.
//!
//! [`connect`] has the settings of all clients, and [`Watch`] looks at their answers. [`Metadata`] is the machine's own service,
//! asked for the machine's addresses. [`cause`] says what AWS's refusals usually mean.

mod ask;
pub mod cause;
pub mod connect;
mod disabled;
mod elastic;
mod error;
mod instance;
mod metadata;
mod query;
mod reload;
mod settings;
mod watch;

pub use ask::{AskEc2, ConnectEc2};
pub use disabled::{DisabledEc2, EC2_DISABLED};
pub use elastic::{Association, ElasticIp, MoveElasticIps, PrivateAddress};
pub use error::SourceError;
pub use instance::{Instance, Lifecycle, SecurityGroup};
pub use metadata::{Metadata, MetadataAddress};
pub use query::{Filters, InstanceQuery};
pub use reload::Reloadable;
pub use settings::{Ec2Settings, Rate, StaticKey};
pub use watch::Watch;
