//! Certificates from an authority: pebble, whose name server finds all names at the first host.

use std::{
    fs,
    net::{IpAddr, TcpStream},
    process::{Child, Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};
use flynn_demo::testbed::Testbed;

use crate::{
    Scenario,
    fixture::{Cluster, checked, eventually, pushed, refused, says},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Heavy: a_route_obtains_its_certificate,
};

/// An authority with its name server. Both end with this, and with the test binary.
struct Authority {
    directory: String,
    root: String,
    servers: Vec<Child>,
}

impl Authority {
    fn start(cluster: &Cluster) -> Result<Self> {
        let host = cluster.bed.hosts()[0].addr;
        let IpAddr::V4(own) = host else {
            anyhow::bail!("{host} is not an IPv4 address");
        };
        let [a, b, c, _] = own.octets();
        let own = format!("{a}.{b}.{c}.200");
        let made = rcgen::generate_simple_self_signed([own.clone()])?;
        let file = |name: &str, text: &str| -> Result<String> {
            let path = cluster.dir().join(name);
            fs::write(&path, text)?;
            Ok(path.display().to_string())
        };
        let config = serde_json::json!({ "pebble": {
            "listenAddress": format!("{own}:14000"),
            "certificate": file("pebble.pem", &made.cert.pem())?,
            "privateKey": file("pebble-key.pem", &made.signing_key.serialize_pem())?,
            "httpPort": 8080,
            "tlsPort": Testbed::HTTPS_PORT,
        }});
        let config = file("pebble.json", &config.to_string())?;
        let names = format!("{own}:8053");
        let mut authority = Self {
            directory: format!("https://{own}:14000/dir"),
            root: made.cert.pem(),
            servers: Vec::new(),
        };
        let manage = format!("{own}:8055");
        let host = host.to_string();
        let args = [
            "-dns01",
            &names,
            "-management",
            &manage,
            "-defaultIPv4",
            &host,
        ];
        let off = [
            "-defaultIPv6",
            "",
            "-http01",
            "",
            "-https01",
            "",
            "-tlsalpn01",
            "",
        ];
        authority.run("pebble-challtestsrv", &[&args[..], &off].concat())?;
        authority.run("pebble", &["-config", &config, "-dnsserver", &names])?;
        eventually("the authority", || {
            Ok(TcpStream::connect(format!("{own}:14000"))?)
        })?;
        Ok(authority)
    }

    fn run(&mut self, program: &str, args: &[&str]) -> Result<()> {
        // The shell reads a pipe that nobody writes: it ends when the last holder of the other end, we, are gone.
        const KEEP: &str = r#""$@" >/dev/null 2>&1 </dev/null & read -r _; kill -9 $!; wait"#;
        let server = Command::new("sh")
            .args(["-c", KEEP, "sh", program])
            .args(args)
            .env("PEBBLE_VA_NOSLEEP", "1")
            .stdin(Stdio::piped())
            .spawn()?;
        self.servers.push(server);
        Ok(())
    }
}

impl Drop for Authority {
    fn drop(&mut self) {
        for server in &mut self.servers {
            drop(server.stdin.take());
            let _ = server.wait();
        }
    }
}

/// Asks the app by HTTPS, and trusts nobody but who gave its certificate.
fn visit(cluster: &Cluster, domain: &str) -> Result<()> {
    let routes = cluster.flynn_json(&["-a", "runner", "route"])?;
    let mut routes = routes.as_array().into_iter().flatten();
    let route = routes.find(|route| route["domain"] == domain);
    let chain = route.context("the route is listed")?["certificate"]["cert"].as_str();
    let chain = chain.context("the route has a certificate")?;
    let issuer = chain.rfind("-----BEGIN").context("the chain is in PEM")?;
    let file = cluster.dir().join("issuer.pem");
    fs::write(&file, &chain[issuer..])?;
    let to = format!("::{}:{}", cluster.bed.hosts()[0].addr, Testbed::HTTPS_PORT);
    let url = format!("https://{domain}/");
    eventually("the certificate to be served", || {
        let mut curl = Command::new("curl");
        curl.args([
            "-sSf",
            "--noproxy",
            "*",
            "--connect-to",
            &to,
            &url,
            "--cacert",
        ]);
        checked(curl.arg(&file).output()?, "curl").map(drop)
    })
}

fn a_route_obtains_its_certificate(cluster: &Cluster) -> Result<()> {
    pushed(cluster, "runner")?;
    let domain = format!("secure.{}", cluster.bed.domain());
    let add = [
        "-a",
        "runner",
        "route",
        "add",
        "http",
        &domain,
        "--auto-tls",
    ];
    refused(&cluster.flynn_output(&add)?, &["ACME_CONTACT="])?;

    let authority = Authority::start(cluster)?;
    let directory = format!("ACME_DIRECTORY={}", authority.directory);
    let root = format!("ACME_ROOT={}", authority.root);
    let contact = "ACME_CONTACT=ops@example.org";
    let choose = ["-a", "controller", "env", "set", contact, &directory, &root];
    cluster.flynn(&choose)?;
    // The deployment does not wait for the old controllers to end.
    let added = eventually("a new controller to answer", || {
        let added = cluster.flynn_output(&add)?;
        let is_of_old = String::from_utf8_lossy(&added.stderr).contains("ACME_CONTACT=");
        ensure!(!is_of_old, "{added:?}");
        Ok(added)
    })?;
    ensure!(added.status.success(), "{added:?}");
    let works = format!("https://{domain}:{} works.", Testbed::HTTPS_PORT);
    says(&String::from_utf8_lossy(&added.stderr), &[&works])?;
    let routes = cluster.flynn(&["-a", "runner", "route"])?;
    let mut lines = routes.lines();
    let route = lines.find(|line| line.starts_with(&domain));
    says(route.context("the route is listed")?, &["until "])?;
    visit(cluster, &domain)?;
    cluster.flynn(&["-a", "runner", "route", "remove", &domain])?;
    let names = ["ACME_CONTACT", "ACME_DIRECTORY", "ACME_ROOT"];
    cluster.flynn(&[&["-a", "controller", "env", "unset"], &names[..]].concat())?;
    Ok(())
}
