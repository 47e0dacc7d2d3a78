//! Converts between hafleet specs and HAProxy configurations.
//!
//! The crate does no I/O. Files and processes are handled by `hafleet-haproxy`.
//!
//! - [`mod@render`] turns a spec into the configuration of one node, a [`render::RenderedConfig`]. Its
//!   [`render::ReloadSignature`] determines whether a change needs a reload.
//! - [`mod@import`] turns an existing `haproxy.cfg` into a spec.
//! - [`template`] expands Jinja templates, for users who write the whole configuration themselves.
//! - [`patterns`] computes runtime updates for maps and ACL lists.
//! - [`partial`] removes the binds that a machine cannot currently open.
//! - [`dry_run`] reduces a configuration to its routing rules, for routing tests.
//!
//! All of them parse HAProxy's syntax with [`text`].

pub mod certificates;
pub mod dry_run;
pub mod elb;
#[cfg(test)]
mod fixture;
pub mod import;
pub mod partial;
pub mod patterns;
pub mod render;
pub mod template;
pub mod version;

pub use hafleet_haproxy_text as text;
