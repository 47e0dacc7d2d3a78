//! The agent's host: its EC2 [`metadata`], and the [`conditions`] that the node reports about it.

pub(crate) mod conditions;
pub(crate) mod metadata;
