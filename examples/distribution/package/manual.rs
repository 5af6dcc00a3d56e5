//! Writes the man pages and the shell completions of the commands that people type: `flynn-manual DIRECTORY`, which stands for
//! `/usr/share`. `make package` runs it.

#[path = "../../../flynn-controller/src/cli/args.rs"]
mod flynn;
#[expect(dead_code, reason = "it is not run here")]
#[path = "../../../flynn-sdutil/src/main.rs"]
mod sdutil;

use std::{env, fs, path::PathBuf};

use anyhow::{Context as _, Result};
use clap::CommandFactory as _;
use clap_complete::Shell;
use flynn_discovery::discoverd;

fn main() -> Result<()> {
    let share = env::args_os().nth(1).map(PathBuf::from);
    let share = share.context("usage: flynn-manual DIRECTORY")?;
    for mut command in [
        flynn::Cli::command(),
        flynn_distribution::cli::command(),
        discoverd::Options::command(),
        sdutil::Cli::command(),
    ] {
        let pages = share.join("man/man1");
        fs::create_dir_all(&pages)?;
        clap_mangen::generate_to(command.clone(), pages)?;
        let name = command.get_name().to_owned();
        for (shell, dir) in [
            (Shell::Bash, "bash-completion/completions"),
            (Shell::Zsh, "zsh/vendor-completions"),
            (Shell::Fish, "fish/vendor_completions.d"),
        ] {
            let dir = share.join(dir);
            fs::create_dir_all(&dir)?;
            clap_complete::generate_to(shell, &mut command, &name, dir)?;
        }
    }
    Ok(())
}
