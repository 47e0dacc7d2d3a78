//! Reports the nodes whose peers can no longer reach one of their client ports. [`super::reach`] detects that.

use hafleet_query::{Level, Problem};

use super::problems::{HealthSnapshot, format_names, problem};

pub(super) fn detect_problems(snapshot: &HealthSnapshot<'_>) -> Vec<Problem> {
    let problems = snapshot.live_balancers().filter_map(|member| {
        let (report, id) = (&member.report, &member.report.id);
        let ports = &report.client_ports.as_ref()?.unreachable;
        let ports = Vec::from_iter(ports.iter().map(|port| format!("port {port}")));
        let level = match snapshot.is_drained(report) {
            true => Level::Warning,
            false => Level::Critical,
        };
        let symptom = format!("Peers can no longer connect to {} of {id}", format_names(&ports));
        (!ports.is_empty()).then(|| Problem {
            nodes: vec![id.to_string()],
            cause: "They reach its agent, and the same port on another node. A firewall has changed, or the accept queue is full".to_owned(),
            remedy: format!("`nft list ruleset` and `ss -ltn` on {id}, and check its security groups"),
            ..problem("port-unreachable", level, symptom)
        })
    });
    problems.collect()
}
