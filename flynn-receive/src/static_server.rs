//! A file server for static sites: the `web` process of apps that the `static` buildpack builds.

mod content_type;
mod range;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::UNIX_EPOCH,
};

use axum::{
    Router,
    body::Body,
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use futures::StreamExt;
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use percent_encoding::percent_decode_str;
use tokio::{
    fs::{self, File},
    io::{AsyncReadExt, AsyncSeekExt, SeekFrom},
};
use tokio_util::io::ReaderStream;

use crate::{Error, Result};

use content_type::content_type;
use range::{Range, requested_range};

/// Serves the files below one directory.
///
/// A directory is answered with its `index.html`, and `/about` leads to `/about.html`. A name without a file gets the root's `404.html`.
/// A site without that page counts as a single-page app: browsers get its `index.html`.
/// Names that begin with `.` are not served (but `/.well-known/` is), and links that lead out of the directory neither.
/// Nor are `*.php` files, because their source often holds passwords.
#[derive(Debug, Clone)]
pub struct StaticServer {
    root: Arc<PathBuf>,
}

impl StaticServer {
    /// Serves the directory `root`.
    ///
    /// # Errors
    ///
    /// [`Error::Storage`] when it is not a directory.
    pub async fn new(root: impl AsRef<Path>) -> Result<Self> {
        let root = root.as_ref();
        let failed = || Error::storage(format!("serve {}", root.display()));
        let real = fs::canonicalize(root).await.map_err(failed())?;
        if !fs::metadata(&real).await.map_err(failed())?.is_dir() {
            return Err(failed()(io::ErrorKind::NotADirectory.into()));
        }
        Ok(Self {
            root: Arc::new(real),
        })
    }

    /// The routes, for [`flynn_discovery::http::serve`].
    pub fn router(&self) -> Router {
        Router::new().fallback(answer).with_state(self.clone())
    }

    async fn find_page(&self, path: &str, asked: &HeaderMap) -> Found {
        let found = self.find(path).await;
        if !matches!(found, Found::Nothing) {
            return found;
        }
        if let Found::File(_) = self.find(&format!("{path}.html")).await {
            return Found::Page;
        }
        let accept = asked.get(header::ACCEPT).and_then(|it| it.to_str().ok());
        let is_browser = accept.is_some_and(|it| it.contains("text/html"));
        match is_browser && matches!(self.find("/404.html").await, Found::Nothing) {
            true => self.find("/").await,
            false => Found::Nothing,
        }
    }

    async fn find(&self, path: &str) -> Found {
        let Some(relative) = decode(path) else {
            return Found::Nothing;
        };
        // `canonicalize` follows links, so what is below the root afterwards is below it in truth.
        let Ok(mut real) = fs::canonicalize(self.root.join(relative)).await else {
            return Found::Nothing;
        };
        if !real.starts_with(&*self.root) {
            return Found::Nothing;
        }
        if fs::metadata(&real).await.is_ok_and(|m| m.is_dir()) {
            if !path.ends_with('/') {
                return match fs::try_exists(real.join("index.html")).await {
                    Ok(true) => Found::Directory,
                    _ => Found::Nothing,
                };
            }
            match fs::canonicalize(real.join("index.html")).await {
                Ok(index) if index.starts_with(&*self.root) => real = index,
                _ => return Found::Nothing,
            }
        } else if path.ends_with('/') {
            return Found::Nothing;
        }
        if is_php(&real) {
            Found::Nothing
        } else {
            Found::File(real)
        }
    }
}

/// Is it source of PHP, or an editor's copy of it? That may hold passwords.
fn is_php(file: &Path) -> bool {
    let name = file.to_string_lossy().to_ascii_lowercase();
    let copies = ["~", ".bak", ".old", ".orig", ".save"];
    let original = copies.iter().find_map(|it| name.strip_suffix(it));
    let name = original.unwrap_or(&name);
    let name = name.trim_end_matches(|it: char| it.is_ascii_digit());
    name.ends_with(".php") || name.ends_with(".phtml")
}

enum Found {
    File(PathBuf),
    /// A directory asked for without the `/` that its pages' relative links need.
    Directory,
    /// A page asked for without `.html`. The client must ask again, because a route may have a password for the full name.
    Page,
    Nothing,
}

async fn answer(State(server): State<StaticServer>, request: Request) -> Response {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        let allowed = [(header::ALLOW, HeaderValue::from_static("GET, HEAD"))];
        return (StatusCode::METHOD_NOT_ALLOWED, allowed).into_response();
    }
    let uri = request.uri();
    let path = uri.path();
    let redirect = |status: StatusCode, ending: &str| {
        let query = uri.query().map(|q| format!("?{q}"));
        // `//host/` would be read as another host.
        let path = path.trim_start_matches('/');
        let to = format!("/{path}{ending}{}", query.unwrap_or_default());
        // As bytes: text would have to be ASCII.
        (status, [(header::LOCATION, to.into_bytes())]).into_response()
    };
    let served = match server.find_page(path, request.headers()).await {
        Found::File(file) => send(&file, request.method(), request.headers()).await,
        Found::Directory => return redirect(StatusCode::MOVED_PERMANENTLY, "/"),
        Found::Page => return redirect(StatusCode::FOUND, ".html"),
        Found::Nothing => return not_found(&server, request.method()).await,
    };
    match served {
        Ok(response) => response,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            not_found(&server, request.method()).await
        }
        Err(error) => {
            tracing::warn!(path, %error, "could not read a file");
            (
                StatusCode::INTERNAL_SERVER_ERROR,
                "this file cannot be read\n",
            )
                .into_response()
        }
    }
}

async fn not_found(server: &StaticServer, method: &Method) -> Response {
    if let Found::File(page) = server.find("/404.html").await
        && let Ok(response) = send(&page, method, &HeaderMap::new()).await
    {
        return (StatusCode::NOT_FOUND, response).into_response();
    }
    (StatusCode::NOT_FOUND, "Not Found\n").into_response()
}

async fn send(path: &Path, method: &Method, asked: &HeaderMap) -> io::Result<Response> {
    let mut file = File::open(path).await?;
    let metadata = file.metadata().await?;
    if !metadata.is_file() {
        return Err(io::ErrorKind::NotFound.into());
    }
    let size = metadata.len();
    let modified = metadata
        .modified()
        .ok()
        .and_then(|time| time.duration_since(UNIX_EPOCH).ok())
        .map_or(0, |since| since.as_nanos());
    // A slug's files have the time of its build, so all jobs of a release give the same tag.
    let etag = format!("\"{modified:x}-{size:x}\"");

    let mut headers = HeaderMap::new();
    headers.insert(header::CONTENT_TYPE, content_type(path));
    headers.insert(header::ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    if let Ok(etag) = HeaderValue::try_from(&etag) {
        headers.insert(header::ETAG, etag);
    }
    if has_tag(asked, &etag) {
        return Ok((StatusCode::NOT_MODIFIED, headers).into_response());
    }
    let (status, from, length) = match requested_range(asked, &etag, size) {
        Range::Whole => (StatusCode::OK, 0, size),
        Range::Part { first, last } => {
            let range = format!("bytes {first}-{last}/{size}");
            if let Ok(range) = HeaderValue::try_from(range) {
                headers.insert(header::CONTENT_RANGE, range);
            }
            (StatusCode::PARTIAL_CONTENT, first, last - first + 1)
        }
        Range::Impossible => {
            if let Ok(range) = HeaderValue::try_from(format!("bytes */{size}")) {
                headers.insert(header::CONTENT_RANGE, range);
            }
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, headers).into_response());
        }
    };
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(length));
    let body = if method == Method::HEAD {
        Body::empty()
    } else {
        file.seek(SeekFrom::Start(from)).await?;
        Body::from_stream(ReaderStream::with_capacity(file.take(length), 64 << 10).boxed())
    };
    Ok((status, headers, body).into_response())
}

fn has_tag(asked: &HeaderMap, etag: &str) -> bool {
    asked
        .get(header::IF_NONE_MATCH)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|tags| {
            tags.split(',')
                .map(|tag| tag.trim().trim_start_matches("W/"))
                .any(|tag| tag == etag || tag == "*")
        })
}

/// The path below the root that a request names; `None` for one that is not served.
fn decode(path: &str) -> Option<PathBuf> {
    let mut relative = PathBuf::new();
    for (index, segment) in path.split('/').filter(|s| !s.is_empty()).enumerate() {
        let name = percent_decode_str(segment).decode_utf8().ok()?;
        let is_known = index == 0 && name == ".well-known";
        if (name.starts_with('.') && !is_known) || name.contains(['/', '\0', '\\']) {
            return None;
        }
        relative.push(&*name);
    }
    Some(relative)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_path_leads_out_or_to_hidden_files() {
        for bad in [
            "/..",
            "/../etc/passwd",
            "/a/../../b",
            "/%2e%2e/x",
            "/a/%2e%2e%2fb",
            "/.git/config",
            "/a/.env",
            "/%00",
            "/a%2fb",
            "/%e4",
            "/a\\b",
            "/x/.well-known/y",
        ] {
            assert_eq!(decode(bad), None, "{bad} is served");
        }
        assert_eq!(decode("/"), Some(PathBuf::new()));
        assert_eq!(decode("//a//b.txt"), Some(PathBuf::from("a/b.txt")));
        assert_eq!(decode("/a%20b"), Some(PathBuf::from("a b")));
        assert_eq!(
            decode("/.well-known/x"),
            Some(PathBuf::from(".well-known/x"))
        );
    }
}
