//! The output of jobs, for which the [`World`](crate::world::World) has none: one-off jobs run as processes of this machine.

use std::{collections::BTreeMap, process::Stdio, sync::Arc};

use async_trait::async_trait;
use flynn_controller::{
    Error, Result,
    model::{NewExec, Time},
    streams::{AttachOptions, ByteStream, JobStreams, LogOptions, OutputLine},
};
use flynn_sched::{Cluster as _, DiscoveryCluster, Host, JobId, JobSpec, JobUsage, spec::Volume};
use futures::{StreamExt as _, stream, stream::BoxStream};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    process::Command,
};

use crate::world::World;

/// The jobs of a cell.
#[derive(Debug)]
pub(crate) struct Processes {
    cluster: Arc<DiscoveryCluster>,
    /// What jobs find on their hosts, whatever their own variables say.
    pub(crate) env: BTreeMap<String, String>,
}

impl Processes {
    pub(crate) fn of(world: &World) -> Self {
        Self {
            cluster: Arc::clone(&world.cluster),
            env: BTreeMap::new(),
        }
    }
}

#[async_trait]
impl JobStreams for Processes {
    async fn log(
        &self,
        _: &Host,
        _: &JobId,
        _: &LogOptions,
    ) -> Result<BoxStream<'static, Result<OutputLine>>> {
        let line = OutputLine {
            time: Time::now(),
            stream: "stdout".to_owned(),
            msg: "listening on port 8080".to_owned(),
        };
        Ok(stream::iter([Ok(line)]).boxed())
    }

    async fn attach(
        &self,
        _: &Host,
        job: &JobId,
        options: &AttachOptions,
    ) -> Result<Box<dyn ByteStream>> {
        let state = self.cluster.snapshot().await?;
        let mut spec = (*state.job(job).expect("it was placed").spec).clone();
        spec.env.extend(self.env.clone());
        assert_eq!(spec.has_tty, options.tty.is_some());
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        tokio::spawn(run(spec, theirs));
        Ok(Box::new(ours))
    }

    async fn usage(&self, _: &Host) -> Result<BTreeMap<String, JobUsage>> {
        Ok(BTreeMap::new())
    }

    async fn make_volume(&self, _: &Host, _: &Volume) -> Result<()> {
        Ok(())
    }

    async fn remove_volume(&self, _: &Host, _: &Volume) -> Result<()> {
        Ok(())
    }

    async fn exec(&self, _: &Host, _: &JobId, _: &NewExec) -> Result<Box<dyn ByteStream>> {
        Err(Error::Unavailable {
            why: "the original client does not ask for this".to_owned(),
        })
    }
}

/// Runs a job with the input that its client sends in attach frames, and answers in such frames.
async fn run(spec: JobSpec, mut client: DuplexStream) {
    let child = Command::new(&spec.args[0])
        .args(&spec.args[1..])
        .envs(&spec.env)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn();
    let frames = match child {
        Err(error) => frame(&[2], error.to_string().as_bytes()),
        Ok(mut child) => {
            let mut stdin = child.stdin.take().unwrap();
            loop {
                let mut head = [0; 6];
                client.read_exact(&mut head).await.unwrap();
                let length = u32::from_be_bytes(head[2..].try_into().unwrap());
                let mut text = vec![0; length as usize];
                client.read_exact(&mut text).await.unwrap();
                if text.is_empty() {
                    break;
                }
                stdin.write_all(&text).await.unwrap();
            }
            drop(stdin);
            let output = child.wait_with_output().await.unwrap();
            let status = output.status.code().unwrap_or(-1).to_be_bytes();
            [
                frame(&[3, 1], &output.stdout),
                frame(&[3, 2], &output.stderr),
                [&[5], &status[..]].concat(),
            ]
            .concat()
        }
    };
    client.write_all(&frames).await.unwrap();
}

fn frame(head: &[u8], text: &[u8]) -> Vec<u8> {
    let length = u32::try_from(text.len()).unwrap();
    [head, &length.to_be_bytes(), text].concat()
}
