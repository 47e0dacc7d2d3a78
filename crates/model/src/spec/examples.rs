//! The example specs that `hafleet spec examples` prints.

use serde::Serialize;

/// A complete spec for a common use case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Example {
    pub name: &'static str,
    /// The YAML text. Its first line is a comment that describes the use case.
    pub spec: &'static str,
}

impl Example {
    pub fn title(&self) -> &'static str {
        let first = self.spec.lines().next().unwrap_or_default();
        first.trim_start_matches("# ")
    }
}

pub const EXAMPLES: [Example; 12] = [
    Example {
        name: "website",
        spec: include_str!("../../../../examples/website.yaml"),
    },
    Example {
        name: "shop",
        spec: include_str!("../../../../examples/shop.yaml"),
    },
    Example {
        name: "wordpress",
        spec: include_str!("../../../../examples/wordpress.yaml"),
    },
    Example {
        name: "api",
        spec: include_str!("../../../../examples/api.yaml"),
    },
    Example {
        name: "grpc",
        spec: include_str!("../../../../examples/grpc.yaml"),
    },
    Example {
        name: "chat",
        spec: include_str!("../../../../examples/chat.yaml"),
    },
    Example {
        name: "blue-green",
        spec: include_str!("../../../../examples/blue-green.yaml"),
    },
    Example {
        name: "intranet",
        spec: include_str!("../../../../examples/intranet.yaml"),
    },
    Example {
        name: "postgres",
        spec: include_str!("../../../../examples/postgres.yaml"),
    },
    Example {
        name: "mail",
        spec: include_str!("../../../../examples/mail.yaml"),
    },
    Example {
        name: "aws",
        spec: include_str!("../../../../examples/aws.yaml"),
    },
    Example {
        name: "keepalived",
        spec: include_str!("../../../../examples/keepalived.yaml"),
    },
];
