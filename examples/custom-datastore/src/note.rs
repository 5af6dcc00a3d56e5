//! A database that holds one line of text. It knows how to lead and how to follow; the framework decides when.
//!
//! Real kinds start a server program. This one is its own server, on the loopback and without passwords:
//!
//! ```text
//! GET                    → TEXT
//! SET TEXT               → OK, when the sync has it, too
//! PULL ID POSITION TEXT  → POSITION TEXT     a copy says what it has on disk, and gets the newest
//! ```

use std::{
    collections::BTreeMap,
    fs::{self, File},
    future::pending,
    io,
    net::SocketAddr,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use flynn_appliance::{
    Datastore, Error, Link, Position, Result, Stop,
    cluster::{Peer, Writes},
    identity,
};
use flynn_discovery::InstanceId;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::Mutex,
    task::JoinSet,
    time::{sleep, timeout},
};

#[derive(Debug)]
pub(crate) struct Note {
    id: InstanceId,
    addr: SocketAddr,
    file: PathBuf,
    server: Arc<Mutex<Server>>,
    /// They end when this is dropped.
    _tasks: JoinSet<()>,
}

#[derive(Debug, Default)]
struct Server {
    file: PathBuf,
    position: Position,
    text: String,
    mode: Mode,
    /// The position that each copy has on its disk.
    followers: BTreeMap<InstanceId, Position>,
    /// The note that each copy was sent last.
    sent: BTreeMap<InstanceId, String>,
    is_attached: bool,
}

#[derive(Debug, Clone, Default, PartialEq)]
enum Mode {
    #[default]
    Stopped,
    Leads(Writes),
    Follows(String),
}

#[async_trait]
impl Datastore for Note {
    fn protocol(&self) -> &'static str {
        "note"
    }

    fn id(&self) -> &InstanceId {
        &self.id
    }

    fn addr(&self) -> SocketAddr {
        self.addr
    }

    fn has_data(&self) -> bool {
        self.file.exists()
    }

    /// Without a file, the note is empty.
    async fn create(&self) -> Result<()> {
        Ok(())
    }

    async fn lead(&self, writes: &Writes) -> Result<()> {
        self.switch(Mode::Leads(writes.clone())).await
    }

    async fn follow(&self, upstream: &Peer, _is_sync: bool) -> Result<()> {
        self.switch(Mode::Follows(upstream.addr.clone())).await
    }

    /// The note was read when it was opened, so nothing is left that could fail.
    async fn stand_by(&self) -> Result<()> {
        self.switch(Mode::Stopped).await
    }

    /// Forgets everything: the first pull brings the whole note.
    async fn copy(&self, _primary: &Peer, _anew: bool) -> Result<()> {
        self.switch(Mode::Stopped).await?;
        self.server.lock().await.save(0, "")
    }

    async fn link(&self) -> Result<Link> {
        let server = self.server.lock().await;
        Ok(match server.mode {
            Mode::Leads(_) => Link::Leads {
                position: server.position,
                followers: server.followers.clone(),
            },
            _ => Link::Follows {
                is_attached: server.is_attached,
            },
        })
    }

    /// The server is part of this process, and never ends by itself.
    async fn ended(&self) {
        pending::<()>().await;
    }

    async fn stop(&self, _stop: Stop) -> Result<()> {
        self.switch(Mode::Stopped).await
    }
}

impl Note {
    pub(crate) async fn open(dir: PathBuf) -> anyhow::Result<Self> {
        let (id, file) = (identity(&dir)?, dir.join("note"));
        let mut server = Server {
            file: file.clone(),
            ..Server::default()
        };
        if file.exists() {
            (server.position, server.text) = parse(&fs::read_to_string(&file)?)?;
        }
        let server = Arc::new(Mutex::new(server));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let addr = listener.local_addr()?;
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(listener, Arc::clone(&server)));
        tasks.spawn(pull(id.clone(), Arc::clone(&server)));
        Ok(Self {
            id,
            addr,
            file,
            server,
            _tasks: tasks,
        })
    }

    async fn switch(&self, mode: Mode) -> Result<()> {
        let mut server = self.server.lock().await;
        server.mode = mode;
        server.followers.clear();
        server.sent.clear();
        server.is_attached = false;
        Ok(())
    }
}

impl Server {
    fn note(&self) -> String {
        format!("{} {}", self.position, self.text)
    }

    fn save(&mut self, position: Position, text: &str) -> Result<()> {
        let new = self.file.with_extension("new");
        let write = || {
            fs::write(&new, format!("{position} {text}"))?;
            File::open(&new)?.sync_all()?;
            fs::rename(&new, &self.file)?;
            File::open(self.file.with_file_name("."))?.sync_all()
        };
        write().map_err(|source| Error::File { path: new, source })?;
        (self.position, self.text) = (position, text.to_owned());
        Ok(())
    }
}

async fn serve(listener: TcpListener, server: Arc<Mutex<Server>>) {
    while let Ok((mut client, _)) = listener.accept().await {
        let server = Arc::clone(&server);
        tokio::spawn(timeout(DEADLINE, async move {
            let answer = answer(&read(&mut client).await?, &server).await?;
            anyhow::Ok(client.write_all(answer.as_bytes()).await?)
        }));
    }
}

async fn answer(request: &str, shared: &Mutex<Server>) -> anyhow::Result<String> {
    let (verb, rest) = request.split_once(' ').unwrap_or((request, ""));
    let mut server = shared.lock().await;
    match (verb, &server.mode) {
        ("GET", Mode::Leads(_)) => Ok(server.text.clone()),
        ("PULL", Mode::Leads(_) | Mode::Follows(_)) => {
            let (id, its_note) = rest.split_once(' ').context("no position")?;
            let (id, note) = (InstanceId::parse(id)?, server.note());
            // At the same position, a copy may have the write of an earlier primary.
            if server.sent.insert(id.clone(), note.clone()).as_deref() == Some(its_note) {
                server.followers.insert(id, parse(its_note)?.0);
            }
            Ok(note)
        }
        ("SET", Mode::Leads(Writes::With(_) | Writes::Alone)) => {
            let position = server.position + 1;
            server.save(position, rest)?;
            drop(server);
            while !is_safe(&*shared.lock().await, position)? {
                sleep(PAUSE).await;
            }
            Ok("OK".to_owned())
        }
        _ => bail!("{verb} is refused"),
    }
}

/// May the write at `position` be acknowledged? Every kind must keep this rule.
fn is_safe(server: &Server, position: Position) -> anyhow::Result<bool> {
    match &server.mode {
        Mode::Leads(Writes::Alone) => Ok(true),
        Mode::Leads(Writes::With(sync)) => Ok(server.followers.get(sync) >= Some(&position)),
        _ => bail!("this server takes no writes any more"),
    }
}

async fn pull(id: InstanceId, server: Arc<Mutex<Server>>) {
    loop {
        sleep(PAUSE).await;
        // Held throughout, so that a promoted server confirms nothing more to its old primary.
        let mut server = server.lock().await;
        if let Mode::Follows(upstream) = server.mode.clone() {
            let pulled = ask(&upstream, &format!("PULL {id} {}", server.note())).await;
            server.is_attached = pulled.is_ok_and(|note| {
                note == server.note()
                    || parse(&note).is_ok_and(|(at, text)| server.save(at, &text).is_ok())
            });
        }
    }
}

/// Sends one request. A refusal is an empty answer.
pub(crate) async fn ask(addr: &str, request: &str) -> anyhow::Result<String> {
    let asking = async {
        let mut server = TcpStream::connect(addr).await?;
        server.write_all(request.as_bytes()).await?;
        server.shutdown().await?;
        read(&mut server).await
    };
    Ok(timeout(DEADLINE, asking).await??)
}

async fn read(from: &mut TcpStream) -> io::Result<String> {
    let mut text = String::new();
    from.take(MAX_BYTES).read_to_string(&mut text).await?;
    Ok(text)
}

fn parse(line: &str) -> anyhow::Result<(Position, String)> {
    let (position, text) = line.split_once(' ').context("no position")?;
    Ok((position.parse()?, text.to_owned()))
}

const PAUSE: Duration = Duration::from_millis(10);
const DEADLINE: Duration = Duration::from_secs(2);
const MAX_BYTES: u64 = 1 << 20;

#[tokio::test]
async fn a_copy_confirms_no_write_with_another_one_at_the_same_position() -> anyhow::Result<()> {
    let dirs = [tempfile::tempdir()?, tempfile::tempdir()?];
    let primary = Note::open(dirs[0].path().to_owned()).await?;
    let copy = Note::open(dirs[1].path().to_owned()).await?;
    copy.server.lock().await.save(1, "never acknowledged")?;
    primary.lead(&Writes::With(copy.id.clone())).await?;
    copy.switch(Mode::Follows(primary.addr.to_string())).await?;
    assert_eq!(ask(&primary.addr.to_string(), "SET kept").await?, "OK");
    copy.lead(&Writes::Alone).await?;
    assert_eq!(ask(&copy.addr.to_string(), "GET").await?, "kept");
    Ok(())
}
