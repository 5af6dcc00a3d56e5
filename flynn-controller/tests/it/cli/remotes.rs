//! What the deletion of an app does with git remotes.

use crate::world::World;

#[tokio::test]
async fn only_the_git_remotes_of_the_named_app_are_removed_with_it() {
    let mut world = World::with_hosts(0).await;
    let _controller = world.controller();
    let user = world.user().await;
    let git = async |args: &str| {
        let output = user.command("git").args(args.split(' ')).output().await;
        String::from_utf8(output.unwrap().stdout).unwrap()
    };
    git("init -q").await;
    user.says("create shop").await;
    user.says("create -r staging trial").await;
    git("remote add origin ssh://elsewhere/shop.git").await;
    git("remote set-url --push origin /trial.git").await;

    // Heroku's `-r` chooses the app. It must not delete another one here.
    let refused = user.flynn("destroy -r staging -y").await;
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    user.says("-a staging destroy -y").await;
    assert_eq!(git("remote").await, "flynn\norigin\n");
}
