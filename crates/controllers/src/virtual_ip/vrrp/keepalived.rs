//! Renders keepalived's configuration.
//!
//! The configuration depends only on the spec and the machine's interfaces, so membership changes never cause a reload.
//! Priorities change through files whose values keepalived adds to the base priority (keepalived.conf(5),
//! `track_file`): `serves` for HAProxy's health, and `place-*` for the node's rank.

use std::net::IpAddr;

use super::files::VrrpFiles;

/// The priority adjustment for a healthy HAProxy. It is large enough to beat every node whose HAProxy is unhealthy.
pub(super) const HEALTHY_ADJUSTMENT: &str = "128\n";
/// The priority adjustment for a node that has no rank for a VIP.
pub(super) const UNRANKED_ADJUSTMENT: &str = "0\n";
/// The priority of an unranked node without a healthy HAProxy. Adjustments keep the priority between 1 and 254.
const BASE_PRIORITY: u8 = 60;

/// A VIP that this machine can hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VrrpInstance {
    pub(super) address: IpAddr,
    /// The virtual router ID (VRID).
    pub(super) id: u8,
    /// The interface on the VIP's subnet.
    pub(super) interface: String,
}

/// Returns the priority adjustment, as file content, for the node's `rank` in a VIP's failover order. Rank 0 is first.
///
/// The top ranks have distinct values, because nodes with equal priority would all claim the VIP when its holder fails.
pub(super) fn rank_adjustment(rank: Option<usize>, is_drained: bool) -> &'static str {
    match rank {
        _ if is_drained => "-50\n",
        Some(0) => "40\n",
        Some(1) => "30\n",
        Some(2) => "20\n",
        Some(3) => "10\n",
        _ => UNRANKED_ADJUSTMENT,
    }
}

/// Renders `keepalived.conf` for `vips`. Fails if keepalived's syntax cannot express the directory's path.
pub(super) fn render_configuration(
    files: &VrrpFiles,
    vips: &[VrrpInstance],
) -> Result<String, String> {
    let directory = files.directory().display().to_string();
    if directory.contains(|c: char| c.is_control() || "\"\\$~!#".contains(c)) {
        return Err(format!(
            "keepalived cannot read files in {directory:?}; set data_dir to a path without special characters"
        ));
    }
    let track_file_block = |name: &str, file: &std::path::Path| {
        let file = file.display();
        format!("track_file {name} {{\n    file \"{file}\"\n    weight 1\n}}\n")
    };
    let mut text = format!(
        "# Written by hafleet.\nglobal_defs {{\n    vrrp_garp_master_refresh 60\n}}\n{}",
        track_file_block("serves", &files.health_file())
    );
    for vip in vips {
        let VrrpInstance {
            address,
            id,
            interface,
        } = vip;
        let family = if address.is_ipv4() { "v4" } else { "v6" };
        text.push_str(&track_file_block(
            &format!("place-{family}-{id}"),
            &files.rank_file(*address),
        ));
        text.push_str(&format!(
            "vrrp_instance address-{family}-{id} {{
    interface {interface}
    state BACKUP
    version 3
    virtual_router_id {id}
    priority {BASE_PRIORITY}
    advert_int 0.3
    virtual_ipaddress {{
        {address}
    }}
    track_file {{
        serves
        place-{family}-{id}
    }}
}}
"
        ));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn priorities_stay_in_range_and_favor_healthy_nodes() {
        let number = |text: &str| text.trim().parse::<i32>().unwrap();
        let base = i32::from(BASE_PRIORITY);
        let adjustments =
            [Some(0), Some(3), Some(4), None].map(|rank| number(rank_adjustment(rank, false)));
        assert_eq!(adjustments, [40, 10, 0, 0]);
        let drained = number(rank_adjustment(Some(0), true));
        assert!(base + drained >= 1);
        assert!(base + adjustments[0] + number(HEALTHY_ADJUSTMENT) <= 254);
        assert!(base + drained + number(HEALTHY_ADJUSTMENT) > base + adjustments[0]);
    }

    #[test]
    fn ipv4_and_ipv6_can_share_a_vrid() {
        let vips = ["192.0.2.10", "2001:db8::a"].map(|address| VrrpInstance {
            address: address.parse().unwrap(),
            id: 10,
            interface: "eth0".into(),
        });
        let text =
            render_configuration(&VrrpFiles::new(Path::new("/var/lib/hafleet")), &vips).unwrap();
        for line in [
            "file \"/var/lib/hafleet/vrrp/place-2001:db8::a\"",
            "vrrp_instance address-v4-10 {",
            "vrrp_instance address-v6-10 {",
        ] {
            assert_eq!(text.matches(line).count(), 1, "{text}");
        }
        let unquotable = VrrpFiles::new(Path::new("/srv/\"\n}"));
        assert!(render_configuration(&unquotable, &vips).is_err());
    }
}
