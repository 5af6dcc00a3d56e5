//! JSON bodies, with a size limit and the errors Flynn's clients know.

use std::{sync::Arc, time::Duration};

use axum::{
    body::Body,
    extract::{FromRequest, Request},
    response::{IntoResponse, Response},
};
use bytes::Bytes;
use http::{HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, LengthLimitError, Limited};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::Semaphore;

use super::Failure;

/// The largest JSON body a server reads.
pub const MAX_JSON_BYTES: usize = 1024 * 1024;

/// The most objects and lists in a body. In memory, a small object takes a hundred times its size.
const MAX_CONTAINERS: usize = 16_384;

/// With its feature `raw_value`, `serde_json` parses the string at this key as JSON, and counts the depth from zero again. So a small
/// body overflows the stack. Our programs do without that feature, but axum's default features turn it on.
const RAW_VALUE: &str = "$serde_json::private::RawValue";

/// How long a client may take to send a body.
pub const BODY_READ_TIMEOUT: Duration = Duration::from_secs(30);

/// A JSON body, in or out.
#[derive(Debug, Clone, Copy, Default)]
#[expect(
    clippy::exhaustive_structs,
    reason = "a transparent wrapper, matched by handlers"
)]
pub struct Json<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequest<S> for Json<T> {
    type Rejection = Failure;

    async fn from_request(request: Request, _: &S) -> Result<Self, Failure> {
        // Browsers send `text/plain; application/json` to other origins without asking them first.
        let is_json = request
            .headers()
            .get(header::CONTENT_TYPE)
            .and_then(|value| value.to_str().ok()?.split(';').next())
            .is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json"));
        if !is_json {
            return Err(Failure::validation(
                "",
                "Content-Type must be application/json",
            ));
        }
        let body = read_body(request.into_body(), MAX_JSON_BYTES).await?;
        parse(&body).map(Self)
    }
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Failure> {
    if containers(body) > MAX_CONTAINERS {
        let why = format!("The body must not have more than {MAX_CONTAINERS} objects and lists");
        return Err(Failure::validation("", &why));
    }
    if has_raw_value(body) {
        let why = format!("The body must not have the string {RAW_VALUE}");
        return Err(Failure::validation("", &why));
    }
    serde_json::from_slice(body).map_err(|e| {
        if e.is_data() {
            Failure::validation("", &e.to_string())
        } else {
            Failure::new(
                StatusCode::BAD_REQUEST,
                "syntax_error",
                "The provided JSON input is invalid",
            )
            .with_detail(serde_json::json!({ "cause": e.to_string() }))
        }
    })
}

/// Is [`RAW_VALUE`] among the strings of a JSON text, however it is escaped?
fn has_raw_value(json: &[u8]) -> bool {
    json.split(|byte| *byte == b'"')
        .filter(|text| text.starts_with(b"$") || text.starts_with(br"\u0024"))
        .filter_map(|text| serde_json::from_slice(&[b"\"", text, b"\""].concat()).ok())
        .any(|text: String| text == RAW_VALUE)
}

/// The number of objects and lists in a JSON text.
fn containers(json: &[u8]) -> usize {
    let (mut bytes, mut is_in_string, mut count) = (json.iter(), false, 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            b'{' | b'[' if !is_in_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Reads a whole request body of at most `limit` bytes, within [`BODY_READ_TIMEOUT`].
///
/// # Errors
///
/// 400 `request_body_too_big` over the limit, 400 when the client sends it wrongly, 408 when it does not come.
pub async fn read_body(body: Body, limit: usize) -> Result<Bytes, Failure> {
    let collected = tokio::time::timeout(BODY_READ_TIMEOUT, Limited::new(body, limit).collect())
        .await
        .map_err(|_| {
            Failure::new(
                StatusCode::REQUEST_TIMEOUT,
                "request_timeout",
                format!(
                    "the request body did not arrive within {} s: send it at once",
                    BODY_READ_TIMEOUT.as_secs()
                ),
            )
            .with_retry()
        })?;
    match collected {
        Ok(body) => Ok(body.to_bytes()),
        Err(e) if e.is::<LengthLimitError>() => Err(Failure::new(
            StatusCode::BAD_REQUEST,
            "request_body_too_big",
            format!("the request body is larger than {limit} bytes"),
        )),
        Err(e) => Err(Failure::validation(
            "",
            &format!(
                "the request body could not be read ({}): check its length or chunks",
                super::client_error::root_cause(&*e)
            ),
        )),
    }
}

/// Bounds the requests that wait for their bodies before the caller is known.
///
/// Anybody can begin one, and so could take all connections that a router may have to a server. Clones share the bound.
#[derive(Debug, Clone)]
pub struct SlowBodies(Arc<Semaphore>);

impl Default for SlowBodies {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(Self::MAX)))
    }
}

impl SlowBodies {
    const MAX: usize = 64;
    const SHORT_WAIT: Duration = Duration::from_millis(100);

    /// Waits for `reading`: to its end for 64 requests at a time, and for 100 ms for all others.
    ///
    /// # Errors
    ///
    /// 503 when the 100 ms are over.
    pub async fn wait<T>(&self, reading: impl Future<Output = T>) -> Result<T, Failure> {
        let permit = self.0.try_acquire();
        if permit.is_ok() {
            return Ok(reading.await);
        }
        let read = tokio::time::timeout(Self::SHORT_WAIT, reading).await;
        read.map_err(|_| Failure::unavailable("too many slow requests are under way: try again"))
    }
}

impl<T: Serialize> IntoResponse for Json<T> {
    fn into_response(self) -> Response {
        match serde_json::to_vec(&self.0) {
            Ok(body) => {
                let json = HeaderValue::from_static("application/json");
                ([(header::CONTENT_TYPE, json)], body).into_response()
            }
            Err(e) => Failure::unknown(&e).into_response(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    async fn read(content_type: &str, body: Body) -> Result<BTreeMap<String, u8>, Failure> {
        let request = Request::builder()
            .header("content-type", content_type)
            .body(body)
            .unwrap();
        Json::from_request(request, &()).await.map(|Json(map)| map)
    }

    #[tokio::test]
    async fn bad_bodies_have_the_codes_clients_know() {
        let json = "application/json; charset=utf-8";
        assert_eq!(read(json, Body::from(r#"{"a":1}"#)).await.unwrap()["a"], 1);

        let failure = read("text/plain; application/json", Body::from("{}"))
            .await
            .unwrap_err();
        assert_eq!(failure.message, "Content-Type must be application/json");
        assert_eq!(failure.code, "validation_error");

        let failure = read(json, Body::from("{")).await.unwrap_err();
        assert_eq!(failure.message, "The provided JSON input is invalid");
        assert_eq!(failure.code, "syntax_error");

        let failure = read(json, Body::from(r#"{"a":"b"}"#)).await.unwrap_err();
        assert_eq!(failure.code, "validation_error");

        let big = Body::from(vec![b' '; MAX_JSON_BYTES + 1]);
        assert_eq!(
            read(json, big).await.unwrap_err().code,
            "request_body_too_big"
        );
    }

    #[test]
    fn a_body_of_countless_small_objects_is_refused_before_they_are_built() {
        for small in [r#"{"":0}"#, "[0]"] {
            let many = format!(r#"["\\",{}]"#, [small].repeat(20_000).join(","));
            let failure = parse::<serde_json::Value>(many.as_bytes()).err();
            assert!(failure.is_some_and(|it| it.message.contains("objects and lists")));
        }
        let text = format!(r#""\"{}""#, "{".repeat(20_000));
        parse::<String>(text.as_bytes()).unwrap();
    }

    #[test]
    fn a_body_that_hides_its_depth_in_strings_is_refused() {
        for dollar in ["$", r"\u0024"] {
            let body = format!(r#"{{"{dollar}serde_json::private::\u0052awValue":"[1]"}}"#);
            parse::<serde_json::Value>(body.as_bytes()).unwrap_err();
        }
        parse::<String>(br#""$PORT""#).unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_few_slow_bodies_are_waited_for() {
        let slow = SlowBodies::default();
        let late = |_| slow.wait(tokio::time::sleep(Duration::from_secs(1)));
        let read = futures::future::join_all((0..SlowBodies::MAX + 5).map(late)).await;
        assert_eq!(read.iter().flatten().count(), SlowBodies::MAX);
        late(0).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_body_that_never_comes_is_not_waited_for() {
        let never = Body::from_stream(futures::stream::pending::<Result<Bytes, std::io::Error>>());
        let failure = read("application/json", never).await.unwrap_err();
        assert_eq!(failure.status, StatusCode::REQUEST_TIMEOUT);
    }
}
