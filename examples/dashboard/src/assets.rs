//! Styles and scripts, compiled into the program.

use std::{
    hash::{DefaultHasher, Hasher as _},
    sync::Arc,
};

use axum::{
    Router,
    http::{HeaderMap, StatusCode, header},
    response::IntoResponse as _,
    routing::get,
};

use crate::Site;

macro_rules! files {
    ($($name:literal),*) => {
        [$(($name, include_str!(concat!("../assets/", $name)))),*]
    };
}

pub(crate) fn routes() -> Router<Arc<Site>> {
    let files = files![
        "icon.svg",
        "style.css",
        "live.js",
        "logs.js",
        "plots.js",
        "terminal.js",
        "vendor/uplot.css",
        "vendor/uplot.js",
        "vendor/xterm.css",
        "vendor/xterm.js",
        "vendor/xterm-fit.js"
    ];
    let mut routes = Router::new();
    for (name, text) in files {
        let kind = match name.rsplit('.').next() {
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        };
        let mut hasher = DefaultHasher::new();
        hasher.write(text.as_bytes());
        let tag = format!("\"{:x}\"", hasher.finish());
        let answer = move |asked: HeaderMap| async move {
            let is_known = asked
                .get(header::IF_NONE_MATCH)
                .is_some_and(|known| *known == *tag);
            let headers = [
                (header::CONTENT_TYPE, kind),
                (header::CACHE_CONTROL, "no-cache"),
                (header::ETAG, &tag),
            ];
            match is_known {
                true => (StatusCode::NOT_MODIFIED, headers).into_response(),
                false => (headers, text).into_response(),
            }
        };
        routes = routes.route(&format!("/assets/{name}"), get(answer));
    }
    routes
}
