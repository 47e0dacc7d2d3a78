//! The agent's host: its EC2 [`metadata`], and the [`to_write_args`] that the node reports about it.

pub(crate) mod conditions;
pub(crate) mod metadata;
