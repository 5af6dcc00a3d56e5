//! Clients of a job that runs: however many there are, and however they leave.

use flynn_host::{
    attach::{Attached, Channel, Frame},
    runtime::Process,
};
use flynn_sched::{JobId, Phase};

use crate::fixture::{Cell, eventually, sh};

async fn exec(cell: &Cell, id: &JobId, script: &str) -> flynn_host::Result<Attached> {
    let process = Process {
        args: ["sh", "-c", script].map(String::from).to_vec(),
        has_stdin: true,
        ..Process::default()
    };
    cell.host().handle().exec(id, &process, None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_can_be_stopped_however_many_clients_it_has() {
    let cell = Cell::start().await;
    let id = cell.place(sh("exec sleep 1000")).await;
    cell.until_phase(&id, Phase::Up).await;
    let mut clients = Vec::new();
    let refused = loop {
        match exec(&cell, &id, "exec sleep 1000").await {
            Ok(client) => clients.push(client),
            Err(error) => break error.to_string(),
        }
    };
    assert_eq!(clients.len(), 64, "{refused}");
    assert!(refused.contains("end one of them first"), "{refused}");
    cell.stop(&id).await;
    cell.until_phase(&id, Phase::Done).await;
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_leave_their_output_open_are_counted_after_their_end() {
    let cell = Cell::start().await;
    let id = cell.place(sh("exec sleep 1000")).await;
    cell.until_phase(&id, Phase::Up).await;
    let mut clients = Vec::new();
    for _ in 0..64 {
        clients.push(exec(&cell, &id, "sleep 1000 &").await.unwrap());
    }
    for mut client in clients {
        while client.recv().await.unwrap().is_some() {}
    }
    eventually("a further command is refused", async || {
        let refused = exec(&cell, &id, "true").await.err()?.to_string();
        refused.contains("still have their output").then_some(())
    })
    .await;
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_that_reads_no_input_is_told_that_its_client_left() {
    let cell = Cell::start().await;
    let id = cell.place(sh("exec sleep 1000")).await;
    cell.until_phase(&id, Phase::Up).await;
    let script = "trap 'exit' HUP; echo $$; while :; do sleep 0.05; done";
    let mut client = exec(&cell, &id, script).await.unwrap();
    let Some(Frame::Data(Channel::Stdout, pid)) = client.recv().await.unwrap() else {
        panic!("it says its process id first");
    };
    let proc = format!("/proc/{}", std::str::from_utf8(&pid).unwrap().trim());
    // More than a pipe holds, less than a pipe and a socket do.
    let input = Frame::Data(Channel::Stdin, vec![b'x'; 100 << 10].into());
    client.send(input).await.unwrap();
    drop(client);
    eventually("the command has ended", async || {
        (!std::path::Path::new(&proc).exists()).then_some(())
    })
    .await;
    cell.end().await;
}
