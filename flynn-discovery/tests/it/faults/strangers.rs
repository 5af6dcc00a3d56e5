//! Jobs have their host's address, and no certificate. The loopback has no limits, so this needs a network.

use axum::{Router, routing::get};
use flynn_discovery::{
    Identity,
    credentials::Authority,
    http::{Client, Json, serve_as},
};
use tokio::net::{TcpListener, TcpStream};

use super::network::Network;

#[test]
fn callers_without_a_certificate_do_not_use_up_the_share_of_their_address() {
    crate::http::allow_many_files();
    let network = Network::start(1);
    let bind = || std::net::TcpListener::bind((&*network.hosts[0].client, 0));
    let listener = network.on_host(0, bind).unwrap();
    listener.set_nonblocking(true).unwrap();
    let addr = listener.local_addr().unwrap();
    let host = Authority::generate().issue(&Identity {
        role: Identity::HOST.to_owned(),
        host: "host1".to_owned(),
        admission: 1,
    });
    let host = host.unwrap();
    network.block_on(async {
        let listener = TcpListener::from_std(listener).unwrap();
        let app = Router::new().route("/", get(async || Json(())));
        let credentials = host.clone().into();
        tokio::spawn(serve_as(listener, credentials, app, std::future::pending()));
        let mut silent = Vec::new();
        for _ in 0..1100 {
            silent.push(TcpStream::connect(addr).await.unwrap());
        }
        let client = Client::new(vec![format!("https://{addr}")]).unwrap();
        let client = client.with_credentials(host, Identity::HOST);
        client.get::<()>("/").await.unwrap();
    });
}
