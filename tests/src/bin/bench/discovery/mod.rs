//! Service discovery: latency, the cost of many instances, and the EC2 call rate.
//!
//! Real agents and HAProxies discover servers in a real etcd, a real Docker engine, and moto as a mock EC2. Latency is
//! measured as a client sees it: until the new server responds on a new connection.

mod arrival;
mod calls;
mod cloudy;
mod containers;
mod instances;
mod keys;
mod many;

use crate::figure::Figure;

/// Runs the group. `scale` maps a full round count to the count for this run.
pub(crate) fn measure(scale: impl Fn(u32) -> u32) -> Vec<Figure> {
    [
        instances::measure(scale(50)),
        keys::measure(scale(50)),
        containers::measure(scale(20)),
        many::measure(scale(30)),
        calls::measure(scale(60)),
    ]
    .concat()
}
