use std::sync::Arc;

use flynn_sched::{
    Cluster as _, GroupId, Host, HostId, HostLink as _, JobId, JobSpec, JobStatus, LocalCluster,
    Resources, Transaction, clock::ManualClock, cluster::Membership, transaction::Change,
};

use super::*;

/// A cell with one host and a job of an app on it.
async fn one_job() -> (LocalCluster, HostId, JobId, Box<dyn Membership>) {
    let cluster = LocalCluster::new(Arc::new(ManualClock::at(1_000)));
    let host = HostId::parse("host1").unwrap();
    let membership = join(&cluster, &host).await;
    let job = start(&cluster, &host, "j1", 500).await;
    (cluster, host, job, membership)
}

async fn join(cluster: &LocalCluster, id: &HostId) -> Box<dyn Membership> {
    let host = Host {
        addr: "127.0.0.1".to_owned(),
        api_url: "http://127.0.0.1:1113".to_owned(),
        incarnation: 1,
        ..Host::new(
            id.clone(),
            Resources {
                cpu_millis: 1000,
                memory_bytes: 1 << 30,
                disk_bytes: 0,
            },
        )
    };
    cluster.join(host).await.unwrap()
}

/// Places a job of the app's type `web`.
async fn start(cluster: &LocalCluster, host: &HostId, id: &str, placed_at_ms: u64) -> JobId {
    let job = JobId::parse(id).unwrap();
    let metadata = [
        (META_APP, "app"),
        (META_RELEASE, "rel"),
        (META_TYPE, "web"),
        ("why", "test"),
    ];
    let spec = JobSpec {
        args: vec!["./server".to_owned()],
        metadata: metadata
            .into_iter()
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .collect(),
        ..JobSpec::default()
    };
    let start = Change::Start(Arc::new(flynn_sched::Job {
        id: job.clone(),
        group: GroupId::parse("app.rel.web").unwrap(),
        host: host.clone(),
        spec: Arc::new(spec),
        is_stopping: false,
        placed_at_ms,
        attempt: 0,
        evicted: None,
        status: JobStatus::default(),
    }));
    let placed = cluster
        .commit(Transaction {
            changes: vec![start],
            ..Transaction::default()
        })
        .await
        .unwrap();
    assert!(placed.refused.is_empty());
    job
}

async fn report(cluster: &LocalCluster, host: &HostId, job: &JobId, status: JobStatus) {
    cluster
        .report(host, vec![(job.clone(), status)])
        .await
        .unwrap();
}

fn record(jobs: Vec<Job>) -> BTreeMap<String, Job> {
    jobs.into_iter()
        .map(|job| (job.uuid.clone(), job))
        .collect()
}

#[tokio::test]
async fn each_phase_is_news_once() {
    let (cluster, host, job, _membership) = one_job().await;
    let now = Time::from_millis(9_000);
    let mut recorded = BTreeMap::new();
    let mut states = Vec::new();
    for phase in [
        Phase::Pending,
        Phase::Starting,
        Phase::Up,
        Phase::Restarting,
        Phase::Up,
        Phase::Stopping,
        Phase::Done,
    ] {
        let status = JobStatus {
            phase,
            since_ms: 2_000,
            ..JobStatus::default()
        };
        report(&cluster, &host, &job, status).await;
        let fresh = news(&recorded, &cluster.state(), now);
        states.extend(fresh.iter().map(|job| job.state));
        recorded.extend(record(fresh));
        assert_eq!(
            news(&recorded, &cluster.state(), now),
            [],
            "it is known now"
        );
    }
    use JobState::{Crashed, Down, Pending, Starting, Stopping, Up};
    assert_eq!(states, [Pending, Starting, Up, Crashed, Up, Stopping, Down]);
}

#[tokio::test]
async fn a_job_is_described_with_all_that_clients_ask_for() {
    let (cluster, host, job, _membership) = one_job().await;
    let status = JobStatus {
        phase: Phase::Crashed,
        exit_status: Some(3),
        error: Some("exited with status 3".to_owned()),
        restarts: 2,
        since_ms: 2_000,
        ..JobStatus::default()
    };
    report(&cluster, &host, &job, status).await;
    let described = news(&BTreeMap::new(), &cluster.state(), Time::from_millis(0)).remove(0);
    assert_eq!(
        described,
        Job {
            id: "host1-j1".to_owned(),
            uuid: "j1".to_owned(),
            name: "web.1".to_owned(),
            host_id: "host1".to_owned(),
            app: "app".to_owned(),
            release: "rel".to_owned(),
            process_type: "web".to_owned(),
            state: JobState::Crashed,
            args: vec!["./server".to_owned()],
            meta: [("why".to_owned(), "test".to_owned())].into(),
            exit_status: Some(3),
            host_error: Some("exited with status 3".to_owned()),
            restarts: Some(2),
            usage: None,
            created_at: Some(Time::from_millis(500)),
            updated_at: Some(Time::from_millis(2_000)),
        }
    );
}

#[tokio::test]
async fn a_job_that_went_over_a_limit_says_how_to_raise_it_until_something_else_goes_wrong() {
    let (cluster, host, job, _membership) = one_job().await;
    let exceeded = Exceeded::Memory {
        limit_bytes: 64 << 20,
    };
    let reason = async |phase, error: Option<&str>| {
        let status = JobStatus {
            phase,
            error: error.map(str::to_owned),
            exceeded: Some(Box::new(exceeded.clone())),
            ..JobStatus::default()
        };
        report(&cluster, &host, &job, status).await;
        jobs(&cluster.state()).next().unwrap().host_error.unwrap()
    };
    let why = "was killed: it used more memory than its limit of 64 MiB";
    let with_remedy = format!("{why}; `flynn limit set web memory=128M` raises it");
    assert_eq!(reason(Phase::Restarting, Some(why)).await, with_remedy);
    assert_eq!(reason(Phase::Up, None).await, with_remedy);
    assert_eq!(reason(Phase::Restarting, Some("other")).await, "other");
}

#[tokio::test]
async fn jobs_of_a_lost_host_have_failed_and_forgotten_ones_are_down() {
    let (cluster, host, job, _membership) = one_job().await;
    report(
        &cluster,
        &host,
        &job,
        JobStatus {
            phase: Phase::Up,
            ..JobStatus::default()
        },
    )
    .await;
    let recorded = record(news(
        &BTreeMap::new(),
        &cluster.state(),
        Time::from_millis(0),
    ));
    cluster.lose(&host);
    let lost = news(&recorded, &cluster.state(), Time::from_millis(0)).remove(0);
    assert_eq!(
        (lost.state, lost.host_error.as_deref()),
        (JobState::Failed, Some("host host1 was lost"))
    );

    let now = Time::from_millis(77);
    let empty = ClusterState::default();
    let gone = news(&recorded, &empty, now).remove(0);
    assert_eq!((gone.state, gone.updated_at), (JobState::Down, Some(now)));
    assert_eq!(
        news(&record(vec![gone]), &empty, now),
        [],
        "it is known to be over"
    );
}

#[tokio::test]
async fn a_job_takes_the_name_of_the_lost_one_whose_place_it_takes() {
    let (cluster, host1, _, _membership1) = one_job().await;
    let host2 = HostId::parse("host2").unwrap();
    let _membership2 = join(&cluster, &host2).await;
    start(&cluster, &host2, "j2", 600).await;
    let names = |recorded: &BTreeMap<String, Job>| {
        let news = news(recorded, &cluster.state(), Time::from_millis(0));
        let mut names: Vec<_> = news.into_iter().map(|job| (job.uuid, job.name)).collect();
        names.sort();
        names
    };
    let named = |pairs: &[(&str, &str)]| {
        let pairs = pairs.iter();
        pairs
            .map(|(id, name)| ((*id).to_owned(), (*name).to_owned()))
            .collect::<Vec<_>>()
    };
    assert_eq!(
        names(&BTreeMap::new()),
        named(&[("j1", "web.1"), ("j2", "web.2")])
    );
    let recorded = record(news(
        &BTreeMap::new(),
        &cluster.state(),
        Time::from_millis(0),
    ));
    cluster.lose(&host1);
    start(&cluster, &host2, "j4", 801).await;
    start(&cluster, &host2, "j3", 800).await;
    assert_eq!(
        names(&recorded),
        named(&[("j1", "web.1"), ("j3", "web.1"), ("j4", "web.3")])
    );

    // When the lost one returns, no two have one name.
    let mut all = recorded.clone();
    all.extend(record(news(
        &recorded,
        &cluster.state(),
        Time::from_millis(0),
    )));
    let _membership1 = join(&cluster, &host1).await;
    assert_eq!(names(&all), named(&[("j1", "web.1"), ("j3", "web.4")]));
}

#[tokio::test]
async fn jobs_that_no_app_owns_are_nobodys_news() {
    let (cluster, .., _membership) = one_job().await;
    let state = cluster.state();
    let mut job = (**state.jobs().next().unwrap()).clone();
    let mut spec = (*job.spec).clone();
    spec.metadata.clear();
    job.spec = Arc::new(spec);
    assert_eq!(describe(&state, &job), None);
}

/// A deployment that goes back to the release before finds its jobs still stopping.
#[tokio::test]
async fn restarts_of_a_job_that_leaves_fail_no_deployment() {
    let (cluster, host, job, _membership) = one_job().await;
    let status = JobStatus {
        phase: Phase::Up,
        restarts: 5,
        ..JobStatus::default()
    };
    report(&cluster, &host, &job, status).await;
    let release = crate::model::Release {
        id: "rel".to_owned(),
        app_id: "app".to_owned(),
        processes: [("web".to_owned(), crate::model::ProcessType::default())].into(),
        ..crate::model::Release::default()
    };
    let failures = || {
        let (state, up_since) = (cluster.state(), UpSince::default());
        let observed = observe(&state, None, &release, &release.id, &up_since, 9_000);
        observed.new["web"].failures.len()
    };
    assert_eq!(failures(), 1);
    let stop = Transaction {
        changes: vec![Change::Stop(job)],
        ..Transaction::default()
    };
    cluster.commit(stop).await.unwrap();
    assert_eq!(failures(), 0);
}

#[test]
fn a_job_shows_only_the_beginning_of_a_long_command() {
    let shown = |args: &[&str]| {
        let spec = JobSpec {
            args: args.iter().map(|arg| (*arg).to_owned()).collect(),
            metadata: [(META_APP.to_owned(), "app".to_owned())].into(),
            ..JobSpec::default()
        };
        of_spec(&spec).unwrap().args
    };
    assert_eq!(shown(&["sh", "-c", "true"]), ["sh", "-c", "true"]);
    assert_eq!(shown(&["sh", "-c", &"x".repeat(2000)]), ["sh", "-c", "…"]);
    assert_eq!(shown(&[""; 1000]).len(), 65);
}

#[tokio::test]
async fn a_job_on_an_unhealthy_host_does_not_count_in_place_of_another_hosts() {
    let (cluster, host, job, membership) = one_job().await;
    let _other = join(&cluster, &HostId::parse("host2").unwrap()).await;
    let mut full = Host::clone(&cluster.state().host(&host).unwrap().host);
    full.unhealthy = Some("its disk is almost full".to_owned());
    membership.update(full).await.unwrap();
    let id = GroupId::parse("app.rel.web").unwrap();
    let omni = flynn_sched::GroupKind::Omni { per_host: 1 };
    let group = Group::new(id, omni, JobSpec::default());
    let put = Transaction::on(&cluster.state()).put_group(group);
    cluster.commit(put).await.unwrap();
    let web = crate::model::ProcessType {
        omni: true,
        ..Default::default()
    };
    let release = crate::model::Release {
        app_id: "app".to_owned(),
        processes: [("web".to_owned(), web)].into(),
        ..Default::default()
    };
    for (phase, hosts, live) in [(Phase::Restarting, 1, 0), (Phase::Up, 2, 1)] {
        let status = JobStatus {
            phase,
            ..JobStatus::default()
        };
        report(&cluster, &host, &job, status).await;
        let seen = observe(
            &cluster.state(),
            None,
            &release,
            "rel",
            &UpSince::default(),
            0,
        );
        let web = &seen.new["web"];
        assert_eq!((web.per_count, web.live), (hosts, live));
        assert_eq!(web.failures, []);
    }
}
