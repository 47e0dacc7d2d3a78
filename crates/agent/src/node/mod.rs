//! This machine's HAProxy, and what it should run.
//!
//! - [`data_plane`]: the loop that brings HAProxy to what [`composer`] makes. [`reloads`]: how soon the next one may come, and
//!   what became of the last ones.
//! - [`documents`]: the one way from the fleet's documents to a configuration.
//! - [`spec`], [`endpoints`], [`certificates`], [`overrides`]: each of them, as this node has it. [`timed`]: what two of them have in common.
//! - [`blocks`]: clients that HAProxy refuses, whatever else is under way.
//! - [`lists`]: files of blocked clients that somebody else writes, and that may break.
//! - [`places`]: where agents listen, and addresses of host names.
//! - [`candidate`]: a spec that somebody proposes, and what this node makes of it.
//! - [`local_config`]: a configuration that this node alone has. [`rollout`]: one that some nodes have before the others.
//! - [`moving`]: addresses that move between load balancers.
//! - [`ec2`], [`interfaces`], [`machine`]: what the machine knows of itself, and what is wrong with it. [`activity`]: what HAProxy did lately.

pub(crate) mod activity;
pub(crate) mod applies;
pub(crate) mod blocks;
pub(crate) mod candidate;
pub(crate) mod certificates;
pub(crate) mod composer;
pub(crate) mod counting;
pub(crate) mod data_plane;
pub(crate) mod documents;
pub(crate) mod ec2;
pub(crate) mod endpoints;
#[cfg(test)]
mod fixture;
mod interfaces;
pub(crate) mod lists;
pub(crate) mod local_config;
pub(crate) mod lockout;
pub(crate) mod machine;
pub(crate) mod moving;
pub(crate) mod overrides;
pub(crate) mod places;
mod published;
pub(crate) mod reloads;
pub(crate) mod rollout;
pub(crate) mod sharing;
pub(crate) mod spec;
pub(crate) mod timed;
