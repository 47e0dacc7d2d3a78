//! HAProxy's configuration: pure, values in and values out.
//!
//! [`mod@render`] makes that of a node out of a spec, and [`mod@import`] a spec out of one. [`template`] is the engine of those who
//! write all of it themselves, [`partial`] leaves out what a machine cannot have, [`dry_run`] all but what decides on requests. All read it through [`text`].
//!
//! It leaves to others: files and processes (`hafleet-haproxy`).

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
