//! Directories that are sent as archives, as `flynn deploy` does.

use std::{fs, path::Path};

use flynn_controller::{
    http::attach::{self, FromJob},
    model::Role,
};
use flynn_discovery::http::{Client as Http, Secret};
use futures::TryStreamExt as _;
use http::{HeaderMap, Method};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_util::io::StreamReader;

use crate::{
    interruptions::Slow,
    process::PATIENCE,
    roles::person,
    tiny::Tiny,
    town::{ALICE, eventually},
};

/// The developer's files, packed as the command packs them.
pub(crate) async fn archive(dir: &Path) -> Vec<u8> {
    let mut tar = tokio::process::Command::new("tar");
    tar.args(["-cz", "--exclude=.git", "."]).current_dir(dir);
    tar.output().await.unwrap().stdout
}

/// Sends an archive; what is answered.
async fn send(tiny: &Tiny, app: &str, archive: Vec<u8>) -> impl AsyncRead + Unpin {
    let url = format!("http://{}", tiny.checkout.http);
    let http = Http::new(vec![url]).unwrap().with_key(Secret::new(ALICE));
    let path = format!("/apps/{app}/deploy");
    let answer = http.bytes(Method::POST, &path, HeaderMap::new(), archive);
    let body = axum::body::Body::new(answer.await.unwrap().into_body());
    StreamReader::new(body.into_data_stream().map_err(std::io::Error::other))
}

/// The exit status, and what was shown.
async fn deploy(tiny: &Tiny, app: &str, archive: Vec<u8>) -> (u32, String) {
    let mut answer = send(tiny, app, archive).await;
    let mut shown = Vec::new();
    let reading = async {
        loop {
            match attach::read(&mut answer).await.unwrap() {
                Some(FromJob::Stdout(bytes)) => shown.extend_from_slice(&bytes),
                Some(FromJob::Exit(status)) => return status,
                other => panic!("{other:?}"),
            }
        }
    };
    let status = timeout(PATIENCE, reading).await.unwrap();
    (status, String::from_utf8(shown).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_directory_is_deployed_without_git() {
    let tiny = Tiny::new().await;
    let (status, shown) = deploy(&tiny, "tiny", archive(&tiny.checkout.dir).await).await;
    assert_eq!(status, 0, "{shown}");
    assert!(shown.contains("=====> Application deployed"), "{shown}");
    tiny.answers("version 1 setting None").await;
    assert_eq!(tiny.release().await.unwrap().created_by, "alice");

    tiny.checkout.file("Procfile", "\n");
    let (status, shown) = deploy(&tiny, "tiny", archive(&tiny.checkout.dir).await).await;
    assert_eq!(status, 1);
    assert!(
        shown.ends_with(
            " !     Procfile has no process type; write a line such as `web: ./server`\n"
        ),
        "{shown}"
    );
    tiny.answers("version 1 setting None").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_wrong_is_said_before_anything_large_is_sent() {
    let tiny = Tiny::new().await;
    let url = format!("http://{}", tiny.checkout.http);
    let http = Http::new(vec![url]).unwrap().with_key(Secret::new(ALICE));
    let check = async |app: &str, settings: &'static str| {
        let path = format!("/apps/{app}/check");
        let answer = http.bytes(Method::POST, &path, HeaderMap::new(), settings);
        answer
            .await
            .map_or_else(|e| e.to_string(), |_| String::new())
    };
    assert_eq!(check("tiny", "[scale]\nweb = 2\n").await, "");
    let why = check("tiny", "rout = []\n").await;
    assert!(why.contains("rout") && why.contains("route"), "{why}");
    let why = check("nothing", "").await;
    assert!(why.contains("app nothing does not exist"), "{why}");
}

/// Sends so much of a request's body and no more; what is answered.
pub(crate) async fn cut_off(tiny: &Tiny, path: &str, body: &[u8], end: usize) -> String {
    let mut stream = TcpStream::connect(tiny.checkout.http).await.unwrap();
    let head = format!(
        "POST {path} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {ALICE}\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).await.unwrap();
    stream.write_all(&body[..end]).await.unwrap();
    // The receiver hears that this is all, and may answer.
    stream.shutdown().await.unwrap();
    let mut answer = Vec::new();
    let read = timeout(PATIENCE, stream.read_to_end(&mut answer));
    let _ = read.await.unwrap();
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_is_cut_off_at_any_byte_leaves_nothing() {
    let tiny = Tiny::new().await;
    let archive = archive(&tiny.checkout.dir).await;
    let length = archive.len();
    for end in (0..length).filter(|end| end % 7 == 0 || end + 20 > length) {
        let answer = cut_off(&tiny, "/apps/tiny/deploy", &archive, end).await;
        assert!(!answer.contains(" 200 "), "{end} of {length}: {answer}");
    }
    let scratch = tiny.town.dir.path().join("receiver/scratch");
    eventually("nothing is left", async || {
        fs::read_dir(&scratch).unwrap().next().is_none()
    })
    .await;
    assert!(tiny.release().await.is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_goes_away_stops_the_build_of_an_upload() {
    let slow = Slow::new().await;
    let files = archive(&slow.tiny.checkout.dir).await;
    let answer = send(&slow.tiny, "tiny", files).await;
    assert!(slow.is_running().await);
    drop(answer);
    eventually("the build is stopped", async || !slow.is_running().await).await;
    assert!(slow.tiny.release().await.is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_that_outlives_its_account_is_not_built() {
    let mut tiny = Tiny::new().await;
    let token = person(&mut tiny, "bob", Role::Developer, "tiny").await;
    let files = archive(&tiny.checkout.dir).await;
    let head = format!(
        "POST /apps/tiny/deploy HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {token}\r\n\
         Content-Length: {}\r\nExpect: 100-continue\r\nConnection: close\r\n\r\n",
        files.len()
    );
    let mut stream = TcpStream::connect(tiny.checkout.http).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut go_on = *b"HTTP/1.1 ??? Continue\r\n\r\n";
    stream.read_exact(&mut go_on).await.unwrap();
    assert!(go_on.starts_with(b"HTTP/1.1 100"));
    tiny.town.client.delete_account("bob").await.unwrap();
    stream.write_all(&files).await.unwrap();
    let mut answer = Vec::new();
    let read = timeout(PATIENCE, stream.read_to_end(&mut answer));
    read.await.unwrap().unwrap();
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.contains("bob was removed"), "{answer}");
    assert!(tiny.release().await.is_none());
}
