//! The discovery source for one port of a Kubernetes Service.
//!
//! The source makes no API requests itself. It reads the caches of Services, EndpointSlices and Nodes, which shared
//! background tasks (*reflectors*) update. The source sends its result on every change, and also once per interval.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::OptionFuture;
use hafleet_discovery::kubernetes::KubernetesQuery;
use hafleet_discovery::{ResponseSender, Source, SourceError, SourceResponse};
use hafleet_model::spec::Via;
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

use crate::cluster::Cluster;
use crate::reflector::Cache;
use crate::resources::{Node, Service, Slice};
use crate::servers;

pub(crate) struct ServiceSource {
    /// The cluster, or an error if the agent configuration lacks it.
    pub(crate) cluster: Result<Arc<Cluster>, SourceError>,
    pub(crate) query: KubernetesQuery,
    pub(crate) interval: Duration,
    /// The start of the first interval. All sources share this value.
    pub(crate) timer_origin: Instant,
}

impl ServiceSource {
    /// Returns the timer for repeating an unchanged result. The timers of all sources fire together. The leader thus
    /// recomputes the fleet's endpoints only a few times per interval, even with hundreds of Services.
    fn repeat_timer(&self) -> Interval {
        let elapsed_intervals = self
            .timer_origin
            .elapsed()
            .div_duration_f64(self.interval)
            .floor();
        let start = self.timer_origin + self.interval.mul_f64(elapsed_intervals + 1.0);
        let mut timer = interval_at(start, self.interval);
        timer.set_missed_tick_behavior(MissedTickBehavior::Skip);
        timer
    }

    async fn watch_caches(&self, cluster: &Cluster, sender: &ResponseSender) {
        // A reflector runs only while a source holds it, so these three bindings must outlive the loop.
        let services_reflector = cluster.services(&self.query.namespace);
        let slices_reflector = cluster.slices(&self.query.namespace);
        let nodes_reflector = (self.query.via == Via::Nodes).then(|| cluster.nodes());
        let mut services = services_reflector.cache.clone();
        let mut slices = slices_reflector.cache.clone();
        let mut nodes = nodes_reflector.as_ref().map(|nodes| nodes.cache.clone());

        let mut timer = self.repeat_timer();
        let mut last_sent = None;
        loop {
            let result = self.evaluate(
                &services.borrow_and_update(),
                &slices.borrow_and_update(),
                nodes
                    .as_mut()
                    .map(|nodes| nodes.borrow_and_update())
                    .as_deref(),
            );
            if let Some(result) = result.filter(|result| Some(result) != last_sent.as_ref()) {
                sender.send(result.clone());
                last_sent = Some(result);
            }

            let nodes_changed = OptionFuture::from(nodes.as_mut().map(Receiver::changed));
            tokio::select! {
                Ok(()) = services.changed() => {}
                Ok(()) = slices.changed() => {}
                Some(Ok(())) = nodes_changed => {}
                // Forgetting the last result makes the next iteration send it again, even if it is unchanged.
                _ = timer.tick() => last_sent = None,
            }
        }
    }

    /// Computes the response from the caches. `nodes` is `None` for `via: pods`.
    ///
    /// If any cache holds an error, returns that error. Otherwise returns `None` until every cache has been filled.
    fn evaluate(
        &self,
        services: &Cache<Service>,
        slices: &Cache<Slice>,
        nodes: Option<&Cache<Node>>,
    ) -> Option<Result<SourceResponse, SourceError>> {
        match (services, slices, nodes) {
            (Some(Err(error)), _, _)
            | (_, Some(Err(error)), _)
            | (_, _, Some(Some(Err(error)))) => Some(Err(error.clone())),
            (Some(Ok(services)), Some(Ok(slices)), None) => {
                Some(servers::response(&self.query, services, slices, None))
            }
            (Some(Ok(services)), Some(Ok(slices)), Some(Some(Ok(nodes)))) => Some(
                servers::response(&self.query, services, slices, Some(nodes)),
            ),
            _ => None,
        }
    }
}

#[async_trait]
impl Source for ServiceSource {
    async fn discover(&self, sender: &ResponseSender) {
        match &self.cluster {
            Ok(cluster) => self.watch_caches(cluster, sender).await,
            Err(error) => {
                let mut timer = self.repeat_timer();
                loop {
                    sender.send(Err(error.clone()));
                    timer.tick().await;
                }
            }
        }
    }
}
