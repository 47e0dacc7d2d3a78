//! gRPC reflection, for clients that do not have the proto files.

use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};

use tonic::server::NamedService;
use tonic::service::Routes;
use tonic_reflection::server::Builder;
use tower::util::Oneshot;
use tower::{Service, ServiceExt as _};

/// Returns routes for the reflection services: v1, and the older v1alpha, which grpcio and grpcurl before 1.8.8 use.
///
/// Their indexes take about 0.7 MB and most agents never need them, so each is built on its first request.
#[expect(clippy::expect_used, reason = "the descriptors are generated")]
pub fn reflection_routes() -> Routes {
    const VALID: &str = "the embedded descriptors are valid";
    let v1 = LazyService::new(|| descriptors().build_v1().expect(VALID));
    let v1alpha = LazyService::new(|| descriptors().build_v1alpha().expect(VALID));
    Routes::new(v1).add_service(v1alpha)
}

fn descriptors() -> Builder<'static> {
    Builder::configure()
        .register_encoded_file_descriptor_set(crate::v1::DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
}

/// A service that is built on the first request to any of its clones.
#[derive(Clone)]
struct LazyService<S>(Arc<LazyLock<S>>);

impl<S> LazyService<S> {
    fn new(build: fn() -> S) -> Self {
        Self(Arc::new(LazyLock::new(build)))
    }
}

impl<S: NamedService> NamedService for LazyService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S: Service<R> + Clone, R> Service<R> for LazyService<S> {
    type Response = S::Response;
    type Error = S::Error;
    type Future = Oneshot<S, R>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: R) -> Self::Future {
        S::clone(&self.0).oneshot(request)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn service_is_built_once_on_the_first_request() {
        static BUILDS: AtomicUsize = AtomicUsize::new(0);
        let service = LazyService::new(|| {
            BUILDS.fetch_add(1, Ordering::Relaxed);
            tower::service_fn(|number: u8| async move { Ok::<_, Infallible>(number) })
        });
        assert_eq!(BUILDS.load(Ordering::Relaxed), 0);
        for number in [1, 2] {
            assert_eq!(service.clone().oneshot(number).await, Ok(number));
        }
        assert_eq!(BUILDS.load(Ordering::Relaxed), 1);
    }
}
