use super::*;

#[test]
fn the_plain_command_of_a_cron_needs_no_shell_in_an_image() {
    let settings = Settings::parse("cron.it = { schedule = '@daily', command = 'tidy up' }");
    let (cron, mut release) = (&settings.unwrap().cron["it"], Release::default());
    assert_eq!(cron.args(&release), ["sh", "-c", "tidy up"]);
    release.meta.insert(IMAGE.to_owned(), "shop".to_owned());
    assert_eq!(cron.args(&release), ["tidy", "up"]);
}

#[test]
fn routes_may_differ_between_apps() {
    let of = |text, name| {
        let route = Settings::parse(text).unwrap().route.unwrap();
        route.of(&App::named(name)).cloned().unwrap_or_default()
    };
    let each = "route = { shop = ['example.com'] }";
    assert_eq!(of(each, "shop"), ["example.com"]);
    assert!(of(each, "shop-staging").is_empty());
    assert_eq!(of("route = ['example.com']", "shop"), ["example.com"]);
}

#[test]
fn nobody_pushes_a_limit_that_lets_a_build_take_all_process_ids() {
    let settings = Settings::parse("[limit.slugbuilder]\nmax_pids = 4000000").unwrap();
    let changed = settings.build_resources(ProcessResources::of_builds(), true);
    let error = changed.unwrap_err().to_string();
    assert!(error.contains("8192 is the most"), "{error}");
}

#[test]
fn the_controller_decides_who_may_give_other_jobs_many_processes() {
    let settings = Settings::parse("[limit.web]\nmax_pids = 10000").unwrap();
    let mut release = Release::default();
    release
        .processes
        .insert("web".to_owned(), ProcessType::default());
    settings.change(&mut release, true).unwrap();
}

#[test]
fn a_webhook_may_raise_a_lowered_limit_up_to_the_default() {
    let raise = |resources, pids: i64| {
        let settings = Settings::parse(&format!("[limit.slugbuilder]\nmax_pids = {pids}"));
        settings.unwrap().build_resources(resources, false)
    };
    let lowered = raise(ProcessResources::default(), 100).unwrap();
    let usual = raise(lowered, USUAL_PROCESSES).unwrap();
    raise(usual, USUAL_PROCESSES + 1).unwrap_err();
}

#[test]
fn a_kind_of_database_that_is_named_twice_counts_once() {
    let settings = Settings::parse("database = ['redis', 'postgres', 'redis']");
    assert_eq!(settings.unwrap().database, ["redis", "postgres"]);
}

#[test]
fn a_health_path_for_a_type_without_a_port_is_refused() {
    let settings = Settings::parse("[health]\nworker = '/up'").unwrap();
    let mut release = Release {
        processes: [("worker".to_owned(), ProcessType::default())].into(),
        ..Release::default()
    };
    let error = settings.change(&mut release, true).unwrap_err().to_string();
    assert!(error.contains("worker has no port"), "{error}");
}

#[test]
fn what_is_not_understood_is_named_with_what_was_meant() {
    for (text, why) in [
        ("scales = 1", "scales is not known: did you mean scale?"),
        (
            "web = 1",
            "web is not known: use cron, database, directory, dockerfile, health, limit, release, route, scale",
        ),
        (
            "[limit.web]\nmemroy = \"1G\"",
            "limit.web.memroy is not known: did you mean limit.web.memory?",
        ),
        (
            "[limit.web]\nmemory = \"much\"",
            "limit.web.memory: \"much\" is not a size, as in 512M or 10G",
        ),
        (
            "[postgres]",
            "postgres: databases are named like `database = [\"postgres\"]`",
        ),
        (
            "\n[scale]\nweb = \"two\"",
            "line 3: invalid type: string \"two\", expected u32",
        ),
        (
            "[cron.x]\ncommand = \"./x\"",
            "line 1: missing field `schedule`",
        ),
    ] {
        let error = Settings::parse(text).unwrap_err().to_string();
        assert_eq!(error, format!("flynn.toml: {why}"), "{text}");
    }
    let late = Settings::parse("cron.x = { schedule = '0 25 * * *', command = 'x' }");
    let error = late.unwrap_err().to_string();
    assert!(error.starts_with("flynn.toml: cron.x: "), "{error}");
}

#[test]
fn deep_tables_are_refused_without_overflowing_the_stack() {
    let open = format!("{{{}=", ["a"; 79].join("."));
    let deep = format!("{}1{}", open.repeat(79), "}".repeat(79));
    for (text, why) in [
        (format!("x={deep}"), "x is not known"),
        (format!("directory={deep}"), "give one value for all apps"),
        (format!("x={deep}\nx=1"), "duplicate key"),
    ] {
        let error = Settings::parse(&text).unwrap_err().to_string();
        assert!(error.contains(why), "{error}");
    }
}

#[test]
fn too_many_levels_are_refused_with_what_to_do() {
    for text in [
        format!("{}=1", ["a"; 100].join(".")),
        format!("a={}{}", "[".repeat(100), "]".repeat(100)),
    ] {
        let error = Settings::parse(&text).unwrap_err().to_string();
        assert!(error.contains("nested too deeply: use fewer"), "{error}");
    }
}

#[test]
fn a_text_has_the_same_size_limit_as_a_file() {
    let longest = "#".repeat(64 << 10);
    Settings::parse(&longest).unwrap();
    let error = Settings::parse(&format!("{longest}#")).unwrap_err();
    assert!(error.to_string().contains("64 KiB"), "{error}");
}

#[test]
fn one_app_of_several_may_be_at_the_top() {
    let source = tempfile::tempdir().unwrap();
    let text = "directory = { shop = '.', api = 'api' }\nrelease = './migrate'";
    fs::write(source.path().join("flynn.toml"), text).unwrap();
    let (dir, settings) = Settings::of(source.path(), &App::named("shop")).unwrap();
    assert_eq!(dir, source.path());
    assert_eq!(settings.release.as_deref(), Some("./migrate"));
}

#[test]
fn a_mistake_at_the_beginning_of_a_line_is_in_that_line() {
    let error = Settings::parse("release = 'a'\nrelease = 'b'\n").unwrap_err();
    assert!(error.to_string().contains("line 2: "), "{error}");
}
