//! Size limits of the peer protocol. The fuzz targets include this file by path.

/// The maximum length of a document body in bytes.
pub const MAX_BODY_LEN: usize = 32 * 1024 * 1024;
/// The maximum number of files attached to a document.
pub(crate) const MAX_ATTACHMENTS: usize = 1000;
/// The maximum length in bytes of a revision's comment, and of its author's name.
pub const MAX_COMMENT_LEN: usize = 4096;
/// The maximum number of ancestor IDs sent with a document.
pub(crate) const MAX_ANCESTRY: usize = 20_000;
/// The maximum size of a peer message: a document body, plus 4 MiB for its header and ancestor IDs.
pub(crate) const MAX_MESSAGE_LEN: usize = MAX_BODY_LEN + 4 * 1024 * 1024;
/// The maximum size of a gossip message. The gossip library, chitchat, limits messages to the largest UDP payload.
pub(crate) const MAX_FRAME_LEN: usize = 65_507;
/// The maximum number of peer connections.
pub(crate) const MAX_LINKS: usize = 2_000;
