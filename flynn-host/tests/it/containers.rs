//! What a container is, with each program that makes them.

use std::{env, fs, os::unix::fs::PermissionsExt as _, path::PathBuf, process::Command};

use flynn_host::{conformance, runtime::Oci};
use flynn_sched::{
    JobSpec, Phase, Resources,
    spec::{Partition, RestartPolicy},
};
use nix::unistd::Pid;

use crate::{
    fixture::{self, Cell, sh},
    stopping::{check_that_exits_cannot_be_traced, stop_a_job_that_traces},
};

async fn a_job_has_a_user_and_namespaces_of_its_own_and_no_privileges(oci: Oci) {
    let cell = Cell::start_in(oci).await;
    let job = cell
        .place(sh(
            "id -u; grep ^Cap /proc/self/status | grep -v 0000000000000000; \
             echo /proc/[0-9]* | wc -w; getent hosts $(hostname); echo ready; exec sleep 1000",
        ))
        .await;
    cell.until_logged(&job, "ready").await;
    let log = cell.log(&job).await;
    assert_eq!(log[0], "1000");
    assert!(log[1].parse::<u32>().unwrap() < 10, "{log:?}");
    assert!(log[2].ends_with(job.as_str()), "{log:?}");

    // What the host sees of it.
    let process = format!("/proc/{}", cell.pid(&job));
    let status = fs::read_to_string(format!("{process}/status")).unwrap();
    for line in ["NoNewPrivs:\t1", "Seccomp:\t2"] {
        assert!(status.contains(line), "{status}");
    }
    let groups = status.lines().find_map(|line| line.strip_prefix("Gid:"));
    let mut groups = groups.unwrap().split_whitespace();
    let is_job = |group: &str| group.parse::<u32>().unwrap() >= 0x1000_0000;
    assert!(groups.all(is_job), "{status}");
    for namespace in ["user", "mnt", "ipc", "uts"] {
        let of = |process: &str| fs::read_link(format!("{process}/ns/{namespace}")).unwrap();
        assert_ne!(of(&process), of("/proc/self"));
    }
    cell.end().await;
}

/// A file of a process's cgroup: `first` in the first version of cgroups, `second` in the second.
fn read_cgroup(pid: Pid, controller: &str, first: &str, second: &str) -> String {
    let cgroup = cgroup_of(pid, controller);
    let read = |file| fs::read_to_string(cgroup.join(file));
    let text = read(first).or_else(|_| read(second));
    text.unwrap().trim().to_owned()
}

pub(crate) fn cgroup_of(pid: Pid, controller: &str) -> PathBuf {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    // `4:memory:/path` in the first version; `0::/path` in the second, which has all in one place.
    let group = |of: &str| {
        let mut parts = groups.lines().map(|line| line.splitn(3, ':').skip(1));
        parts.find_map(|mut parts| {
            let is_it = parts.next()?.split(',').any(|name| name == of);
            parts.next().filter(|_| is_it)
        })
    };
    match group(controller) {
        Some(path) => format!("/sys/fs/cgroup/{controller}{path}").into(),
        None => format!("/sys/fs/cgroup{}", group("").unwrap()).into(),
    }
}

/// Limits may add up to more than the machine has.
async fn check_that_the_platform_goes_first_and_jobs_weigh_by_their_requests(cell: Cell) {
    let start = async |partition, cpu_millis| {
        let mut spec = JobSpec {
            partition,
            ..sh("exec sleep 1000")
        };
        (spec.request.cpu_millis, spec.limit.cpu_millis) = (cpu_millis, 1000);
        let job = cell.place(spec).await;
        cell.until_phase(&job, Phase::Up).await;
        cell.pid(&job)
    };
    let small = start(Partition::User, 0).await;
    let large = start(Partition::User, 200).await;
    let system = start(Partition::System, 0).await;
    let number = |text: String| text.trim().parse::<u64>().ok();

    let weight = |pid| number(read_cgroup(pid, "cpu", "cpu.shares", "cpu.weight")).unwrap();
    assert!(weight(large) > 20 * weight(small));
    assert!(
        fs::read_to_string(format!("/proc/{system}/cgroup"))
            .unwrap()
            .contains("/flynn-system/")
    );

    let score = |pid| number(fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap());
    assert!(score(large) >= Some(600));
    assert_eq!(score(system), Some(200));

    let of_all = |pid| number(read_cgroup(pid, "pids", "../pids.max", "../pids.max"));
    let of_machine = number(fs::read_to_string("/proc/sys/kernel/pid_max").unwrap());
    assert!(of_all(large).unwrap() < of_machine.unwrap());
    assert_eq!(of_all(system), None);
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_platform_goes_first_when_the_machine_runs_short() {
    let check = check_that_the_platform_goes_first_and_jobs_weigh_by_their_requests;
    for program in ["runc", "crun", "runsc"] {
        with(program, async |oci| check(Cell::start_in(oci).await).await).await;
    }
    // Only root may make cgroups.
    if nix::unistd::geteuid().is_root() {
        check(Cell::start().await).await;
    }
}

async fn a_job_gets_the_memory_processor_time_and_processes_of_its_limits(oci: Oci) {
    let cell = Cell::start_in(oci).await;
    let limit = Resources {
        memory_bytes: 256 << 20,
        cpu_millis: 500,
        ..Resources::default()
    };
    let job = cell
        .place(JobSpec {
            limit,
            ..sh("sleep 1000")
        })
        .await;
    cell.until_phase(&job, Phase::Up).await;
    let pid = cell.pid(&job);
    let read = |controller, first, second| read_cgroup(pid, controller, first, second);
    let memory = read("memory", "memory.limit_in_bytes", "memory.max");
    assert_eq!(memory, (256 << 20).to_string());
    if fs::exists("/sys/fs/cgroup/memory/memory.memsw.limit_in_bytes").unwrap() {
        assert_eq!(read("memory", "memory.memsw.limit_in_bytes", ""), memory);
    }
    let processor = read("cpu", "cpu.cfs_quota_us", "cpu.max");
    assert!(["50000", "50000 100000"].contains(&&*processor));
    let processes = read("pids", "pids.max", "pids.max");
    assert!(processes.parse::<u32>().is_ok(), "{processes}");
    cell.end().await;
}

async fn a_job_that_uses_too_much_memory_is_told_so(oci: Oci) {
    let cell = Cell::start_in(oci).await;
    let eats = JobSpec {
        restart: RestartPolicy::Never,
        limit: Resources {
            memory_bytes: 128 << 20,
            ..Resources::default()
        },
        ..sh("exec python3 -c 'x = bytearray(1 << 30); print(len(x))'")
    };
    let job = cell.place(eats).await;
    let status = cell.until_phase(&job, Phase::Crashed).await;
    let error = status.error.unwrap_or_default();
    assert!(error.contains("more memory than its limit"), "{error}");
    cell.end().await;
}

/// Java, Node.js and Go size their heaps and threads by the limits that they read there.
async fn a_job_sees_its_own_cgroup_and_cannot_change_it(oci: Oci) {
    let cell = Cell::start_in(oci).await;
    let limit = Resources {
        memory_bytes: 256 << 20,
        ..Resources::default()
    };
    let looks = sh(
        "cd /sys/fs/cgroup || cd /sys; cd memory 2>/dev/null; cat memory.limit_in_bytes memory.max 2>/dev/null; \
         find . -mindepth 1 -type d | wc -l; mkdir own 2>&1 | grep -c Read-only; echo ready; exec sleep 1000",
    );
    let job = cell.place(JobSpec { limit, ..looks }).await;
    cell.until_logged(&job, "ready").await;
    assert_eq!(cell.log(&job).await, ["268435456", "0", "1", "ready"]);
    cell.end().await;
}

/// runsc has a kernel of its own, which tells the limit as the size of the machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_sees_its_own_cgroup_with_runc_and_crun() {
    for program in ["runc", "crun"] {
        with(program, a_job_sees_its_own_cgroup_and_cannot_change_it).await;
    }
}

/// The kernel has about 3000 for all containers. runsc has a kernel for each.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_cannot_take_all_terminals_of_its_host() {
    let case = async |oci| {
        let cell = Cell::start_in(oci).await;
        let script = "bash -c 'n=0; while [ $n -lt 200 ] && exec {fd}<>/dev/ptmx; do n=$((n+1)); done; echo got $n.'";
        let job = cell.place(sh(script)).await;
        assert_eq!(cell.until_logged(&job, "got").await, "got 64.");
        cell.end().await;
    };
    for program in ["runc", "crun"] {
        with(program, case).await;
    }
}

/// A tracer inside runsc holds no process of the host.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_traces_its_init_is_killed() {
    let case = async |oci| stop_a_job_that_traces(Cell::start_in(oci).await, "1").await;
    for program in ["runc", "crun"] {
        with(program, case).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_cannot_hold_a_process_at_its_exit() {
    let case = async |oci| check_that_exits_cannot_be_traced(Cell::start_in(oci).await).await;
    for program in ["runc", "crun"] {
        with(program, case).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_memory_is_half_the_memory_limit() {
    let case = async |oci| check_size_of_shared_memory(Cell::start_in(oci).await).await;
    for program in ["runc", "crun"] {
        with(program, case).await;
    }
}

pub(crate) async fn check_size_of_shared_memory(cell: Cell) {
    for (memory_bytes, expected) in [(256 << 20, "size 128"), (0, "size 64")] {
        let limit = Resources {
            memory_bytes,
            ..Resources::default()
        };
        let looks = sh("echo size $(($(stat -fc '%b * %S' /dev/shm) >> 20)); exec sleep 60");
        let job = cell.place(JobSpec { limit, ..looks }).await;
        assert_eq!(cell.until_logged(&job, "size").await, expected);
    }
    cell.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_runs_a_shared_program_that_is_below_tmp() {
    let dir = tempfile::tempdir_in("/tmp").unwrap();
    fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let echo = dir.path().join("echo");
    // Not written by this process: a child that another thread forks would keep the file open.
    let copied = Command::new("cp").arg("/bin/echo").arg(&echo).status();
    assert!(copied.unwrap().success());
    with("runc", |_| async move {
        let spec = JobSpec {
            args: vec![echo.display().to_string()],
            restart: RestartPolicy::Never,
            ..JobSpec::default()
        };
        let cell = Cell::start_in(Oci::find("runc", vec![echo]).unwrap()).await;
        let job = cell.place(spec).await;
        let status = cell.until_phase(&job, Phase::Done).await;
        assert_eq!(status.exit_status, Some(0));
        cell.end().await;
    })
    .await;
}

/// Runs other tests of this program where `/run` is mounted as on a stock Debian.
#[tokio::test]
async fn containers_start_where_nothing_in_run_may_be_executed() {
    with("runc", async |_| {
        let script = r#"mount -t tmpfs -o noexec,nosuid,nodev tmpfs /run && exec "$@""#;
        let mut tests = Command::new("unshare");
        tests
            .args(["--mount", "sh", "-c", script, "sh"])
            .arg(env::current_exe().unwrap());
        tests.args([
            "has_a_user_and_namespaces",
            "has_the_files_of_its_image",
            "artifacts_are_unpacked_once",
        ]);
        let ran = tests.output().unwrap();
        assert!(
            ran.status.success(),
            "{}",
            String::from_utf8_lossy(&ran.stdout)
        );
    })
    .await;
}

macro_rules! with_each_program {
    ($($program:ident),*; $cases:tt) => {
        $(mod $program { with_each_program! { @cases $program $cases } })*
    };
    (@cases $program:ident { $($case:ident,)* }) => {
        $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $case() {
            super::with(stringify!($program), super::$case).await;
        })*
    };
}

with_each_program! { runc, crun, runsc; {
    a_job_has_a_user_and_namespaces_of_its_own_and_no_privileges,
    a_job_gets_the_memory_processor_time_and_processes_of_its_limits,
    a_job_that_uses_too_much_memory_is_told_so,
}}

pub(crate) async fn with<F: Future<Output = ()>>(
    program: &'static str,
    case: impl FnOnce(Oci) -> F,
) {
    conformance::run(async { fixture::oci(program) }, case).await;
}
