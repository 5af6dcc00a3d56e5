use serde_json::json;

use super::*;

#[test]
fn keys_that_were_made_together_are_restored_in_parts_that_fit() {
    let put = |(number, bytes)| Op::put(Key::parse(format!("k{number}")).unwrap(), vec![0; bytes]);
    let sizes = [400_000; 5].into_iter().chain([1; 200]);
    let parts = split(sizes.enumerate().map(put).collect(), &Limits::LEAST);
    let lengths: Vec<_> = parts.iter().map(Vec::len).collect();
    assert_eq!(lengths, [2, 2, 128, 73]);
}

#[test]
fn a_deployment_is_restored_after_its_formations_and_before_its_apps_deletion() {
    let key = |kind| Key::parse(format!("controller/state/{kind}/shop")).unwrap();
    let put = |kind| Op::put(key(kind), "{}");
    let store = vec![
        vec![put("deployments"), put("deploying"), put("formations")],
        vec![put("deletions")],
        vec![put("scales")],
    ];
    let (_, last) = in_turn(store, &[]);
    let written = last.iter().flatten().map(|it| it.key().clone());
    let wanted = [
        "formations",
        "scales",
        "deployments",
        "deploying",
        "deletions",
    ];
    assert_eq!(Vec::from_iter(written), wanted.map(key));
}

#[test]
fn a_rotation_after_a_restore_repeats_no_password() {
    let key = Key::parse(format!("{RESOURCES}shop")).unwrap();
    let unfinished = Op::put(key, r#"{"rotations":1,"begun_rotation":2}"#);
    let (first, _) = in_turn(vec![vec![unfinished]], &[]);
    let Op::Put { value, .. } = &first[0][0] else {
        panic!("{first:?}");
    };
    let resource: Value = serde_json::from_slice(value).unwrap();
    assert!(resource["rotations"].as_u64() > Some(1_000_000));
    assert!(resource["begun_rotation"].as_u64() > resource["rotations"].as_u64());
}

#[test]
fn a_critical_app_of_a_user_starts_after_its_slug_and_its_volumes_are_back() {
    let app = |id: &str, marks: &[&str]| {
        let mut app = App {
            id: id.to_owned(),
            ..App::default()
        };
        for &mark in marks {
            app.meta.insert(mark.to_owned(), "true".to_owned());
        }
        app
    };
    let apps = [
        app("router", &[App::SYSTEM, App::CRITICAL]),
        app("shop", &[App::CRITICAL]),
    ];
    let key = |app: &str| Key::parse(format!("controller/state/formations/{app}/v1")).unwrap();
    let store = vec![vec![
        Op::put(key("router"), "{}"),
        Op::put(key("shop"), "{}"),
    ]];
    let (first, last) = in_turn(store, &apps);
    assert!(first[0].iter().map(Op::key).eq([&key("router")]));
    assert!(last[0].iter().map(Op::key).eq([&key("shop")]));
}

#[test]
fn crons_are_restored_last() {
    let key = Key::parse(format!("{APPS}shop")).unwrap();
    let app = json!({"id": "shop", "unknown": 1, "crons": [{"name": "bill"}]});
    let (first, last) = in_turn(vec![vec![Op::put(key, app.to_string())]], &[]);
    let without = json!({"id": "shop", "unknown": 1});
    assert_eq!(values::<Value>(&first, APPS), [without]);
    assert_eq!(values::<Value>(&last, APPS), [app]);
}
