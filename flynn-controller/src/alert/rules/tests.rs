use flynn_router::Rule;

use super::*;

#[test]
fn the_text_of_an_alert_stays_small_as_json() {
    let text = alert(AlertKind::AppDown, "web", "", "\u{1}".repeat(5000)).text;
    assert!(serde_json::to_string(&text).unwrap().len() <= MAX_TEXT_BYTES + 2);
}

fn host(n: usize, is_lost: bool) -> HostFacts {
    HostFacts {
        id: format!("host{n}"),
        addr: n.to_string(),
        is_lost,
        ..HostFacts::default()
    }
}

#[test]
fn the_rules_for_prometheus_have_the_same_thresholds() {
    let days = |time: Duration| time.as_secs() / 86_400;
    let free = (100 - FULL_PERCENT) as f64 / 100.0;
    for rule in [
        format!("flynn_host_disk_size_bytes < {free}\n"),
        format!("- time() < {} * 86400\n", days(CERTIFICATE_NOTICE)),
        format!("backup_age_seconds[1h]) > {} * 86400\n", days(BACKUP_AGE)),
    ] {
        assert!(crate::metrics::RULES.contains(&rule), "{rule}");
    }
}

#[test]
fn the_store_has_no_reserve_when_one_more_loss_ends_the_majority() {
    for (servers, voters, lost, is_told) in [
        (1, 1, 0, false),
        (2, 1, 0, true),
        (3, 3, 0, false),
        (3, 3, 1, true),
        (7, 5, 1, false),
        (7, 5, 2, true),
        (3, 0, 1, false),
    ] {
        let mut hosts: Vec<_> = (0..servers).map(|n| host(n, n < lost)).collect();
        hosts.push(HostFacts {
            is_worker: true,
            ..host(9, true)
        });
        let addrs: Vec<_> = (0..voters).map(|n: usize| n.to_string()).collect();
        let alert = reserve(&addrs, &hosts);
        assert_eq!(alert.is_some(), is_told, "{servers} {voters} {lost}");
        for remedy in ["Start host0", "flynn-host remove"] {
            assert!(
                alert
                    .iter()
                    .all(|it| it.text.contains(remedy) == (lost > 0))
            );
        }
    }
}

#[test]
fn backups_are_too_old_after_two_days_and_silence_is_not_judged() {
    let at = |hours: u64| Time::from_millis(hours * 3_600_000);
    let app = App {
        id: "a".to_owned(),
        created_at: Some(at(0)),
        ..App::named("shop")
    };
    let mut facts = Facts::default();
    facts.catalog.apps = BTreeMap::from([("a".to_owned(), app.into())]).into();
    facts.hosts.push(host(0, true));
    for (name, safe_at) in [("old", Some(at(0))), ("new", Some(at(9))), ("silent", None)] {
        let (name, provider, apps) = (name.to_owned(), "redis".to_owned(), vec!["a".to_owned()]);
        facts.databases.push(DatabaseFacts {
            name,
            provider,
            apps,
            safe_at,
            is_asked: safe_at.is_some(),
        });
    }
    let subjects = |facts: &Facts, app: &str, hours| -> Vec<String> {
        judge(facts, at(hours))
            .of(app)
            .map(|it| it.1.subject.clone())
            .collect()
    };
    assert!(subjects(&facts, "", 48).is_empty());
    assert_eq!(subjects(&facts, "", 49), ["the platform", "old"]);
    assert_eq!(subjects(&facts, "a", 49), ["old"]);
    facts.backup_at = Some(at(2));
    assert_eq!(subjects(&facts, "", 49), ["old"]);
    assert_eq!(subjects(&facts, "", 51), ["the platform", "old"]);
    let unknown = judge(&facts, at(49)).unknown.into_iter().map(|it| it.1);
    assert!(unknown.eq(["store", "host0", "silent", "silent"]));
    facts.databases[2].is_asked = true;
    assert_eq!(subjects(&facts, "a", 48), ["silent"]);
}

#[test]
fn a_cron_whose_schedule_is_no_longer_accepted_is_told() {
    let mut app = App::named("shop");
    app.crons.push(Cron {
        schedule: "0 0 * * jan".to_owned(),
        ..Cron::default()
    });
    assert_eq!(failed_crons(&app, &[], Time::from_millis(0)).len(), 1);
}

#[test]
fn a_run_hangs_when_it_has_held_up_the_next_one_for_an_hour() {
    let at = |minutes: u64| Time::from_millis(minutes * 60_000);
    for (schedule, overlap, state, minutes, hangs) in [
        ("@daily", Overlap::Skip, JobState::Up, 25 * 60, false),
        ("@daily", Overlap::Skip, JobState::Up, 25 * 60 + 1, true),
        ("* * * * *", Overlap::Skip, JobState::Up, 61, false),
        ("* * * * *", Overlap::Skip, JobState::Up, 62, true),
        ("* * * * *", Overlap::Skip, JobState::Down, 62, false),
        ("* * * * *", Overlap::Allow, JobState::Up, 62, false),
    ] {
        let mut app = App::named("shop");
        app.crons.push(Cron {
            name: "bill".to_owned(),
            schedule: schedule.to_owned(),
            overlap,
            ..Cron::default()
        });
        let run = Job {
            uuid: "1".to_owned(),
            meta: [(Cron::META.to_owned(), "bill".to_owned())].into(),
            state,
            created_at: Some(at(0)),
            ..Job::default()
        };
        let alerts = format!("{:?}", failed_crons(&app, &[&run], at(minutes)));
        let is_told = alerts.contains("flynn -a shop kill 1");
        assert_eq!(is_told, hangs, "{schedule} {minutes}");
    }
}

#[test]
fn an_older_run_does_not_hide_one_that_waits() {
    let at = |minutes: u64| Time::from_millis(minutes * 60_000);
    let mut app = App::named("shop");
    app.crons.push(Cron {
        name: "bill".to_owned(),
        schedule: "@hourly".to_owned(),
        overlap: Overlap::Allow,
        ..Cron::default()
    });
    let run = |state, minutes| Job {
        meta: [(Cron::META.to_owned(), "bill".to_owned())].into(),
        state,
        created_at: Some(at(minutes)),
        ..Job::default()
    };
    let runs = [&run(JobState::Up, 0), &run(JobState::Blocked, 60)];
    assert!(failed_crons(&app, &runs, at(120)).is_empty());
    assert_eq!(failed_crons(&app, &runs, at(121)).len(), 1);
}

#[test]
fn runs_that_replace_each_other_while_they_wait_are_told() {
    let at = |minutes: u64| Time::from_millis(minutes * 60_000);
    let mut app = App::named("shop");
    app.updated_at = Some(at(0));
    app.crons.push(Cron {
        name: "bill".to_owned(),
        schedule: "*/10 * * * *".to_owned(),
        overlap: Overlap::Replace,
        ..Cron::default()
    });
    let run = |state, minutes| Job {
        meta: [(Cron::META.to_owned(), "bill".to_owned())].into(),
        state,
        created_at: Some(at(minutes)),
        ..Job::default()
    };
    let (ended, waiting) = (run(JobState::Down, 30), run(JobState::Blocked, 100));
    assert!(failed_crons(&app, &[&ended, &waiting], at(100)).is_empty());
    assert_eq!(failed_crons(&app, &[&ended, &waiting], at(101)).len(), 1);
    assert_eq!(failed_crons(&app, &[&waiting], at(100)).len(), 1);
    assert!(failed_crons(&app, &[&ended], at(101)).is_empty());
    app.updated_at = Some(at(100));
    assert_eq!(failed_crons(&app, &[&ended, &waiting], at(101)).len(), 1);
}

#[test]
fn a_certificate_that_is_not_obtained_is_told_with_the_reason() {
    let (domain, service) = (Domain::parse("a.test").unwrap(), "www".parse().unwrap());
    let (mut route, now) = (Route::http(domain, service), Time::from_millis(0));
    assert_eq!(certificate("www", &route, now), None);
    route = route.with_auto_tls();
    assert_eq!(certificate("www", &route, now), None, "it has just begun");
    if let Rule::Http(rule) = &mut route.rule {
        rule.tls_problem = Some("set the record".to_owned());
    }
    let text = certificate("www", &route, now).unwrap().text;
    assert_eq!(text, "a.test has no certificate yet: set the record.");
}

#[test]
fn a_short_automatic_certificate_is_told_only_when_its_renewal_is_overdue() {
    let mut short = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
    short.not_before = rcgen::date_time_ymd(1970, 1, 1);
    short.not_after = rcgen::date_time_ymd(1970, 1, 7);
    let short = short.self_signed(&rcgen::KeyPair::generate().unwrap());
    let route = Route::http(Domain::parse("a.test").unwrap(), "www".parse().unwrap())
        .with_certificate(Certificate::without_key(&short.unwrap().pem()).unwrap())
        .with_auto_tls();
    let on_day = |day: u64| certificate("www", &route, Time::from_millis(day * 86_400_000));
    assert_eq!(on_day(4), None);
    assert!(on_day(5).unwrap().text.contains("ACME_CONTACT"));
}

#[test]
fn the_wildcard_of_all_apps_is_not_to_be_replaced_with_a_certificate_for_one_name() {
    for (name, remedy) in [
        ("*.a.test", "--tls-cert"),
        ("controller.a.test", "--auto-tls"),
    ] {
        let mut ended = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
        ended.not_after = rcgen::date_time_ymd(2020, 1, 1);
        let ended = ended
            .self_signed(&rcgen::KeyPair::generate().unwrap())
            .unwrap();
        let domain = Domain::parse("controller.a.test").unwrap();
        let route = Route::http(domain, "controller".parse().unwrap())
            .with_certificate(Certificate::without_key(&ended.pem()).unwrap());
        let alert = certificate("controller", &route, Time::now()).unwrap();
        assert!(format!("{alert:?}").contains(remedy), "{alert:?}");
    }
}
