//! The quorum check that every client of a write RPC needs.

use crate::{Failure, v1};

/// The response of a write RPC. The call succeeds even if only the leader has stored the write.
pub trait WriteResponse {
    /// Call this before reporting success, even if the write changed nothing.
    ///
    /// # Errors
    /// Returns [`Failure::NotCommitted`] unless a quorum has confirmed the write.
    fn require_commit(&self) -> Result<(), Failure>;
}

macro_rules! impl_write_response {
    ($($message:ty),*) => {$(
        impl WriteResponse for $message {
            fn require_commit(&self) -> Result<(), Failure> {
                match self.committed {
                    true => Ok(()),
                    false => Err(Failure::NotCommitted {
                        stored: self.stored_by.len(),
                        known: self.known_nodes,
                    }),
                }
            }
        }
    )*};
}

impl_write_response!(
    v1::WriteSpecResponse,
    v1::WriteOverrideResponse,
    v1::WriteBlocksResponse,
    v1::WriteCertificateResponse
);
