//! Tests of optional client certificates and UID lookup on the HTTP listener.

use std::sync::Arc;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;

use super::*;
use crate::credentials::provider;
use crate::handshake_tests::{ada, authority, issue, node};
use crate::verify::{Expected, ServerRules};

async fn serve(server: &Credentials) -> (Visitors, SocketAddr) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let incoming = Visitors::listen(listener, Some(server), ConnectionLimits::default(), None);
    (incoming.unwrap(), address)
}

/// Returns a client configuration that presents the certificate of `credentials`.
fn showing(credentials: &Credentials) -> ClientConfig {
    let config = credentials.client_config(Expected::AnyNode).unwrap();
    let mut config = Arc::unwrap_or_clone(config);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    config
}

/// Returns a client configuration that trusts the CAs of `credentials` but presents no certificate.
fn showing_none(credentials: &Credentials) -> ClientConfig {
    let verifier = ServerRules::new(credentials.shared(), Expected::AnyNode);
    ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth()
}

/// Sends one byte and returns the server's one-byte response.
async fn call(address: SocketAddr, config: ClientConfig) -> io::Result<u8> {
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::IpAddress(address.ip().into());
    let connector = TlsConnector::from(Arc::new(config));
    let mut stream = connector.connect(name, stream).await?;
    stream.write_u8(1).await?;
    stream.read_u8().await
}

async fn answer(incoming: &mut Visitors) -> Visitor {
    let mut stream = incoming.next().await.unwrap();
    let byte = stream.read_u8().await.unwrap();
    stream.write_u8(byte + 1).await.unwrap();
    stream.flush().await.unwrap();
    stream.peer().clone()
}

#[tokio::test]
async fn client_cert_is_optional_but_verified() {
    let shop = authority("shop");
    let (server, ada) = (issue(&shop, node("lb1")), issue(&shop, self::ada()));
    let (mut incoming, address) = serve(&server).await;
    for (config, expected) in [
        (showing_none(&ada), None),
        (showing(&ada), Some(ada.identity().clone())),
    ] {
        let (response, peer) = tokio::join!(call(address, config), answer(&mut incoming));
        assert_eq!(response.unwrap(), 2);
        assert_eq!(peer.caller.map(|caller| caller.identity), expected);
    }
    // A certificate from another CA is rejected rather than treated as anonymous.
    let foreign = issue(&authority("shop"), self::ada());
    let mut config = showing_none(&ada);
    config.client_auth_cert_resolver = showing(&foreign).client_auth_cert_resolver;
    tokio::select! {
        response = call(address, config) => assert!(response.is_err()),
        peer = answer(&mut incoming) => panic!("{peer:?} was accepted"),
    }
}

#[tokio::test]
async fn plain_connection_has_only_a_uid() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let port_as_uid = |stream: &TcpStream| stream.peer_addr().ok().map(|peer_address| peer_address.port().into());
    let limits = ConnectionLimits::default();
    let incoming = Visitors::listen(listener, None, limits, Some(Arc::new(port_as_uid)));
    let mut incoming = incoming.unwrap();
    let call = async {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_u8(1).await.unwrap();
        stream.read_u8().await.unwrap()
    };
    let (response, peer) = tokio::join!(call, answer(&mut incoming));
    let port = peer.remote.port().into();
    assert_eq!((response, peer.caller, peer.user), (2, None, Some(port)));
}
