//! What the deletion of an app does with git remotes.

use crate::world::World;

#[tokio::test]
async fn a_deletion_takes_no_remote_as_an_option_and_leaves_the_choice_of_the_app_as_it_was() {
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

    // Heroku's `-r` chooses the app. It must not delete another one here.
    let refused = user.flynn("destroy -r staging -y").await;
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    user.says("-a staging destroy -y").await;
    assert_eq!(git("remote").await, "flynn\nstaging\n");
}
