//! The arguments of `flynn route`.

use std::{num::NonZeroU64, path::PathBuf};

use clap::{Args, Subcommand};
use flynn_discovery::ServiceName;
use flynn_router::{RateLimit, RedirectTo};
use flynn_sched::Bytes;

/// `flynn route …`
#[derive(Debug, Subcommand)]
pub(crate) enum RouteCommand {
    /// List the routes.
    List,
    /// Add a route.
    #[command(subcommand)]
    Add(RouteAdd),
    /// Change a route.
    Update {
        /// Its domain and path, or as `flynn route` shows it.
        route: String,
        #[command(flatten)]
        to: To,
        #[command(flatten)]
        https: Https,
        /// Remove the certificate.
        #[arg(long, conflicts_with_all = ["tls_cert", "tls_key", "auto_tls"])]
        no_tls: bool,
        #[command(flatten)]
        policy: Box<Policy>,
        #[command(flatten)]
        unset: Unset,
    },
    /// Remove a route.
    Remove {
        /// Its domain and path, or as `flynn route` shows it.
        route: String,
    },
}

/// Who answers.
#[derive(Debug, Args)]
pub(crate) struct To {
    /// Name the service. A new route without it leads to APP-web, or to the only service that fits.
    #[arg(short, long)]
    pub(crate) service: Option<String>,
    /// Send everything to the service's leader.
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes", value_parser = yes_or_no)]
    pub(crate) leader: Option<bool>,
}

/// How a domain is served by HTTPS.
#[derive(Debug, Args)]
pub(crate) struct Https {
    /// Show clients this certificate (PEM, with those between it and its authority).
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub(crate) tls_cert: Option<PathBuf>,
    /// Read the certificate's private key from this file (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub(crate) tls_key: Option<PathBuf>,
    /// Obtain a certificate from an authority, and renew it.
    #[arg(long, conflicts_with = "tls_cert")]
    pub(crate) auto_tls: bool,
    /// Send visitors from http to https.
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes", value_parser = yes_or_no)]
    pub(crate) redirect_http: Option<bool>,
    /// Tell browsers to use nothing but https for a year.
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes", value_parser = yes_or_no)]
    pub(crate) hsts: Option<bool>,
}

/// What is done with the requests of a route.
#[derive(Debug, Args)]
pub(crate) struct Policy {
    /// Keep each client with one job, by a cookie.
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes", value_parser = yes_or_no)]
    pub(crate) sticky: Option<bool>,
    /// Open a new connection for each request.
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes", value_parser = yes_or_no)]
    pub(crate) disable_keep_alives: Option<bool>,
    /// Send visitors to another host, such as https://www.example.com, with the path they asked for.
    #[arg(long, value_name = "URL")]
    pub(crate) redirect_to: Option<RedirectTo>,
    /// Let each client address ask so often: 10/s or 100/m; 10/s,50 allows 50 at once. Each router counts by itself.
    #[arg(long, value_name = "RATE")]
    pub(crate) rate_limit: Option<RateLimit>,
    /// Ask visitors for this user name and a password. The password is read from the terminal, or from standard input.
    #[arg(long, value_name = "USER")]
    pub(crate) basic_auth: Option<String>,
    /// Answer with a sentence in place of the app.
    #[arg(long, value_name = "SENTENCE", num_args = 0..=1, default_missing_value = "This site is down for maintenance.")]
    pub(crate) maintenance: Option<String>,
    /// Send a share of the requests to other services, in per cent.
    #[arg(long, value_name = "SERVICE=PERCENT", value_delimiter = ',', value_parser = share)]
    pub(crate) split: Vec<(ServiceName, u8)>,
    /// Refuse requests with a larger body, such as 10M.
    #[arg(long, value_name = "SIZE")]
    pub(crate) max_body: Option<Bytes>,
    /// Give the app so long to begin its answer, such as 30s.
    #[arg(long, value_name = "TIME", value_parser = milliseconds)]
    pub(crate) timeout: Option<NonZeroU64>,
}

/// What is not to be done any more.
#[derive(Debug, Default, Args)]
pub(crate) struct Unset {
    /// Send visitors to the app again.
    #[arg(long, conflicts_with = "redirect_to")]
    pub(crate) no_redirect_to: bool,
    /// Let clients ask as often as they like.
    #[arg(long, conflicts_with = "rate_limit")]
    pub(crate) no_rate_limit: bool,
    /// Ask for no password.
    #[arg(long, conflicts_with = "basic_auth")]
    pub(crate) no_basic_auth: bool,
    /// Let the app answer again.
    #[arg(long, conflicts_with = "maintenance")]
    pub(crate) no_maintenance: bool,
    /// Send all requests to the route's own service.
    #[arg(long, conflicts_with = "split")]
    pub(crate) no_split: bool,
    /// Allow bodies of any size.
    #[arg(long, conflicts_with = "max_body")]
    pub(crate) no_max_body: bool,
    /// Give the app as long as others have.
    #[arg(long, conflicts_with = "timeout")]
    pub(crate) no_timeout: bool,
}

fn share(text: &str) -> Result<(ServiceName, u8), String> {
    let parse = || {
        let (service, percent) = text.split_once('=')?;
        let percent = percent.trim_end_matches('%').parse().ok();
        Some((service.parse().ok()?, percent.filter(|it| *it <= 100)?))
    };
    parse().ok_or_else(|| "name a service and its share, such as shop-new-web=10".to_owned())
}

fn milliseconds(text: &str) -> Result<NonZeroU64, &'static str> {
    let number = text.trim_end_matches(|letter: char| !letter.is_ascii_digit());
    let unit = match &text[number.len()..] {
        "ms" => Some(1),
        "s" => Some(1000),
        "m" => Some(60_000),
        _ => None,
    };
    let ms = unit.and_then(|unit| number.parse::<u64>().ok()?.checked_mul(unit));
    ms.and_then(NonZeroU64::new)
        .ok_or("write a time as 500ms, 30s or 5m")
}

fn yes_or_no(text: &str) -> Result<bool, &'static str> {
    match text {
        "yes" => Ok(true),
        "no" => Ok(false),
        _ => Err("say yes or no"),
    }
}

/// `flynn route add …`
#[derive(Debug, Subcommand)]
pub(crate) enum RouteAdd {
    /// Route a domain, or a path of it.
    Http {
        /// DOMAIN or DOMAIN/PATH.
        domain: String,
        #[command(flatten)]
        to: To,
        /// Do not wait for open requests of a stopping job.
        #[arg(long)]
        no_drain_backends: bool,
        #[command(flatten)]
        https: Https,
        #[command(flatten)]
        policy: Box<Policy>,
        /// Do not wait for the certificate.
        #[arg(short, long, requires = "auto_tls")]
        no_wait: bool,
    },
    /// Route a TCP port.
    Tcp {
        #[command(flatten)]
        to: To,
        /// Choose the port, from 3000 to 3500; a free one if left out. A developer of the cluster may choose from 2000 to 9999, or below 1024.
        #[arg(short, long)]
        port: Option<u16>,
        /// Do not wait for open connections of a stopping job.
        #[arg(long)]
        no_drain_backends: bool,
        /// Tell the app by the PROXY protocol who the client is.
        #[arg(long)]
        proxy_protocol: bool,
    },
    /// Route a UDP port.
    Udp {
        #[command(flatten)]
        to: To,
        /// Choose the port, as for TCP.
        #[arg(short, long)]
        port: Option<u16>,
    },
    /// Route a domain's HTTPS connections as they are, to an app that has the certificate itself.
    Tls {
        /// The domain.
        domain: String,
        #[command(flatten)]
        to: To,
        /// Tell the app by the PROXY protocol who the client is.
        #[arg(long)]
        proxy_protocol: bool,
    },
}
