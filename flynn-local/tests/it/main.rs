//! The platform as a user's test sees it.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]

mod apps;
mod ending;

use flynn_local::Flynn;

/// A server that answers `/` with this text, after the shell has expanded it.
fn serving(text: &str) -> [String; 3] {
    let script = format!(
        "printf %s \"{text}\" > index.html; echo started; exec python3 -m http.server -b 127.0.0.1 $PORT"
    );
    ["sh".to_owned(), "-c".to_owned(), script]
}

async fn start(hosts: usize) -> Flynn {
    Flynn::local().hosts(hosts).start().await.unwrap()
}
