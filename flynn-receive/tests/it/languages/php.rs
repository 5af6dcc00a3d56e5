//! The buildpack for PHP.

use super::{answer_of, is_there, printed, say_skipped};
use crate::{builds::Workshop, process::Process};

#[tokio::test]
async fn php_runs_the_compile_script_of_composer() {
    if !is_there("php-cgi") || !is_there("php") {
        return say_skipped(&["php"]);
    }
    let app = Workshop::new();
    // It stands in for composer on a host that has none.
    let composer = "<?php if (in_array('compile', $argv)) touch('made');";
    app.file("composer.json", r#"{"scripts": {"compile": "touch made"}}"#)
        .file("composer.phar", composer)
        .file("index.php", "");
    assert_eq!(printed(app, "ls made", &[]).await, "made\n");
}

#[tokio::test]
async fn herokus_server_for_php_is_refused_with_what_to_do() {
    let mut workshop = Workshop::new();
    workshop
        .file("index.php", "")
        .file("Procfile", "web: vendor/bin/heroku-php-apache2 web/\n");
    workshop.refusal().await;
    let output = &workshop.output;
    let remedy = "delete its line `web:`, or the file if it has no other";
    assert!(output.contains(remedy), "{output}");
}

#[tokio::test]
async fn the_refusal_of_herokus_server_says_that_its_rules_are_lost() {
    let mut workshop = Workshop::new();
    workshop
        .file("public/index.php", "")
        .file("Procfile", "web: heroku-php-nginx -C nginx.conf public/\n");
    workshop.refusal().await;
    let said = "lighttpd does not read the settings that the Procfile gives";
    assert!(workshop.output.contains(said), "{}", workshop.output);
}

#[tokio::test]
async fn php_publishes_no_file_that_herokus_server_would_hide() {
    if !is_there("php-cgi") {
        return say_skipped(&["php"]);
    }
    for (page, other, why) in [
        ("site/index.php", "config.yml", "there is no index.php"),
        ("site/index.php", "index.html", "there is no index.php"),
        (
            "index.php",
            "private/.htaccess",
            "private/.htaccess may restrict",
        ),
        (
            "htdocs/index.php",
            "htdocs/a/.htaccess",
            "htdocs/a/.htaccess may restrict",
        ),
    ] {
        let mut workshop = Workshop::new();
        workshop
            .file("composer.json", "{}")
            .file(page, "")
            .file(other, "  Require all denied\n");
        workshop.refusal().await;
        assert!(workshop.output.contains(why), "{}", workshop.output);
    }
    for guard in [
        "Order allow,deny\n",
        "RewriteRule .* - [forbidden]\n",
        "<Files secret>\nOrder allow,deny\n</Files>\nAllow from all\n",
        "Order allow,deny\n<Files open>\nAllow from all\n</Files>\n",
        "<Files a>\nAllow from all\n</Files>\n<Files b>\nOrder allow,deny\n</Files>\n",
    ] {
        let mut workshop = Workshop::new();
        workshop
            .file("public/index.php", "")
            .file("public/.htaccess", guard);
        workshop.refusal().await;
        assert!(
            workshop.output.contains("may restrict"),
            "{}",
            workshop.output
        );
    }
    for guard in ["Require valid-user\n", "Require ip 10.0.0.0/8\n"] {
        let mut above = Workshop::new();
        above.file("public/index.php", "").file(".htaccess", guard);
        above.refusal().await;
        assert!(above.output.contains("may restrict"), "{}", above.output);
    }
    let mut worker = Workshop::new();
    worker
        .file("composer.json", "{}")
        .file("Procfile", "worker: php work.php\n");
    let built = worker.build().await.unwrap();
    assert!(built.processes.keys().eq(["worker"]), "{built:?}");
}

#[tokio::test]
async fn php_serves_an_index_html_and_takes_no_app_of_another_language() {
    if !is_there("php-cgi") || !is_there("npm") {
        return say_skipped(&["php"]);
    }
    let site = Workshop::new();
    site.file("composer.json", "{}")
        .file("public/.htaccess", "Order allow,deny\nAllow from all\n")
        .file("public/index.html", "hello");
    assert!(answer_of(site, "PHP").await.ends_with("hello"));
    let mut node = Workshop::new();
    node.file("package.json", r#"{"scripts": {"start": "true"}}"#)
        .file("www/index.php", "");
    node.build().await.unwrap();
    assert!(!node.output.contains("PHP"), "{}", node.output);
}

#[tokio::test]
async fn php_keeps_sessions_where_a_container_can_write() {
    if !is_there("php-cgi") {
        return say_skipped(&["php"]);
    }
    let site = Workshop::new();
    site.file(
        "index.php",
        "<?php session_start(); echo 'in [', session_save_path(), ']';",
    );
    assert!(answer_of(site, "PHP").await.ends_with("in []"));
}

#[tokio::test]
async fn php_has_the_settings_for_production_without_those_of_its_host() {
    if !is_there("php-cgi") || !is_there("php") {
        return say_skipped(&["php"]);
    }
    let site = Workshop::new();
    let page = "<?php foreach (['register_argc_argv', 'zend.assertions', 'zend.exception_ignore_args', 'output_buffering'] as $name) echo (int) ini_get($name), ' ';";
    site.file("index.php", page).file("empty.ini", "");
    let line = "php-cgi -q index.php; php -r 'echo $argv[1];' argument";
    let said = printed(site, line, &[("PHPRC", "empty.ini")]).await;
    assert_eq!(said, "0 -1 1 4096 argument");
}

#[tokio::test]
async fn php_serves_the_pages_of_directories_and_knows_its_visitors() {
    if !is_there("php-cgi") {
        return say_skipped(&["php"]);
    }
    let mut site = Workshop::new();
    site.file("public/index.php", "framework")
        .file("public/admin/index.php", "admin")
        .file(
            "public/who.php",
            "<?= $_SERVER['HTTPS'], ' ', $_SERVER['REMOTE_ADDR'];",
        );
    let sources = ["view.phtml", "OLD.PHP", "old.php5", "a.php.bak", "a.php~"];
    for name in sources {
        site.file(&format!("public/{name}"), "<?php // secret");
    }
    let built = site.build().await.unwrap();
    let slug = site.unpack();
    let mut web = Process::start(slug.path(), &built.processes["web"], &[]);
    assert!(web.get("/admin/?a=1").await.ends_with("admin"));
    assert!(web.get("/admin/users").await.ends_with("framework"));
    for name in sources {
        let answer = web.get(&format!("/{name}")).await;
        assert!(answer.starts_with("HTTP/1.1 403"), "{name}: {answer}");
    }
    let cookie = "x".repeat(20_000);
    let routed = format!(
        "X-Forwarded-For: 6.6.6.6, 192.0.2.1\r\nX-Forwarded-Proto: https\r\nCookie: {cookie}\r\n"
    );
    let who = web.get_with("/who.php", &routed).await;
    assert!(who.ends_with("on 192.0.2.1"), "{who}");
    web.stop().await;
}

#[tokio::test]
async fn php_runs_no_upload_that_apache_would_not_run() {
    if !is_there("php-cgi") {
        return say_skipped(&["php"]);
    }
    let guards = [
        ("a", "php_flag engine off\r\n"),
        ("b/c", "RemoveHandler .phtml .php\n"),
        ("d(1)", "<FilesMatch x>\n  SetHandler None\n</FilesMatch>\n"),
    ];
    let mut site = Workshop::new();
    site.file("public/index.php", "")
        .file("public/b/page.php", "<?= 'ran';");
    for (dir, guard) in guards {
        site.file(&format!("public/{dir}/.htaccess"), guard)
            .file(&format!("public/{dir}/7/x.php"), "<?= 'ran';")
            .file(&format!("public/{dir}/x.txt"), "shown");
    }
    let built = site.build().await.unwrap();
    let slug = site.unpack();
    let mut web = Process::start(slug.path(), &built.processes["web"], &[]);
    assert!(web.get("/b/page.php").await.ends_with("ran"));
    for (dir, _) in guards {
        assert!(web.get(&format!("/{dir}/x.txt")).await.ends_with("shown"));
        for script in ["7/x.php", "7/x.php/y", "7/x.%70hp", "/7/./x.php?a"] {
            let answer = web.get(&format!("/{dir}/{script}")).await;
            assert!(answer.starts_with("HTTP/1.1 403"), "{script}: {answer}");
        }
    }
    web.stop().await;
}

/// Without a framework, no rule sends odd paths to `index.php`.
#[tokio::test]
async fn php_lets_no_odd_path_round_its_rules() {
    if !is_there("php-cgi") {
        return say_skipped(&["php"]);
    }
    let mut site = Workshop::new();
    site.file("index.php", "")
        .file(".env", "secret")
        .file("view.phtml", "secret")
        .file("grün.txt", "shown")
        .file("uploads/.htaccess", "php_flag engine off\n")
        .file("uploads/index.php", "")
        .file("uploads/x.php", "");
    let built = site.build().await.unwrap();
    let slug = site.unpack();
    let mut web = Process::start(slug.path(), &built.processes["web"], &[]);
    assert!(web.get("/gr%C3%BCn.txt?%80").await.ends_with("shown"));
    for path in [
        "/.env/%80",
        "/view.phtml/x",
        "/uploads/x.php/%80",
        "/uploads/",
    ] {
        let answer = web.get(path).await;
        assert!(answer.starts_with("HTTP/1.1 403"), "{path}: {answer}");
    }
    web.stop().await;
}

#[tokio::test]
async fn php_runs_no_upload_behind_a_link() {
    if !is_there("php-cgi") {
        return say_skipped(&["php"]);
    }
    let mut site = Workshop::new();
    site.file("artisan", "")
        .file("public/index.php", "")
        .file("uploads/.htaccess", "Require all denied\n")
        .file("uploads/x.php", "")
        .link("public/files", "../uploads");
    site.refusal().await;
    let said = "public/files/.htaccess may restrict";
    assert!(site.output.contains(said), "{}", site.output);

    site.file("uploads/.htaccess", "php_flag engine off\n");
    let built = site.build().await.unwrap();
    let slug = site.unpack();
    // As `artisan storage:link` does when the job starts.
    std::os::unix::fs::symlink("../uploads", slug.path().join("public/storage")).unwrap();
    let mut web = Process::start(slug.path(), &built.processes["web"], &[]);
    for path in ["/files/x.php", "/storage/x.php"] {
        let answer = web.get(path).await;
        assert!(answer.starts_with("HTTP/1.1 403"), "{path}: {answer}");
    }
    web.stop().await;
}

#[tokio::test]
async fn php_refuses_a_huge_body_unread_unless_the_app_has_a_limit_of_its_own() {
    if !is_there("php-cgi") {
        return say_skipped(&["php"]);
    }
    for (settings, status) in [("", "413"), ("post_max_size = 2G\n", "100")] {
        let mut site = Workshop::new();
        site.file("public/index.php", "")
            .file("public/.user.ini", settings);
        let built = site.build().await.unwrap();
        let slug = site.unpack();
        let mut web = Process::start(slug.path(), &built.processes["web"], &[]);
        let answer = web.post_unsent(1 << 30).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}")),
            "{answer}"
        );
    }
}

#[tokio::test]
async fn php_hides_the_files_of_composer_when_it_serves_the_whole_repository() {
    if !is_there("php-cgi") {
        return say_skipped(&["php"]);
    }
    let mut site = Workshop::new();
    let hidden = ["composer.json", "auth.json", "vendor/tool/run.php"];
    for name in hidden {
        site.file(name, "{}");
    }
    site.file("index.php", "").file("js/vendor/a.js", "shown");
    site.file("flynn.toml", "")
        .file("Procfile", "worker: true\n");
    let built = site.build().await.unwrap();
    let slug = site.unpack();
    let mut web = Process::start(slug.path(), &built.processes["web"], &[]);
    assert!(web.get("/js/vendor/a.js").await.ends_with("shown"));
    for name in hidden.into_iter().chain(["flynn.toml", "Procfile"]) {
        for end in ["", "/", "/x"] {
            let answer = web.get(&format!("/{name}{end}")).await;
            assert!(answer.starts_with("HTTP/1.1 403"), "{name}{end}: {answer}");
        }
    }
}

#[tokio::test]
async fn php_needs_no_composer_for_extensions_and_names_the_missing_one() {
    if !is_there("php-cgi") {
        return say_skipped(&["php"]);
    }
    let mut workshop = Workshop::of_sample("php-web");
    let wants = |extension| format!(r#"{{"require": {{"php": ">=7", "ext-{extension}": "*"}}}}"#);
    workshop.file("composer.json", &wants("pdo"));
    workshop.build().await.unwrap();
    workshop.file("composer.json", &wants("absent"));
    workshop.refusal().await;
    let said = "this host lacks the extension absent of PHP";
    assert!(workshop.output.contains(said), "{}", workshop.output);
}
