//! The command `flynn` over HTTPS.

use std::{fs, net::SocketAddr, sync::Arc};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
};
use tokio_rustls::{
    TlsAcceptor,
    rustls::{ServerConfig, crypto::aws_lc_rs, pki_types::PrivateKeyDer},
};

use crate::{
    cli::User,
    world::{KEY, World},
};

#[tokio::test]
async fn the_command_speaks_https_and_checks_the_certificate() {
    let mut world = World::with_hosts(1).await;
    let plain = world.serve(world.platform.clone()).await;
    let (addr, certificate) = terminate_tls(plain.trim_start_matches("http://").to_owned()).await;
    let user = User::at("127.0.0.1:1");
    fs::write(user.dir.path().join("trusted.pem"), certificate).unwrap();
    fs::write(user.dir.path().join("nobody.pem"), "").unwrap();
    for (domain, authorities, is_trusted) in [
        ("example.com", "trusted.pem", true),
        ("example.org", "trusted.pem", false),
        ("example.com", "nobody.pem", false),
    ] {
        let add =
            format!("cluster add -f -d test https://controller.{domain} {KEY} --addresses {addr}");
        assert!(user.flynn(&add).await.status.success());
        let mut apps = user.command(env!("CARGO_BIN_EXE_flynn"));
        apps.arg("apps").env("SSL_CERT_FILE", authorities);
        let output = apps.output().await.unwrap();
        let errors = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.success(), is_trusted, "{domain}: {errors}");
        assert_eq!(errors.contains("certificate"), !is_trusted, "{errors}");
        assert!(!errors.contains("is it running"), "{errors}");
        if domain == "example.org" {
            assert!(errors.contains("SSL_CERT_FILE"), "{errors}");
            let mut doctor = user.command(env!("CARGO_BIN_EXE_flynn"));
            doctor.arg("doctor").env("SSL_CERT_FILE", authorities);
            let said = String::from_utf8(doctor.output().await.unwrap().stdout).unwrap();
            assert!(said.contains("SSL_CERT_FILE"), "{said}");
            assert!(said.contains("docs/recovery.md"), "{said}");
        }
    }
}

/// Stands in for a router in front of `backend`. Returns its address, and its certificate for controller.example.com.
async fn terminate_tls(backend: String) -> (SocketAddr, String) {
    let own = rcgen::generate_simple_self_signed(["controller.example.com".to_owned()]).unwrap();
    let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    let config = ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![own.cert.der().clone()], key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            if let Ok(mut client) = acceptor.accept(client).await {
                let mut server = TcpStream::connect(&backend).await.unwrap();
                tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
            }
        }
    });
    (addr, own.cert.pem())
}
