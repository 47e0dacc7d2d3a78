//! Tests of optional client certificates and UID lookup on the HTTP listener.

use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;

use super::*;
use crate::credentials::provider;
use crate::handshake_tests::{ada, issue, node, root_ca};
use crate::verify::{ExpectedPeer, ServerVerifier};

const PING: u8 = 1;
const PONG: u8 = PING + 1;

async fn listen(server: &Credentials) -> (HttpIncoming, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let incoming = HttpIncoming::listen(listener, Some(server), ConnectionLimits::default(), None);
    (incoming.unwrap(), address)
}

fn config_with_certificate(credentials: &Credentials) -> ClientConfig {
    let config = credentials.client_config(ExpectedPeer::AnyNode).unwrap();
    let mut config = Arc::unwrap_or_clone(config);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    config
}

/// Returns a client configuration that trusts the CAs of `credentials` but presents no certificate.
fn config_without_certificate(credentials: &Credentials) -> ClientConfig {
    let verifier = ServerVerifier::new(credentials.live(), ExpectedPeer::AnyNode);
    ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth()
}

async fn ping(address: SocketAddr, config: ClientConfig) -> io::Result<u8> {
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::IpAddress(address.ip().into());
    let connector = TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(name, stream).await?;
    stream.write_u8(PING).await?;
    stream.read_u8().await
}

/// Accepts one connection, responds to `PING` with `PONG`, and returns the client as the listener identified it.
async fn respond(incoming: &mut HttpIncoming) -> HttpPeer {
    let mut stream = incoming.next().await.unwrap();
    let byte = stream.read_u8().await.unwrap();
    stream.write_u8(byte + 1).await.unwrap();
    stream.flush().await.unwrap();
    stream.peer().clone()
}

#[tokio::test]
async fn client_cert_is_optional_but_verified() {
    let shop = root_ca("shop");
    let (server, ada) = (issue(&shop, node("lb1")), issue(&shop, self::ada()));
    let (mut incoming, address) = listen(&server).await;
    for (config, expected) in [
        (config_without_certificate(&ada), None),
        (config_with_certificate(&ada), Some(ada.identity().clone())),
    ] {
        let (response, peer) = tokio::join!(ping(address, config), respond(&mut incoming));
        assert_eq!(response.unwrap(), PONG);
        assert_eq!(peer.caller.map(|caller| caller.identity), expected);
    }
    // A certificate from another CA is rejected rather than treated as anonymous.
    let foreign = issue(&root_ca("shop"), self::ada());
    let mut config = config_without_certificate(&ada);
    config.client_auth_cert_resolver = config_with_certificate(&foreign).client_auth_cert_resolver;
    tokio::select! {
        response = ping(address, config) => assert!(response.is_err()),
        peer = respond(&mut incoming) => panic!("{peer:?} was accepted"),
    }
}

#[tokio::test]
async fn client_without_tls_is_identified_only_by_uid() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    // A fake UID lookup that returns the client's port, so that the result can be traced to this connection.
    let port_as_uid = |stream: &TcpStream| {
        stream
            .peer_addr()
            .ok()
            .map(|peer_address| peer_address.port().into())
    };
    let limits = ConnectionLimits::default();
    let incoming = HttpIncoming::listen(listener, None, limits, Some(Arc::new(port_as_uid)));
    let mut incoming = incoming.unwrap();
    let ping = async {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_u8(PING).await.unwrap();
        stream.read_u8().await.unwrap()
    };
    let (response, peer) = tokio::join!(ping, respond(&mut incoming));
    let port = peer.remote.port().into();
    assert_eq!((response, peer.caller, peer.uid), (PONG, None, Some(port)));
}
