//! A shell in a job that runs, or in a new one-off job. A WebSocket carries it: bytes are input and output, text is the size.

use askama::Template;
use axum::{
    extract::{Query, Request},
    http::{HeaderValue, header},
    response::{IntoResponse, Response},
};
use flynn_controller::{
    http::{
        Upgraded,
        attach::{self, FromJob},
    },
    model::{App, Env, NewExec, NewJob},
};
use flynn_discovery::http::{KEEP_ALIVE, accept_upgrade};
use futures::{SinkExt as _, StreamExt as _, TryStreamExt as _, stream};
use serde::Deserialize;
use tokio::{io::AsyncWriteExt as _, time::timeout};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::derive_accept_key,
        protocol::{Role, WebSocketConfig},
    },
};

use super::{app::current, page};
use crate::{
    guard::TERMINAL_POLICY,
    person::{OnApp, Person},
    problem::{Answer, Problem},
};

#[derive(Template)]
#[template(path = "terminal.html")]
struct Terminal {
    me: Person,
    app: App,
    job: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Which {
    /// Empty for a new job.
    job: String,
    rows: u16,
    columns: u16,
}

pub(super) async fn show(OnApp(me, app): OnApp, Query(which): Query<Which>) -> impl IntoResponse {
    let policy = [(header::CONTENT_SECURITY_POLICY, TERMINAL_POLICY)];
    (
        policy,
        page(&Terminal {
            me,
            app,
            job: which.job,
        }),
    )
}

pub(super) async fn connect(
    OnApp(me, app): OnApp,
    Query(which): Query<Which>,
    request: Request,
) -> Answer<Response> {
    let no_socket = || Problem::invalid("this address is for a WebSocket");
    let key = request.headers().get(header::SEC_WEBSOCKET_KEY);
    let accept = derive_accept_key(key.ok_or_else(no_socket)?.as_bytes());
    let accept = HeaderValue::try_from(accept).map_err(Problem::invalid)?;
    let (mut response, _, pending) =
        accept_upgrade(request, "websocket").map_err(|_| no_socket())?;
    response
        .headers_mut()
        .insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    let open = me.open_stream()?;
    // It ends with either connection. The controller ends its own when the person loses their rights.
    tokio::spawn(async move {
        let _while_open = open;
        let Ok(browser) = pending.connected().await else {
            return;
        };
        let limit = Some(MAX_MESSAGE_BYTES);
        let config = WebSocketConfig::default()
            .max_message_size(limit)
            .max_frame_size(limit);
        let mut browser =
            WebSocketStream::from_raw_socket(browser, Role::Server, Some(config)).await;
        // A page cannot read why a WebSocket is refused, so the outcome is its last message.
        let outcome = match start(&me, &app, &which).await {
            Ok(job) => relay(&mut browser, job).await,
            Err(problem) => Err(anyhow::anyhow!(problem.into_sentence())),
        };
        let outcome = outcome.unwrap_or_else(|error| error.to_string());
        let goodbye = async {
            browser.send(Message::text(outcome)).await?;
            browser.close(None).await
        };
        let _ = timeout(KEEP_ALIVE, goodbye).await;
    });
    Ok(response)
}

async fn start(me: &Person, app: &App, which: &Which) -> Answer<Upgraded> {
    let env = Env::from([("TERM", "xterm-256color")]);
    let (lines, columns) = (which.rows, which.columns);
    if !which.job.is_empty() {
        let command = NewExec {
            args: NewExec::shell(),
            env,
            tty: true,
            lines,
            columns,
        };
        return Ok(me.client.exec(&app.id, &which.job, &command).await?);
    }
    let release = me.client.release_of(&app.id, current(app)?).await?;
    let job = NewJob {
        env,
        tty: true,
        lines,
        columns,
        disable_log: true,
        ..NewJob::of(&release, NewExec::shell())
    };
    Ok(me.client.run_attached(&app.id, &job).await?)
}

/// Passes bytes both ways; returns how the shell ended.
async fn relay(browser: &mut WebSocketStream<Upgraded>, job: Upgraded) -> anyhow::Result<String> {
    let (mut to_browser, mut from_browser) = browser.split();
    let (from_job, mut to_job) = tokio::io::split(job);
    let output = async {
        // As a stream, a read that the timeout interrupts goes on afterwards.
        let frames = stream::try_unfold(from_job, async |mut job| {
            anyhow::Ok(attach::read(&mut job).await?.map(|frame| (frame, job)))
        });
        let mut frames = std::pin::pin!(frames);
        loop {
            let message = match timeout(KEEP_ALIVE, frames.try_next()).await {
                // Proxies close quiet connections, and a browser that is gone is only noticed by writing.
                Err(_) => Message::Ping(Default::default()),
                Ok(frame) => match frame? {
                    Some(FromJob::Stdout(bytes) | FromJob::Stderr(bytes)) => Message::Binary(bytes),
                    Some(FromJob::Exit(status)) => {
                        return Ok(format!("The shell ended with status {status}."));
                    }
                    Some(FromJob::Error(why)) => return Ok(why),
                    _ => return Ok("The connection to the job broke.".to_owned()),
                },
            };
            to_browser.send(message).await?;
        }
    };
    let input = async {
        while let Some(message) = from_browser.try_next().await? {
            let frame = match message {
                Message::Binary(bytes) => attach::stdin(&bytes),
                Message::Text(size) => {
                    let (rows, columns) = serde_json::from_str(&size)?;
                    attach::resize(rows, columns)
                }
                _ => continue,
            };
            to_job.write_all(&frame).await?;
        }
        Ok(String::new())
    };
    tokio::select! {
        ended = output => ended,
        ended = input => ended,
    }
}

/// The most that can be pasted at once.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
