//! The checks and headers that keep other pages out. Users' apps are at `*.DOMAIN`, the same site as the dashboard, so `SameSite` protects nothing here.

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderValue, StatusCode, header},
    middleware::Next,
    response::{IntoResponse as _, Response},
};

use crate::problem::Problem;

/// Nothing from other hosts, no inline scripts, no frames.
macro_rules! policy {
    (styles: $styles:literal) => {
        concat!(
            "default-src 'none'; script-src 'self'; connect-src 'self'; img-src 'self'; style-src ",
            $styles,
            "; form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
        )
    };
}

const POLICY: &str = policy!(styles: "'self'");
/// xterm.js writes style elements.
pub(crate) const TERMINAL_POLICY: &str = policy!(styles: "'self' 'unsafe-inline'");

/// Refuses changes and terminals that another page asks for, and gives each answer its protecting headers.
pub(crate) async fn guard(request: Request, next: Next) -> Response {
    let is_page = request.method().is_safe() && !request.headers().contains_key(header::UPGRADE);
    let mut response = match is_page || is_from_us(request.headers()) {
        true => next.run(request).await,
        false => {
            let why = "this request did not come from the dashboard's own pages";
            Problem::new(StatusCode::FORBIDDEN, why).into_response()
        }
    };
    if is_page && let Some(problem) = response.extensions_mut().remove::<Problem>() {
        response = problem.into_page();
    }
    for (name, value) in [
        ("content-security-policy", POLICY),
        ("cache-control", "no-store"),
        ("cross-origin-opener-policy", "same-origin"),
        ("cross-origin-resource-policy", "same-origin"),
        ("referrer-policy", "same-origin"),
        // The cookie also goes to users' TCP routes at this name, so nobody may accept their certificates. A day outlasts the cookie.
        ("strict-transport-security", "max-age=86400"),
        ("x-content-type-options", "nosniff"),
    ] {
        let header = response.headers_mut().entry(name);
        header.or_insert_with(|| HeaderValue::from_static(value));
    }
    response
}

fn is_from_us(headers: &HeaderMap) -> bool {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let origin = text("origin").and_then(|origin| origin.strip_prefix("https://"));
    // Browsers do not send it for every WebSocket.
    let site = text("sec-fetch-site");
    origin.is_some() && origin == text("host") && site.is_none_or(|site| site == "same-origin")
}

#[cfg(test)]
mod tests {
    use axum::{Router, http::Method, middleware::from_fn, routing::get};
    use flynn_discovery::http::{Client, serve};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn browsers_are_told_to_accept_no_wrong_certificate_for_this_name() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::new(vec![listener.local_addr().unwrap().to_string()]).unwrap();
        let routes = Router::new().route("/", get(|| async { "page" }));
        let routes = routes.layer(from_fn(guard));
        tokio::spawn(serve(listener, routes, std::future::pending()));
        let answer = client.bytes(Method::GET, "/", HeaderMap::new(), "");
        let answer = answer.await.unwrap();
        let told = answer.headers().get(header::STRICT_TRANSPORT_SECURITY);
        assert_eq!(told.unwrap(), "max-age=86400");
    }

    #[test]
    fn only_the_own_origin_may_change_something() {
        for (origin, site, expected) in [
            ("https://dashboard.a.test", "same-origin", true),
            ("https://dashboard.a.test", "", true),
            ("https://dashboard.a.test", "same-site", false),
            ("https://shop.a.test", "", false),
            ("https://dashboard.a.test:3000", "", false),
            ("http://dashboard.a.test", "", false),
            ("null", "same-origin", false),
            ("", "", false),
        ] {
            let mut headers = HeaderMap::new();
            for (name, value) in [
                ("host", "dashboard.a.test"),
                ("origin", origin),
                ("sec-fetch-site", site),
            ] {
                if !value.is_empty() {
                    headers.insert(name, HeaderValue::from_static(value));
                }
            }
            assert_eq!(is_from_us(&headers), expected, "{origin} {site}");
        }
    }
}
