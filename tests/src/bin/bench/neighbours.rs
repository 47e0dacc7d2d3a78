//! Checks whether the kernel's neighbour (ARP) table is large enough for a fleet.

/// The maximum size of the table, which all namespaces share. Each node needs an entry for every other node.
const TABLE_SIZE_SYSCTL: &str = "/proc/sys/net/ipv4/neigh/default/gc_thresh3";

/// Returns instructions for raising the limit if it is too low for a fleet of `nodes` nodes.
pub(crate) fn remedy_for(nodes: u8) -> Option<String> {
    let needed = u32::from(nodes) * u32::from(nodes + 1);
    let limit = std::fs::read_to_string(TABLE_SIZE_SYSCTL).ok()?;
    let limit: u32 = limit.trim().parse().ok()?;
    (limit < needed).then(|| {
        format!(
            "the kernel's neighbour table is limited to {limit} entries; raise \
             net.ipv4.neigh.default.gc_thresh3 to {needed}, and gc_thresh2 to match"
        )
    })
}
