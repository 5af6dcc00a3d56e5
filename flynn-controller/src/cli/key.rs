//! key add, list, remove.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, bail, ensure};

use super::{
    args::people::KeyCommand,
    context::Context,
    output::{ago, note},
};
use crate::model::Key;

pub(super) async fn run(context: &Context, command: Option<KeyCommand>) -> Result<()> {
    let client = context.client()?;
    match command.unwrap_or(KeyCommand::List) {
        KeyCommand::Add { file } => {
            let file = file.map_or_else(default_key, Ok)?;
            let key = fs::read_to_string(&file)
                .with_context(|| format!("{} cannot be read", file.display()))?;
            check(&file, &key)?;
            let key = client
                .add_key(key.trim())
                .await
                .with_context(|| format!("{} was not accepted", file.display()))?;
            context
                .format
                .print(&key, |key| format!("Added the key {}.", name_of(key)))
        }
        KeyCommand::List => {
            let keys = client.keys().await?;
            context.list(&keys, ["KEY", "ADDED", "ACCOUNT"], |key| {
                let name = name_of(key).to_owned();
                [name, ago(key.created_at), key.account.clone()]
            })
        }
        KeyCommand::Remove { key: named } => {
            let mut keys = client.keys().await?;
            keys.retain(|key| key.id == named || name_of(key) == named);
            let [key] = &keys[..] else {
                bail!(
                    "{} keys are called {named}; `flynn key --json` lists all with their ids",
                    keys.len()
                )
            };
            client.delete_key(&key.id).await?;
            note(&format!("Revoked the key {named}."));
            Ok(())
        }
    }
}

/// Refuses what is no public key before anything is sent: a private key must not leave the machine.
fn check(file: &Path, text: &str) -> Result<()> {
    let file = file.display();
    ensure!(
        !text.contains("PRIVATE KEY"),
        "{file} is a private key, and was not sent. Add the public one: `flynn key add {file}.pub`"
    );
    Key::parse(text).with_context(|| format!("{file} is no public key, and was not sent"))?;
    Ok(())
}

/// What people call a key: the comment in its file, if there is one.
fn name_of(key: &Key) -> &str {
    if key.comment.is_empty() {
        &key.id
    } else {
        &key.comment
    }
}

fn default_key() -> Result<PathBuf> {
    let home = env::var_os("HOME").context("HOME is not set: name the key's file")?;
    let dir = PathBuf::from(home).join(".ssh");
    ["id_ed25519.pub", "id_ecdsa.pub", "id_rsa.pub"]
        .iter()
        .map(|name| dir.join(name))
        .find(|path| path.exists())
        .with_context(|| format!("there is no public key in {}: make one with `ssh-keygen -t ed25519`, or name its file", dir.display()))
}
