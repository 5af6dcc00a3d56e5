//! Events, and the catalog that follows the changes they tell of.

use std::{sync::Arc, time::Duration};

use flynn_discovery::{
    Backend,
    backend::{MemoryBackend, Op, Prefix, list_all},
};
use futures::{StreamExt as _, stream::BoxStream};

use super::{a_release, an_app, store, to};
use crate::{faulty::Faulty, world::DEADLINE};
use flynn_controller::{
    Result, Store,
    model::{Event, EventKind, EventQuery},
    store::NewEvent,
};

fn ping(n: usize) -> NewEvent {
    let app = if n.is_multiple_of(2) { "even" } else { "odd" };
    NewEvent::new(EventKind::Route, app, format!("r{n}"), &n)
}

async fn next(events: &mut BoxStream<'static, Result<Event>>) -> Event {
    let event = tokio::time::timeout(DEADLINE, events.next()).await;
    event
        .expect("an event comes")
        .expect("the stream goes on")
        .unwrap()
}

/// Each has a higher number than the one before, and is found by it.
#[tokio::test]
async fn events_are_numbered_in_order() {
    let store = store();
    let written = futures::future::try_join_all((0..20).map(|n| store.record(ping(n))))
        .await
        .unwrap();
    let all = store.events(&EventQuery::default()).await.unwrap();
    assert_eq!(all.len(), 20);
    assert!(
        all.is_sorted_by(|a, b| a.id > b.id),
        "newest first, each once"
    );
    for event in written {
        assert!(event.created_at.is_some());
        assert_eq!(store.event(event.id).await.unwrap(), Some(event));
    }
    assert_eq!(store.event(0).await.unwrap(), None);
    assert_eq!(store.event(-1).await.unwrap(), None);
}

/// By app, kind, object, bounds and count.
#[tokio::test]
async fn an_events_filter_is_heeded() {
    let store = store();
    let mut ids = Vec::new();
    for n in 0..10 {
        ids.push(store.record(ping(n)).await.unwrap().id);
    }
    an_app(&store, "blog").await;
    let found = async |filter: EventQuery| -> Vec<i64> {
        store
            .events(&filter)
            .await
            .unwrap()
            .into_iter()
            .map(|event| event.id)
            .collect()
    };
    let even = EventQuery {
        app: Some("even".to_owned()),
        ..EventQuery::default()
    };
    assert_eq!(found(even).await, [ids[8], ids[6], ids[4], ids[2], ids[0]]);
    let apps = EventQuery {
        kinds: vec![EventKind::App],
        ..EventQuery::default()
    };
    assert_eq!(found(apps).await.len(), 1);
    let one = EventQuery {
        object_id: Some("r3".to_owned()),
        ..EventQuery::default()
    };
    assert_eq!(found(one).await, [ids[3]]);
    let some = EventQuery {
        since: Some(ids[1]),
        before: Some(ids[7]),
        count: Some(2),
        ..EventQuery::default()
    };
    assert_eq!(found(some).await, [ids[6], ids[5]]);
}

/// Whenever it begins, and whatever is written meanwhile.
#[tokio::test]
async fn a_watch_of_events_misses_nothing_and_says_nothing_twice() {
    let store = store();
    let first = store.record(ping(0)).await.unwrap().id;
    let writes = async {
        for n in 1..60 {
            store.record(ping(n)).await.unwrap();
        }
    };
    let reads = async {
        let mut seen = Vec::new();
        let mut events = store.watch_events(Some(0));
        while seen.len() < 60 {
            seen.push(next(&mut events).await.id);
        }
        seen
    };
    let ((), seen, late) = tokio::join!(writes, reads, async {
        tokio::task::yield_now().await;
        next(&mut store.watch_events(Some(first))).await.id
    });
    let expected: Vec<i64> = (first..first + 60).collect();
    assert_eq!(seen, expected);
    assert_eq!(late, first + 1);
}

/// The first event is the first that is written after it began.
#[tokio::test]
async fn a_watch_from_now_on_has_no_past() {
    let store = store();
    for n in 0..5 {
        store.record(ping(n)).await.unwrap();
    }
    let mut events = store.watch_events(None);
    let reads = async { (next(&mut events).await.id, next(&mut events).await.id) };
    let writes = async {
        loop {
            store.record(ping(9)).await.unwrap();
            tokio::task::yield_now().await;
        }
    };
    let (first, second) = tokio::select! {
        seen = reads => seen,
        () = writes => unreachable!("it writes for ever"),
    };
    assert!(first > 5, "{first} was written before");
    assert_eq!(second, first + 1);
}

#[tokio::test(start_paused = true)]
async fn a_new_watch_misses_nothing_after_the_store_went_back_to_older_data() {
    let mut resetting = Faulty::over(Arc::new(MemoryBackend::new()));
    resetting.watch_length = 1;
    let backend: Arc<dyn Backend> = Arc::new(resetting);
    let store = Store::new(Arc::clone(&backend));
    let all = Prefix::parse("controller/").unwrap();
    for n in 0..5 {
        store.record(ping(n)).await.unwrap();
    }
    next(&mut store.watch_events(Some(0))).await;

    let lost = list_all(&*backend, &all).await.unwrap();
    let ops = lost.into_iter().map(|it| Op::delete(it.key)).collect();
    backend.commit(Vec::new(), ops).await.unwrap();
    let mut events = store.watch_events(None);
    let (heard, written) = tokio::join!(next(&mut events), async {
        // Time is paused, so the watch has been reset when this ends.
        tokio::time::sleep(Duration::from_secs(10)).await;
        store.record(ping(9)).await.unwrap()
    });
    assert_eq!((heard.id, written.id), (1, 1));
}

/// The newest is always said.
#[tokio::test]
async fn the_catalog_follows_every_change() {
    let store = store();
    let mut catalogs = store.watch();
    let mut until =
        async |what: &str, holds: &(dyn Fn(&flynn_controller::Catalog) -> bool + Sync)| {
            let found = async {
                loop {
                    let catalog = catalogs.next().await.expect("the stream goes on").unwrap();
                    if holds(&catalog) {
                        return;
                    }
                }
            };
            tokio::time::timeout(DEADLINE, found)
                .await
                .unwrap_or_else(|_| panic!("{what}"));
        };
    until("it begins with nothing", &|catalog| {
        *catalog == flynn_controller::Catalog::default()
    })
    .await;
    let app = an_app(&store, "blog").await;
    let release = a_release(&store, &app).await;
    let request = store.scale(to(&release, &[("web", 2)])).await.unwrap();
    let key = (app.id.clone(), release.id.clone());
    until("app, release and formation are there", &|catalog| {
        catalog.apps.contains_key(&app.id)
            && catalog.releases.contains_key(&release.id)
            && catalog
                .formations
                .get(&key)
                .is_some_and(|f| f.processes["web"] == 2)
            && catalog.pending_scales().any(|r| r.id == request.id)
    })
    .await;
    store.finish_scale(&request).await.unwrap();
    until("the request is over", &|catalog| {
        catalog.pending_scales().next().is_none()
    })
    .await;
    store.begin_deletion("blog").await.unwrap();
    until("the deletion has begun", &|catalog| {
        catalog.deletions.contains_key(&app.id) && catalog.formations.is_empty()
    })
    .await;
    store.finish_deletion(&app.id).await.unwrap();
    until("only the release is left", &|catalog| {
        catalog.apps.is_empty() && catalog.releases.len() == 1 && catalog.deletions.is_empty()
    })
    .await;
}

#[tokio::test]
async fn an_unreadable_event_hides_no_other() {
    let store = store();
    let too_deep = (0..130).fold(serde_json::json!(0), |inner, _| serde_json::json!([inner]));
    let bad = NewEvent::new(EventKind::Route, "even", "r", &too_deep);
    for event in [ping(0), bad, ping(2)] {
        store.record(event).await.unwrap();
    }
    let listed = store.events(&EventQuery::default()).await.unwrap();
    assert_eq!(listed.iter().map(|it| it.id).collect::<Vec<_>>(), [3, 1]);
    let mut followed = store.watch_events(Some(0));
    for id in [1, 3] {
        assert_eq!(next(&mut followed).await.id, id);
    }
}
