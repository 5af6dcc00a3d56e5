//! How a command ends when nobody reads its output.

use std::{
    net::Shutdown,
    os::{fd::OwnedFd, unix::net::UnixStream},
};

use super::{FLYNN, User};

#[tokio::test]
async fn a_command_whose_reader_has_gone_does_not_report_success() {
    let user = User::at("127.0.0.1:1");
    // Not a pipe: a child of another test could hold its reading end for a moment.
    let (output, _reader) = UnixStream::pair().unwrap();
    output.shutdown(Shutdown::Write).unwrap();
    let mut flynn = user.command(FLYNN);
    flynn.arg("version").stdout(OwnedFd::from(output));
    assert_eq!(flynn.status().await.unwrap().code(), Some(141));
}
