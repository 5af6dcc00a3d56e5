use super::*;
use crate::{LeastLoaded, RoundRobin};
use flynn_discovery::{Error, StaticSource};

fn name() -> ServiceName {
    ServiceName::parse("www").unwrap()
}

fn endpoint(i: u16) -> Arc<Endpoint> {
    let id = InstanceId::parse(i.to_string()).unwrap();
    let addr = SocketAddr::from(([127, 0, 0, 1], i));
    let cookie = CookieKey::new([1; 32]).cookie(&name(), &id);
    Arc::new(Endpoint::new(id, addr, cookie, "http"))
}

fn criteria(now: Instant) -> Criteria<'static> {
    Criteria {
        leader: false,
        sticky: None,
        random: 3,
        now,
    }
}

fn chosen(view: &View, criteria: Criteria<'_>, tried: &Tried) -> Option<u16> {
    view.choose(criteria, tried).map(|e| e.addr().port())
}

#[tokio::test]
async fn an_ejected_endpoint_is_the_last_resort() {
    let endpoints = [endpoint(1), endpoint(2)];
    let view = View::build(&endpoints, None, &RoundRobin);
    let now = Instant::now();
    endpoints[0].refused(now);
    for _ in 0..4 {
        assert_eq!(chosen(&view, criteria(now), &Tried::default()), Some(2));
    }
    let mut tried = Tried::default();
    tried.push(Arc::clone(&endpoints[1]), HowTried::Refused);
    assert_eq!(chosen(&view, criteria(now), &tried), Some(1));
    tried.push(Arc::clone(&endpoints[0]), HowTried::Refused);
    assert_eq!(chosen(&view, criteria(now), &tried), None);
}

#[tokio::test]
async fn an_endpoint_that_lost_a_connection_is_tried_again_when_there_is_no_other() {
    let endpoints = [endpoint(1), endpoint(2)];
    let view = View::build(&endpoints, None, &LeastLoaded);
    let now = Instant::now();
    let mut tried = Tried::default();
    tried.push(Arc::clone(&endpoints[0]), HowTried::Lost);
    assert_eq!(chosen(&view, criteria(now), &tried), Some(2));
    tried.push(Arc::clone(&endpoints[1]), HowTried::Refused);
    assert_eq!(chosen(&view, criteria(now), &tried), Some(1));
}

#[tokio::test]
async fn a_leader_route_goes_to_the_leader_or_nowhere() {
    let endpoints = [endpoint(1), endpoint(2), endpoint(3)];
    let view = View::build(&endpoints, Some(endpoints[2].id()), &LeastLoaded);
    let criteria = Criteria {
        leader: true,
        ..criteria(Instant::now())
    };
    let mut tried = Tried::default();
    assert_eq!(chosen(&view, criteria, &tried), Some(3));
    tried.push(Arc::clone(&endpoints[2]), HowTried::Refused);
    assert_eq!(chosen(&view, criteria, &tried), None);
    let headless = View::build(&endpoints, None, &LeastLoaded);
    assert_eq!(chosen(&headless, criteria, &Tried::default()), None);
}

#[tokio::test]
async fn an_endpoint_on_trial_gets_its_share_and_no_more() {
    let on_trial = Arc::into_inner(endpoint(3)).unwrap().with_trial(Some(10));
    let endpoints = [endpoint(1), endpoint(2), Arc::new(on_trial)];
    let view = View::build(&endpoints, None, &LeastLoaded);
    let now = Instant::now();
    let count = |tried: &Tried| {
        let all = (0..1000).map(|random| Criteria {
            random,
            ..criteria(now)
        });
        let chosen = all.map(|criteria| chosen(&view, criteria, tried));
        chosen.filter(|port| *port == Some(3)).count()
    };
    assert_eq!(count(&Tried::default()), 100);
    // What fails there is tried with the others, and the other way round.
    let mut tried = Tried::default();
    tried.push(Arc::clone(&endpoints[2]), HowTried::Lost);
    assert_eq!(count(&tried), 0);
    let mut tried = Tried::default();
    tried.push(Arc::clone(&endpoints[0]), HowTried::Lost);
    tried.push(Arc::clone(&endpoints[1]), HowTried::Lost);
    assert_eq!(count(&tried), 1000);
}

#[tokio::test]
async fn a_cookie_leads_back_to_its_endpoint_while_that_is_well() {
    let endpoints = [endpoint(1), endpoint(2), endpoint(3)];
    let view = View::build(&endpoints, None, &RoundRobin);
    let now = Instant::now();
    let sticky = Some(endpoints[1].cookie());
    for _ in 0..4 {
        assert_eq!(
            chosen(
                &view,
                Criteria {
                    sticky,
                    ..criteria(now)
                },
                &Tried::default()
            ),
            Some(2)
        );
    }
    endpoints[1].refused(now);
    assert_ne!(
        chosen(
            &view,
            Criteria {
                sticky,
                ..criteria(now)
            },
            &Tried::default()
        ),
        Some(2)
    );
    let forged = Criteria {
        sticky: Some("00"),
        ..criteria(now)
    };
    assert!(chosen(&view, forged, &Tried::default()).is_some());
}

#[test]
fn a_cookie_says_nothing_and_depends_on_key_service_and_instance() {
    let id = |i: &str| InstanceId::parse(i).unwrap();
    let key = CookieKey::new([1; 32]);
    let cookie = key.cookie(&name(), &id("a"));
    assert_eq!(cookie.len(), 32);
    assert_eq!(cookie, key.cookie(&name(), &id("a")));
    assert_ne!(cookie, key.cookie(&name(), &id("b")));
    assert_ne!(
        cookie,
        key.cookie(&ServiceName::parse("x").unwrap(), &id("a"))
    );
    assert_ne!(cookie, CookieKey::new([2; 32]).cookie(&name(), &id("a")));
    assert!(!format!("{key:?}").contains('1'));
}

/// Says one set, then fails for good.
#[derive(Debug)]
struct Lost(std::sync::atomic::AtomicBool);

impl Source for Lost {
    fn follow(
        &self,
        _: &ServiceName,
    ) -> futures::stream::BoxStream<'static, flynn_discovery::Result<InstanceSet>> {
        let is_first = !self.0.swap(true, std::sync::atomic::Ordering::SeqCst);
        let set = StaticSource::new().with(name(), ["127.0.0.1:1"]);
        let first = is_first.then(|| set.follow(&name()).take(1));
        let lost = futures::stream::iter([Err(Error::Closed { backend: "test" })]);
        futures::stream::iter(first).flatten().chain(lost).boxed()
    }
}

#[tokio::test(start_paused = true)]
async fn what_is_known_stays_when_the_source_is_lost() {
    let source = Arc::new(Lost(false.into()));
    let context = ServiceContext {
        source,
        balancer: Arc::new(LeastLoaded),
        key: CookieKey::new([0; 32]),
        zone: None,
        counters: Arc::default(),
    };
    let service = Service::start(name(), context);
    service.known().await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(service.view().endpoints.len(), 1);
}

#[tokio::test]
async fn an_instance_that_changes_its_protocol_is_a_new_endpoint() {
    let context = ServiceContext {
        source: Arc::new(Lost(false.into())),
        balancer: Arc::new(LeastLoaded),
        key: CookieKey::new([0; 32]),
        zone: None,
        counters: Arc::default(),
    };
    let service = Service::start(name(), context.clone());
    service.known().await;
    let set = StaticSource::new().with(name(), ["127.0.0.1:1"]);
    let set = set.follow(&name()).next().await.unwrap().unwrap();
    let mut instance = Instance::clone(&set.instances[0]);
    instance.proto = "h2c".to_owned();
    let (state, view) = (Arc::clone(&service.state), service.view());
    let addr = view.endpoints[0].addr();
    let endpoint = Follower { context, state }.endpoint(&view, &instance, addr);
    assert!(endpoint.http2_pool().is_some());
}

#[test]
fn names_that_get_no_answer_are_waited_for_together() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .max_blocking_threads(1)
        .build()
        .unwrap();
    // Lookups need the one blocking thread, so they hang until `_release` is dropped.
    let (_release, released) = std::sync::mpsc::channel::<()>();
    let _hanging = runtime.spawn_blocking(move || released.recv());
    runtime.block_on(async {
        let addrs = ["localhost:1", "localhost:2", "localhost:3", "127.0.0.1:4"];
        let context = ServiceContext {
            source: Arc::new(StaticSource::new().with(name(), addrs)),
            balancer: Arc::new(LeastLoaded),
            key: CookieKey::new([0; 32]),
            zone: None,
            counters: Arc::default(),
        };
        let service = Service::start(name(), context);
        for _ in 0..90 {
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        assert_eq!(service.view().endpoints.len(), 1);
    });
}

#[test]
fn a_name_that_got_no_answer_is_looked_up_again() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .max_blocking_threads(1)
        .build()
        .unwrap();
    // Lookups need the one blocking thread, so they hang until `release` is dropped.
    let (release, released) = std::sync::mpsc::channel::<()>();
    let _hanging = runtime.spawn_blocking(move || released.recv());
    runtime.block_on(async {
        let context = ServiceContext {
            source: Arc::new(StaticSource::new().with(name(), ["localhost:1"])),
            balancer: Arc::new(LeastLoaded),
            key: CookieKey::new([0; 32]),
            zone: None,
            counters: Arc::default(),
        };
        let service = Service::start(name(), context);
        for _ in 0..90 {
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        assert!(service.view().is_empty());
        drop(release);
        tokio::time::sleep(Duration::from_secs(120)).await;
        assert_eq!(service.view().endpoints.len(), 1);
    });
}

#[test]
fn a_second_lookup_does_not_risk_the_instances_that_have_an_address() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .max_blocking_threads(1)
        .build()
        .unwrap();
    runtime.block_on(async {
        let context = ServiceContext {
            source: Arc::new(StaticSource::new().with(name(), ["localhost:1", "no-port"])),
            balancer: Arc::new(LeastLoaded),
            key: CookieKey::new([0; 32]),
            zone: None,
            counters: Arc::default(),
        };
        let service = Service::start(name(), context);
        service.known().await;
        assert_eq!(service.view().endpoints.len(), 1);
        // From now on all lookups hang, as in an outage of DNS.
        let (_release, released) = std::sync::mpsc::channel::<()>();
        let _hanging = tokio::task::spawn_blocking(move || released.recv());
        for _ in 0..600 {
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        assert_eq!(service.view().endpoints.len(), 1);
    });
}
