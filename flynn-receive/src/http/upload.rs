//! `flynn deploy`: the request has an archive or names an image, and the response streams the output.

use std::{io, pin::pin, sync::Arc, time::Duration};

use axum::{
    Extension,
    body::Body,
    extract::{Path, State},
    response::{IntoResponse, Response},
};
use bytes::{Bytes, BytesMut};
use flynn_controller::model::{Place, Rights, Role};
use flynn_discovery::{
    http::{Failure, Json},
    one_line,
};
use flynn_host::attach::{Channel, Frame};
use futures::{Stream, StreamExt as _, stream};
use http::{HeaderMap, StatusCode, header};
use http_body_util::Limited;
use tempfile::TempDir;
use tokio::{
    sync::oneshot,
    time::{Instant, timeout_at},
};
use tokio_util::{
    io::{StreamReader, SyncIoBridge},
    sync::CancellationToken,
};

use super::Api;
use crate::{
    Console, Error, Result,
    deploy::Settings,
    git::MAX_PUSH_BYTES,
    push::UPLOAD_TIMEOUT,
    pusher::Pusher,
    registry::ImageSource,
    slug::{blocking, unpack},
};

/// Checks, before the large upload, that the app can be deployed now and that the body is a valid `flynn.toml`.
pub(super) async fn check(
    State(api): State<Arc<Api>>,
    Extension(pusher): Extension<Pusher>,
    Path(app): Path<String>,
    settings: String,
) -> Response {
    let turn = api.pushes.pipeline.turn(&app, &pusher).await;
    match turn.and_then(|_| Settings::parse(&settings)) {
        Ok(_) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => Failure::validation("", &one_line(&error)).into_response(),
    }
}

/// Deploys the archive in the body. The response is in frames of `flynn-attach/0`, as from a job: output, then the exit status.
pub(super) async fn deploy(
    State(api): State<Arc<Api>>,
    Extension(pusher): Extension<Pusher>,
    Path(app): Path<String>,
    body: Body,
) -> Response {
    // The turn comes first, so that an app has only one upload on the disk.
    let received = async {
        let turn = api.pushes.pipeline.turn(&app, &pusher).await?;
        let source = received(&api, &turn.app.id, &pusher, body).await?;
        Ok::<_, Error>((turn, source))
    };
    let (turn, source) = match received.await {
        Ok(received) => received,
        Err(error) => return Failure::validation("", &one_line(&error)).into_response(),
    };
    let pipeline = Arc::clone(&api.pushes.pipeline);
    answer(&api, |console, gone| async move {
        let source = source.path();
        let deployed = pipeline.deploy(&turn, source, None, &console, &gone);
        pipeline
            .while_allowed(&turn, &gone, deployed)
            .await?
            .map(drop)
    })
}

/// Deploys an image of another registry, or of this one. The answer is as that of [`deploy`].
pub(super) async fn deploy_image(
    State(api): State<Arc<Api>>,
    Extension(pusher): Extension<Pusher>,
    Extension(rights): Extension<Rights>,
    Path(app): Path<String>,
    headers: HeaderMap,
    Json(wanted): Json<ImageSource>,
) -> Response {
    let Some(registry) = api.registry.clone() else {
        return Failure::validation("", "this receiver keeps no images").into_response();
    };
    let host = headers
        .get(header::HOST)
        .and_then(|host| host.to_str().ok());
    // `git.DOMAIN` and `images.DOMAIN` both lead to this receiver.
    let domain = host.and_then(|host| host.strip_prefix("git."));
    let own = domain.and_then(|domain| {
        let own = wanted.image.strip_prefix(&format!("images.{domain}/"));
        own.map(str::to_owned)
    });
    let is_operator = rights.role_in(&Place::CLUSTER) >= Some(Role::Operator);
    let repositories = api.pushes.repositories.clone();
    let pipeline = Arc::clone(&api.pushes.pipeline);
    answer(&api, move |console, gone| async move {
        let turn = pipeline.turn(&app, &pusher).await?;
        let deployed = async {
            let image = match own {
                Some(own) => registry.own_image(&pusher, &own, &wanted.image).await?,
                None if is_operator => registry.pull(&turn.app, &wanted, &console, &gone).await?,
                None => {
                    let scratch = repositories.temporary("image")?;
                    registry
                        .pull_fenced(&turn.app, &wanted, scratch.path(), &console, &gone)
                        .await?
                }
            };
            pipeline.deploy_image(&turn, &image, &console, &gone).await
        };
        pipeline.while_allowed(&turn, &gone, deployed).await?
    })
}

/// Runs `work` in a task, and streams its output as the response.
fn answer<W>(
    api: &Arc<Api>,
    work: impl FnOnce(Console, CancellationToken) -> W + Send + 'static,
) -> Response
where
    W: Future<Output = Result<()>> + Send,
{
    let (console, written) = Console::new();
    let (end, ended) = oneshot::channel();
    let gone = api.closing.child_token();
    // Dropped with the answer, when the client has it all or has gone.
    let attended = gone.clone().drop_guard();
    api.tasks.spawn(async move {
        let mut work = pin!(work(console.clone(), gone.clone()));
        let result = match gone.run_until_cancelled(&mut work).await {
            Some(result) => result,
            None => {
                console.stop_waiting();
                work.await
            }
        };
        if let Err(error) = &result {
            console.line(format!(" !     {}", one_line(error))).await;
        }
        let _ = end.send(u32::from(result.is_err()));
    });
    let output = stream::unfold(written, async |mut written| {
        let bytes = written.recv().await?;
        Some((encoded(&Frame::Data(Channel::Stdout, bytes)), written))
    });
    let status = stream::once(async { encoded(&Frame::Exit(ended.await.unwrap_or(1))) });
    let answer = output.chain(status).map(io::Result::Ok).inspect(move |_| {
        let _ = &attended;
    });
    let kind = [(header::CONTENT_TYPE, "application/octet-stream")];
    (kind, Body::from_stream(answer)).into_response()
}

/// Unpacks the body. A body that is cut off anywhere is an error.
async fn received(api: &Api, app: &str, pusher: &Pusher, body: Body) -> Result<TempDir> {
    let parts = checked_parts(body, app.to_owned(), pusher.clone());
    let mut body = SyncIoBridge::new(StreamReader::new(parts.fuse().boxed()));
    let dir = api.pushes.repositories.scratch()?;
    let limits = api.pushes.source_limits;
    blocking(move || {
        unpack(&mut body, dir.path(), limits)?;
        // The archive may be complete without its last bytes.
        io::copy(&mut body, &mut io::sink()).map_err(Error::storage("receive the code"))?;
        Ok(dir)
    })
    .await
}

/// The [`limited`] parts of an upload, with an error once the pusher has lost the role.
fn checked_parts(
    body: Body,
    app: String,
    pusher: Pusher,
) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let mut checked = Instant::now();
    limited(body).then(move |part| {
        let due = (checked.elapsed() >= BETWEEN_ROLE_CHECKS).then(|| {
            checked = Instant::now();
            (app.clone(), pusher.clone())
        });
        async move {
            // A controller that is down ends no upload.
            if let Some((app, pusher)) = due
                && let Err(Error::Refused { why }) = pusher.check_role(&app).await
            {
                return Err(io::Error::other(why));
            }
            part
        }
    })
}

/// The parts of an upload, within the limits on its size and time.
fn limited(body: Body) -> impl Stream<Item = io::Result<Bytes>> + Send {
    let limit = usize::try_from(MAX_PUSH_BYTES).unwrap_or(usize::MAX);
    let parts = Body::new(Limited::new(body, limit)).into_data_stream();
    let deadline = Instant::now() + UPLOAD_TIMEOUT;
    stream::unfold(parts, move |mut parts| async move {
        let until = deadline.min(Instant::now() + UPLOAD_SILENCE);
        let part = match timeout_at(until, parts.next()).await {
            Ok(part) => part?.map_err(io::Error::other),
            Err(_) => Err(io::ErrorKind::TimedOut.into()),
        };
        Some((part, parts))
    })
}

fn encoded(frame: &Frame) -> Bytes {
    let mut bytes = BytesMut::new();
    frame.encode(&mut bytes);
    bytes.freeze()
}

/// How long an upload may pause. It holds the app's turn meanwhile.
const UPLOAD_SILENCE: Duration = Duration::from_secs(60);

/// How often the role of the pusher is checked during an upload.
const BETWEEN_ROLE_CHECKS: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use flynn_controller::http::Client;
    use flynn_discovery::http::Client as Http;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::TcpListener,
    };

    use super::*;

    #[tokio::test]
    async fn an_upload_ends_a_minute_after_its_account_was_removed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let _controller = tokio::spawn(async move {
            let (mut connection, _) = listener.accept().await.unwrap();
            connection.read_u8().await.unwrap();
            let refusal = b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 0\r\n\r\n";
            connection.write_all(refusal).await.unwrap();
            // It stays open until the test ends.
            connection
        });
        let pusher = Pusher {
            name: "bob".to_owned(),
            controller: Client::over(Http::new(vec![url]).unwrap()),
            may_set_limits: true,
        };
        let body = Body::from_stream(stream::iter(["a", "b"]).map(io::Result::Ok));
        let mut parts = checked_parts(body, "shop".to_owned(), pusher).boxed();
        parts.next().await.unwrap().unwrap();
        tokio::time::pause();
        tokio::time::advance(BETWEEN_ROLE_CHECKS).await;
        tokio::time::resume();
        let error = parts.next().await.unwrap().unwrap_err();
        assert!(error.to_string().contains("bob was removed"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_that_trickles_ends_after_an_hour() {
        let trickle = stream::iter(0..100).then(|_| async {
            tokio::time::sleep(Duration::from_secs(55)).await;
            io::Result::Ok(Bytes::from_static(b"x"))
        });
        let mut parts = limited(Body::from_stream(trickle)).boxed();
        for _ in 0..3600 / 55 {
            parts.next().await.unwrap().unwrap();
        }
        let error = parts.next().await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
