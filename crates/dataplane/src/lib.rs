//! The agent's data plane, which applies the fleet's documents to the local HAProxy.
//!
//! - [`Renderer`] combines a spec with endpoints, overrides, certificates and address lists. Plans, validation and the
//!   control loop all use the renderer, so they cannot disagree. It renders a proposed spec as a [`RenderedSpec`].
//! - [`control_loop`] renders, plans, applies and reports. It runs the fleet's spec, a rollout's candidate or a
//!   [`LocalConfig`].
//! - [`LocalNode`] holds the state that the loop shares with [`rpc`], status and metrics.
#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests write to temporary directories"
    )
)]

mod address_lists;
mod canary;
mod certificate_files;
mod composer;
pub mod control_loop;
mod fallback;
mod local_config;
mod local_node;
mod lockout;
mod metrics;
mod network;
mod reloads;
mod rendered_spec;
mod renderer;
mod report;
pub mod resolver;
pub mod rpc;
mod server_load;
mod server_overrides;
mod shared_limits;
mod sign_in_checks;
mod startup_wait;
mod vip_checks;

pub use address_lists::ListsCache;
pub use certificate_files::write_certificates;
pub use control_loop::DataPlaneLoop;
pub use local_config::{LocalConfig, LocalConfigError, LocalConfigStore};
pub use local_node::LocalNode;
pub use network::{Networks, source_for};
pub use reloads::{ReloadLimiter, ReloadLog};
pub use rendered_spec::{RenderedSpec, SpecOrigin};
pub use renderer::Renderer;
pub use report::{RunningState, running_state};
pub use resolver::{ResolverLoop, agent_ports};
pub use startup_wait::StartupWait;
pub use vip_checks::address_owner;

#[cfg(test)]
mod fixture;
