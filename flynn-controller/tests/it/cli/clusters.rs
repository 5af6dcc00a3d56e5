//! Which cluster and which app a command works on. No command here gets as far as a controller.

use std::process::Stdio;

use super::{FLYNN, User};

/// Somebody with the default cluster `test` and these others. The git URL of each is `ssh://NAME`.
async fn user_with(others: &[&str]) -> User {
    let user = User::at("127.0.0.1:1");
    for name in ["test"].iter().chain(others) {
        let add = format!("cluster add -f {name} example.com key --git-url ssh://{name}");
        user.says(&add).await;
    }
    user
}

/// What is asked before a removal, with these options.
async fn question(user: &User, options: &str) -> String {
    let mut command = user.command(FLYNN);
    command.args(options.split(' ')).stdin(Stdio::null());
    let output = command.args(["user", "remove", "ann"]).output().await;
    String::from_utf8(output.unwrap().stderr).unwrap()
}

#[tokio::test]
async fn a_question_names_the_cluster_if_there_are_several() {
    let asked = question(&user_with(&[]).await, "-c test").await;
    assert!(asked.contains("Remove ann"), "{asked}");
    assert!(!asked.contains("On cluster"), "{asked}");
    let asked = question(&user_with(&["eu"]).await, "-c eu").await;
    assert!(asked.contains("On cluster eu: Remove ann"), "{asked}");
}
