//! Renders keepalived's configuration.
//!
//! The configuration does not depend on any node's health, so a failover needs no reload. Instead, keepalived reads
//! priority adjustments from files and adds them to the base priority (keepalived.conf(5), `track_file`):
//!
//! - The file `serves` has the adjustment for HAProxy's health.
//! - Each VIP has a `place-*` file with the adjustment for the node's [rank](super::rank).

use std::net::IpAddr;
use std::time::Duration;

use super::files::VrrpFiles;

/// The priority adjustment for a healthy HAProxy. It is large enough to beat every node whose HAProxy is unhealthy.
pub(super) const HEALTHY_ADJUSTMENT: &str = "128\n";
/// The priority before adjustments. It is chosen so that every adjusted priority is in VRRP's range of 1 to 254.
const BASE_PRIORITY: u8 = 60;

/// A VIP that this machine can hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VrrpInstance {
    pub(super) address: IpAddr,
    /// The virtual router ID (VRID).
    pub(super) id: u8,
    pub(super) interface: String,
    pub(super) advert_interval: Duration,
    /// `None` if advertisements are sent by multicast.
    pub(super) unicast: Option<Unicast>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Unicast {
    pub(super) source: IpAddr,
    /// The addresses that receive the advertisements. keepalived requires at least one.
    pub(super) peers: Vec<IpAddr>,
}

/// The identity of a [`VrrpInstance`] on the network.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct VirtualRouter {
    pub(super) address: IpAddr,
    pub(super) id: u8,
    pub(super) interface: String,
}

/// Parses the virtual routers from the output of [`render_configuration`].
///
/// `hafleet agent vrrp`, the process that supervises keepalived, needs to know the routers. It may run beside an agent
/// of any version, so it gets them from `keepalived.conf`, which every agent version writes.
pub(super) fn virtual_routers_in(configuration: &str) -> Vec<VirtualRouter> {
    let instances = configuration.split("\nvrrp_instance ").skip(1);
    let routers = instances.filter_map(|instance| {
        let value_after = |keyword: &str| instance.split_once(keyword)?.1.split_whitespace().next();
        Some(VirtualRouter {
            address: value_after(" virtual_ipaddress {")?.parse().ok()?,
            id: value_after(" virtual_router_id ")?.parse().ok()?,
            interface: value_after(" interface ")?.to_owned(),
        })
    });
    routers.collect()
}

/// Returns the unicast source addresses in the output of [`render_configuration`].
pub(super) fn unicast_sources_in(configuration: &str) -> impl Iterator<Item = IpAddr> {
    let lines = configuration.lines();
    lines.filter_map(|line| line.trim().strip_prefix("unicast_src_ip ")?.parse().ok())
}

/// Returns the output of [`render_configuration`] for the files `from`, with its track files moved to `to`.
pub(super) fn with_track_files_in(configuration: &str, from: &VrrpFiles, to: &VrrpFiles) -> String {
    let prefix = |files: &VrrpFiles| format!("file \"{}/", files.directory().display());
    configuration.replace(&prefix(from), &prefix(to))
}

/// Renders `keepalived.conf` for `vips`. Fails if the path of `files` has characters that keepalived cannot parse.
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
    // After a split-brain, two nodes hold the VIP and one must give it up. `vrrp_higher_prio_send_advert` makes that
    // node send one last advertisement, which prompts the remaining holder to send a gratuitous ARP. Without the ARP,
    // neighbours would keep sending traffic to the node that gave up the VIP.
    let mut text = format!(
        "# Written by hafleet.\nglobal_defs {{\n    vrrp_garp_master_refresh 60\n    vrrp_higher_prio_send_advert true\n}}\n{}",
        track_file_block("serves", &files.health_file())
    );
    for vip in vips {
        let VrrpInstance {
            address,
            id,
            interface,
            advert_interval,
            unicast,
        } = vip;
        let advert_seconds = advert_interval.as_secs_f64();
        let unicast_block = unicast.as_ref().map(render_unicast).unwrap_or_default();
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
    advert_int {advert_seconds:.2}
{unicast_block}    virtual_ipaddress {{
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

fn render_unicast(Unicast { source, peers }: &Unicast) -> String {
    let peers: String = peers
        .iter()
        .map(|peer| format!("        {peer}\n"))
        .collect();
    format!("    unicast_src_ip {source}\n    track_src_ip\n    unicast_peer {{\n{peers}    }}\n")
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use hafleet_model::spec::FloatingIp;

    use super::super::rank::Rank;
    use super::*;

    #[test]
    fn priorities_stay_in_range_and_favor_healthy_nodes() {
        let healthy: i32 = HEALTHY_ADJUSTMENT.trim().parse().unwrap();
        let [lowest, highest] =
            [Rank::Failing, Rank::First].map(|rank| i32::from(BASE_PRIORITY) + rank as i32);
        assert!(lowest >= 1 && highest + healthy <= 254);
        // Any node with a healthy HAProxy beats even the first-ranked node with an unhealthy one.
        assert!(lowest + healthy > highest);
    }

    /// The VRRP version and the VRID must match those of released agents. keepalived ignores advertisements that differ
    /// in either value, so an old and a new node would both hold the VIP during an upgrade.
    #[test]
    fn advertisements_stay_compatible_with_released_agents() {
        let default = FloatingIp::DEFAULT_ADVERT_INTERVAL.duration();
        for (advert_interval, seconds) in [(default, "0.30"), (Duration::from_secs(2), "2.00")] {
            let vip = VrrpInstance {
                address: [192, 0, 2, 10].into(),
                id: 10,
                interface: "eth0".into(),
                advert_interval,
                unicast: None,
            };
            let text = render_configuration(&VrrpFiles::new(Path::new("/data")), &[vip]).unwrap();
            let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
            let expected = format!(
                "version 3 virtual_router_id 10 priority 60 advert_int {seconds} virtual_ipaddress {{ 192.0.2.10 }}"
            );
            assert!(words.contains(&expected), "{text}");
        }
    }

    #[test]
    fn ipv4_and_ipv6_can_share_a_vrid() {
        let vips = ["192.0.2.10", "2001:db8::a"].map(|address| VrrpInstance {
            address: address.parse().unwrap(),
            id: 10,
            interface: "eth0".into(),
            advert_interval: Duration::from_millis(300),
            unicast: None,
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
        let routers = vips.clone().map(|vip| VirtualRouter {
            address: vip.address,
            id: vip.id,
            interface: vip.interface,
        });
        assert_eq!(virtual_routers_in(&text), routers);
        // A path that keepalived's syntax cannot express is rejected.
        let unquotable = VrrpFiles::new(Path::new("/srv/\"\n}"));
        assert!(render_configuration(&unquotable, &vips).is_err());
    }
}
