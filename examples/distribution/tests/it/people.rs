//! People, on real routers, controllers and receivers.

use std::{fs, process::Command};

use anyhow::{Context as _, Result, ensure};

use crate::{
    Scenario,
    fixture::{Cluster, checked, eventually, make_key, says, web_app},
};

pub(crate) const SCENARIOS: &[Scenario] = scenarios! {
    Light: a_server_lets_an_admin_in_and_a_developer_pushes_until_removed,
};

fn a_server_lets_an_admin_in_and_a_developer_pushes_until_removed(cluster: &Cluster) -> Result<()> {
    let password = cluster.dir().join("password");
    fs::write(&password, "correct horse\n")?;
    let run = |mut command: Command| -> Result<String> {
        let output = checked(command.output()?, &format!("{command:?}"))?;
        Ok(String::from_utf8(output.stdout)?)
    };
    let types = |person: &str, line: &str| {
        let mut command = cluster.command("flynn");
        command
            .env("FLYNNRC", cluster.dir().join(format!("{person}.flynnrc")))
            .stdin(fs::File::open(&password)?)
            .args(line.split(' ').skip(1));
        run(command)
    };
    cluster.flynn(&["team", "create", "bakers"])?;
    let invitation = cluster.flynn(&["user", "invite", "bob", "developer", "--team", "bakers"])?;
    let (add, login) = invitation.trim().split_once('\n').context("two commands")?;
    types("bob", add)?;
    types("bob", login)?;
    let key = cluster.dir().join("bob");
    make_key(&key)?;
    types("bob", "flynn key add bob.pub")?;

    let repository = cluster.repository("bakery", &web_app("bread"))?;
    let push = || cluster.git_output(&repository, &["push", "flynn", "main"], &key);
    says(
        &String::from_utf8(push()?.stderr)?,
        &["app bakery does not exist"],
    )?;
    cluster.flynn(&["-a", "bakery", "team", "move", "bakers"])?;
    checked(push()?, "git push")?;
    says(&types("bob", "flynn -a bakery run echo crust")?, &["crust"])?;
    let apps = types("bob", "flynn apps")?;
    ensure!(apps.lines().count() == 2, "{apps}");

    // The second time, the account is there, and its password is lost.
    types("ann", add)?;
    for _ in 0..2 {
        let invite = cluster.flynn_host(0, &["invite", "ann"]);
        types("ann", run(invite)?.trim())?;
    }
    let audit = types("ann", "flynn audit --who bob")?;
    says(&audit, &["bob from 127.", "release: v1", "echo crust"])?;
    types("ann", "flynn user remove bob -y")?;
    cluster.commit(&repository, &[("more", "bread")])?;
    ensure!(!push()?.status.success() && types("bob", "flynn apps").is_err());
    eventually("the record to be in the controller's log", || {
        let log = types("ann", "flynn -a controller log --grep audit")?;
        says(&log, &["DELETE /accounts/bob"])
    })?;
    cluster.flynn(&["-a", "bakery", "delete", "-y"]).map(drop)
}
