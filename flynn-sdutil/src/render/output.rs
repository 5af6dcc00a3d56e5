//! The file that is written, and the commands that check and reload it.

use std::{
    ffi::OsString,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::{process::Command, time::timeout};

use crate::{Error, Result};

/// A file that is replaced whole.
#[derive(Debug)]
pub(crate) struct Output {
    path: PathBuf,
    /// The new text, until it replaces the old one; it stays when it is refused.
    new: PathBuf,
}

impl Output {
    pub(crate) fn new(path: &Path) -> Result<Self> {
        // The file that a link leads to is replaced, and not the link.
        let path = fs::canonicalize(path)
            .or_else(|_| std::path::absolute(path))
            .map_err(system("find the output"))?;
        let Some(name) = path.file_name() else {
            return Err(Error::Usage {
                what: format!("output {}", path.display()),
                why: "name a file".to_owned(),
            });
        };
        let mut hidden = OsString::from(".");
        hidden.push(name);
        hidden.push(".new");
        let new = path.with_file_name(hidden);
        Ok(Self { path, new })
    }

    /// What the file holds; `None` if there is none, or not of text.
    pub(crate) fn text(&self) -> Option<String> {
        fs::read_to_string(&self.path).ok()
    }

    /// Writes the new text, lets `check` judge it, and replaces the file with it.
    pub(crate) async fn install(&self, text: &str, check: Option<&str>) -> Result<()> {
        self.write(text).map_err(system("write the new file"))?;
        if let Some(check) = check
            && let Err(why) = run(check, &self.new)
                .await
                .map_err(system("run the check"))?
        {
            return Err(Error::Refused {
                output: self.path.clone(),
                new: self.new.clone(),
                why,
            });
        }
        let replace = || {
            fs::rename(&self.new, &self.path)?;
            self.path
                .parent()
                .map_or(Ok(()), |dir| File::open(dir)?.sync_all())
        };
        replace().map_err(system("replace the output"))
    }

    /// Runs the command that makes a program read the file.
    pub(crate) async fn reload(&self, command: &str) -> Result<()> {
        let ended = run(command, &self.path).await;
        let ended = ended.map_err(system("run the reload"))?;
        ended.map_err(|why| Error::Reload {
            output: self.path.clone(),
            why,
        })
    }

    /// The new file has the old one's mode and owner before it has any text.
    fn write(&self, text: &str) -> io::Result<()> {
        if let Err(error) = fs::remove_file(&self.new)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(error);
        }
        let old = fs::metadata(&self.path).ok();
        let mode = if old.is_some() { 0o600 } else { 0o666 };
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&self.new)?;
        if let Some(old) = old {
            let new = file.metadata()?;
            if (new.uid(), new.gid()) != (old.uid(), old.gid()) {
                fchown(&file, Some(old.uid()), Some(old.gid()))?;
            }
            file.set_permissions(fs::Permissions::from_mode(old.mode() & 0o7777))?;
        }
        file.write_all(text.as_bytes())?;
        file.sync_all()
    }
}

/// Runs a shell command that finds `file` in `$FILE`; the inner error says how it failed.
async fn run(command: &str, file: &Path) -> io::Result<Result<(), String>> {
    let mut child = Command::new("/bin/sh")
        .args(["-c", command])
        .env("FILE", file)
        .stdin(Stdio::null())
        .spawn()?;
    match timeout(LIMIT, child.wait()).await {
        Ok(status) => match status? {
            status if status.success() => Ok(Ok(())),
            status => Ok(Err(status.to_string())),
        },
        Err(_) => {
            child.kill().await?;
            Ok(Err(format!("no end within {} s", LIMIT.as_secs())))
        }
    }
}

/// How long a command may take.
const LIMIT: Duration = Duration::from_secs(30);

fn system(operation: &'static str) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::System { operation, source }
}
