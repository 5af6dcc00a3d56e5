//! What each buildpack makes of its kind of app: the example of each really answers.

use std::{fs, io::Write, path::Path, process::Command};

use crate::{
    builds::Workshop,
    process::{Process, receive_program},
};

/// An example, the program without which it cannot be tried, and what the push says of the process that it chose.
const EXAMPLES: [(&str, &str, &str); 7] = [
    ("python-web", "python3", "python3 app.py, from the Procfile"),
    (
        "node-web",
        "npm",
        "node server.js, the start script of package.json",
    ),
    (
        "ruby-web",
        "puma",
        "puma --bind tcp://0.0.0.0:$PORT, guessed from config.ru",
    ),
    (
        "go-web",
        "go",
        "go-web, the program of the module example.com/go-web",
    ),
    (
        "php-web",
        "php-cgi",
        "lighttpd -D -f .flynn/php/lighttpd.conf, which serves public/index.php",
    ),
    (
        "java-web",
        "mvn",
        "java -Dserver.port=$PORT $JAVA_OPTS -jar target/java-web-1.0.jar, the jar that can be run",
    ),
    (
        "static-site",
        "sh",
        ".flynn/static-server, which serves public",
    ),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_example_of_each_buildpack_is_built_and_answers() {
    let mut skipped = Vec::new();
    for (name, program, process) in EXAMPLES {
        let has_plugins = Path::new(MAVEN_PLUGINS).exists() || program != "mvn";
        if !is_there(program) || !has_plugins {
            skipped.push(name);
            continue;
        }
        let mut workshop = Workshop::of_sample(name);
        let tools = tempfile::tempdir().unwrap();
        let server = receive_program(tools.path());
        let server = server.to_string_lossy().into_owned();
        workshop
            .env
            .insert("FLYNN_STATIC_SERVER".to_owned(), server);
        if program == "mvn" {
            // Debian's packages have what Maven would fetch.
            let config = format!("--offline\n-Dmaven.repo.local={MAVEN_REPOSITORY}\n");
            workshop.file(".mvn/maven.config", &config);
        }
        let built = workshop.build().await.unwrap();
        let said = format!("       web: {process}\n");
        assert!(workshop.output.contains(&said), "{}", workshop.output);
        let slug = workshop.unpack();
        let mut web = Process::start(slug.path(), &built.processes["web"], &[]);
        let answer = web.get("/").await;
        assert!(answer.contains(&format!("Hello from {name}")), "{answer}");
        web.stop().await;
    }
    say_skipped(&skipped);
}

/// Says it to who runs the tests: what a test prints is not shown when it passes.
pub(crate) fn say_skipped(what: &[&str]) {
    if !what.is_empty() {
        let what = what.join(", ");
        let line = format!("skipped, for want of their runtimes: {what}\n");
        std::io::stderr().write_all(line.as_bytes()).unwrap();
    }
}

const MAVEN_REPOSITORY: &str = "/usr/share/maven-repo";
const MAVEN_PLUGINS: &str = "/usr/share/maven-repo/org/apache/maven/plugins/maven-jar-plugin";

pub(crate) fn is_there(program: &str) -> bool {
    let found = Command::new("sh")
        .args(["-c", "command -v \"$0\"", program])
        .output();
    found.unwrap().status.success()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_front_end_is_built_with_the_apps_variables_and_served_as_a_site() {
    let mut workshop = Workshop::new();
    let build = r#"node -e 'const fs = require(\"fs\"); fs.mkdirSync(\"dist\"); fs.writeFileSync(\"dist/index.html\", process.env.SETTING)'"#;
    let package = format!(r#"{{"scripts": {{"dev": "vite", "build": "{build}"}}}}"#);
    workshop.file("package.json", &package);
    let built = workshop.build().await.unwrap();
    assert_eq!(built.processes["web"], ".flynn/static-server");
    let said = "web: .flynn/static-server, which serves what the build script left in dist\n";
    assert!(workshop.output.contains(said), "{}", workshop.output);
    let slug = workshop.unpack();
    let page = fs::read_to_string(slug.path().join("dist/index.html"));
    assert_eq!(page.unwrap(), "from the app");
}

/// What `detect` or `release` of a buildpack prints for an app, without a build.
fn said_by(script: &str, app: &Workshop) -> String {
    let packs = Path::new(env!("CARGO_MANIFEST_DIR")).join("buildpacks");
    let mut shell = Command::new("sh");
    let output = shell.arg(packs.join(script)).arg(&app.source).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
}

#[test]
fn a_start_script_that_runs_a_server_is_not_taken_for_a_site() {
    for (start, web) in [
        ("vite build && node server.js", "npm start"),
        ("webpack --watch & node server.js", "npm start"),
        ("vite-node server.ts", "npm start"),
        ("vite", ".flynn/static-server"),
        ("vite build && vite preview", ".flynn/static-server"),
        ("webpack-dev-server --open", ".flynn/static-server"),
        ("npx serve@14 dist", ".flynn/static-server"),
    ] {
        let app = Workshop::new();
        let package = format!(r#"{{"scripts": {{"build": "true", "start": "{start}"}}}}"#);
        app.file("package.json", &package)
            .file("dist/index.html", "");
        let said = said_by("node/bin/release", &app);
        assert!(said.contains(&format!("web: {web:?}")), "{start}: {said}");
    }
}

#[test]
fn a_directory_with_a_server_is_not_taken_for_a_site() {
    for server in ["dist/server.js", "dist/server.mjs", "dist/server.cjs"] {
        let app = Workshop::new();
        app.file("package.json", r#"{"scripts": {"build": "tsc"}}"#)
            .file("dist/index.html", "")
            .file(server, "");
        let said = said_by("node/bin/release", &app);
        assert_eq!(said, "default_process_types: {}\n", "{server}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn public_is_taken_for_a_site_only_if_the_build_writes_there() {
    let app_that_writes = |file: &str| {
        let app = Workshop::new();
        let package = format!(r#"{{"scripts": {{"build": "touch {file}"}}}}"#);
        app.file("package.json", &package)
            .file("public/index.html", "");
        app
    };
    let built = app_that_writes("public/bundle.js").build().await.unwrap();
    assert_eq!(built.processes["web"], ".flynn/static-server");
    let mut app = app_that_writes("api.js");
    let why = app.refusal().await;
    assert!(why.contains("add a Procfile"), "{why}");
    let remedy = "with the lines `node` and `static`";
    assert!(app.output.contains(remedy), "{}", app.output);
    app.file(".buildpacks", "node\nstatic\n");
    let built = app.build().await.unwrap();
    assert_eq!(built.processes["web"], ".flynn/static-server");
}

#[test]
fn the_site_of_angular_is_found_below_dist() {
    for site in ["dist/shop/browser", "dist/shop"] {
        let app = Workshop::new();
        let package = r#"{"scripts": {"build": "ng build", "start": "ng serve"}}"#;
        app.file("package.json", package)
            .file(&format!("{site}/index.html"), "");
        let said = said_by("node/bin/release", &app);
        assert!(said.contains("npm start"), "without angular.json: {said}");
        app.file("angular.json", "{}");
        let said = said_by("node/bin/release", &app);
        assert!(said.ends_with(&format!("left in {site}\n")), "{said}");
    }
}

#[test]
fn an_app_with_a_prestart_script_is_started_by_npm() {
    for package in [
        r#"{"scripts": {"prestart": "node migrate.js", "start": "node server.js"}}"#,
        r#"{"scripts": {"prestart": "node migrate.js"}}"#,
    ] {
        let app = Workshop::new();
        app.file("package.json", package).file("server.js", "");
        let said = said_by("node/bin/release", &app);
        assert!(said.contains(r#"web: "npm start""#), "{package}: {said}");
    }
}

#[test]
fn a_prestart_script_that_only_builds_is_left_out() {
    for prestart in ["npm run build", "tsc"] {
        let app = Workshop::new();
        let package = format!(
            r#"{{"scripts": {{"build": "tsc", "prestart": "{prestart}", "start": "node ."}}}}"#
        );
        app.file("package.json", &package);
        let said = said_by("node/bin/release", &app);
        assert!(said.contains(r#"web: "node .""#), "{prestart}: {said}");
    }
}

#[test]
fn nest_without_its_tools_is_started_by_its_script_for_production() {
    let app = Workshop::new();
    let package = r#"{"scripts": {"build": "nest build", "start": "nest start", "start:prod": "node dist/main"}}"#;
    app.file("package.json", package);
    let said = said_by("node/bin/release", &app);
    let web = r#"web: "node dist/main" # the start:prod script"#;
    assert!(said.contains(web), "{said}");
    app.file("node_modules/.bin/nest", "");
    let said = said_by("node/bin/release", &app);
    assert!(said.contains(r#"web: "npm start""#), "{said}");
}

#[test]
fn the_servers_that_nuxt_and_sveltekit_build_are_started() {
    for (files, web) in [
        (
            &[".output/server/index.mjs"][..],
            r#"web: "node .output/server/index.mjs""#,
        ),
        (
            &["build/index.js", "build/handler.js"],
            r#"web: "node build/index.js""#,
        ),
        (
            &["build/index.js", "build/index.html"],
            r#"web: ".flynn/static-server""#,
        ),
    ] {
        let app = Workshop::new();
        app.file("package.json", r#"{"scripts": {"build": "true"}}"#);
        for file in files {
            app.file(file, "");
        }
        let said = said_by("node/bin/release", &app);
        assert!(said.contains(web), "{said}");
    }
}

#[test]
fn a_python_script_does_not_make_an_app_of_node_or_go_one_of_python() {
    for (file, command, detected) in [
        ("package.json", "node server.js", ""),
        ("go.mod", "shop # was python3 tool.py", ""),
        ("package.json", "python3 -m tool", "Python\n"),
        ("go.mod", "./tool.py", "Python\n"),
        ("README", "./start", "Python\n"),
    ] {
        let app = Workshop::new();
        app.file(file, "")
            .file("tool.py", "")
            .file("Procfile", &format!("web: {command}\n"));
        let said = said_by("python/bin/detect", &app);
        assert_eq!(said, detected, "{file}, {command}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_15_keeps_typescript_for_its_settings_and_its_cache_for_the_next_build() {
    let mut workshop = Workshop::new();
    let package = r#"{"scripts": {"build": "mkdir -p .next/cache && ls .next/cache && touch .next/cache/compiled", "start": "true"},
        "dependencies": {"next": "file:next"}, "devDependencies": {"typescript": "file:typescript"}}"#;
    workshop
        .file("package.json", package)
        .file("next.config.ts", "")
        .file("next/package.json", r#"{"version": "15.5.0"}"#)
        .file("typescript/package.json", r#"{"version": "5.0.0"}"#);
    workshop.build().await.unwrap();
    workshop.build().await.unwrap();
    let said = &workshop.output;
    assert!(said.contains("\ncompiled\n"), "{said}");
    let slug = workshop.unpack();
    assert!(slug.path().join("node_modules/typescript").exists());
    assert!(!slug.path().join(".next/cache").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_of_a_python_app_is_guessed_from_what_is_installed() {
    let mut workshop = Workshop::new();
    workshop
        .file("requirements.txt", "gunicorn==27.0.1\n")
        .file("app.py", "app = Flask(__name__)\n");
    workshop.build().await.unwrap();
    let said = "       web: gunicorn app:app, guessed from app.py\n";
    assert!(workshop.output.contains(said), "{}", workshop.output);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn python_runs_herokus_hooks_and_fails_with_them() {
    let mut app = Workshop::new();
    app.file("app.py", "")
        .file("Procfile", "web: true\n")
        .file("bin/pre_compile", "#!/bin/sh\nexit 1\n");
    app.refusal().await;
    let said = &app.output;
    assert!(said.contains("bin/pre_compile failed"), "{said}");
    let post = "#!/bin/sh\npython -c 'import sys; print(sys.prefix[-5:])' >>made\n";
    app.file("bin/pre_compile", "#!/bin/sh\necho $SETTING >made\n")
        .file("bin/post_compile", post);
    assert_eq!(printed(app, "cat made", &[]).await, "from the app\n.venv\n");
}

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

/// Runs a script in the source, as its developer does before a push.
fn develop(workshop: &Workshop, script: &str) {
    let mut shell = Command::new("sh");
    let output = shell
        .args(["-ec", script])
        .current_dir(&workshop.source)
        .output()
        .unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
}

/// Builds the app, which must say `said`, and returns its answer.
async fn answer_of(mut workshop: Workshop, said: &str) -> String {
    let built = workshop.build().await.unwrap();
    assert!(workshop.output.contains(said), "{}", workshop.output);
    let slug = workshop.unpack();
    let mut web = Process::start(slug.path(), &built.processes["web"], &[]);
    let answer = web.get("/").await;
    web.stop().await;
    answer
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn yarn_and_pnpm_install_what_their_lock_files_name() {
    for (manager, version) in [("yarn", 1), ("pnpm", 10)] {
        let workshop = Workshop::of_sample("node-web");
        // What an install script makes must stay.
        develop(
            &workshop,
            "npm pkg set 'scripts.postinstall=touch node_modules/ms/made'",
        );
        let lock = format!(
            "rm package-lock.json; npx --yes {manager}@{version} install; rm -r node_modules"
        );
        develop(&workshop, &lock);
        workshop.file(
            "Procfile",
            &format!(
                "web: {manager} --version && cat node_modules/ms/made && exec node server.js\n"
            ),
        );
        let answer = answer_of(workshop, &format!("Installing packages with {manager}")).await;
        assert!(answer.contains("Hello from node-web"), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_members_of_a_pnpm_workspace_keep_their_packages() {
    let mut app = Workshop::new();
    let package = r#"{"scripts": {"build": "true", "start": "node api"}}"#;
    app.file("package.json", package)
        .file("pnpm-workspace.yaml", "packages:\n  - api\n")
        .file("api/package.json", r#"{"dependencies": {"ms": "2.1.3"}}"#);
    let lock = "npx --yes pnpm@10 install --lockfile-only";
    develop(&app, lock);
    app.build().await.unwrap();
    let slug = app.unpack();
    assert!(slug.path().join("api/node_modules/ms/index.js").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn yarn_keeps_what_postinstall_patched_in_an_app_with_a_build_script() {
    let mut app = Workshop::new();
    let package = r#"{"scripts": {"postinstall": "echo patched > node_modules/ms/index.js", "build": "true", "start": "true"},
        "dependencies": {"ms": "2.1.3"}, "devDependencies": {"tool": "file:tool"}}"#;
    app.file("package.json", package).file(
        "tool/package.json",
        r#"{"name": "tool", "version": "1.0.0"}"#,
    );
    develop(&app, "npx --yes yarn@1 install; rm -r node_modules");
    app.build().await.unwrap();
    let slug = app.unpack();
    let code = fs::read_to_string(slug.path().join("node_modules/ms/index.js"));
    assert_eq!(code.unwrap(), "patched\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_push_says_that_the_lock_file_of_bun_is_not_read() {
    let mut app = Workshop::new();
    app.file("package.json", r#"{"dependencies": {}}"#)
        .file("server.js", "")
        .file("bun.lock", "{}");
    app.build().await.unwrap();
    let said = " !     bun.lock is not read";
    assert!(app.output.contains(said), "{}", app.output);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn uv_and_poetry_install_what_their_lock_files_name() {
    // The developer's tools, which only write the lock files. They are installed once; each build installs its own.
    let tools = concat!(env!("CARGO_TARGET_TMPDIR"), "/uv-and-poetry");
    let install = format!(
        "test -e '{tools}/installed' && exit; python3 -m venv --clear '{tools}'; '{tools}/bin/pip' install --no-compile uv poetry; touch '{tools}/installed'"
    );
    develop(&Workshop::new(), &install);
    for manager in ["uv", "poetry"] {
        let mut workshop = Workshop::of_sample("python-web");
        let project = "[project]\nname = 'web'\nversion = '1'\nrequires-python = '>=3.9'\ndependencies = ['waitress']\n";
        workshop.file("pyproject.toml", project);
        let lock = format!(
            "rm requirements.txt; POETRY_VIRTUALENVS_CREATE=false '{tools}/bin/{manager}' lock"
        );
        develop(&workshop, &lock);
        if manager == "poetry" {
            // The project itself is installed too, and is found after the slug has moved.
            let procfile = "web: python3 -c 'import web' && exec python3 app.py\n";
            workshop
                .file("src/web/__init__.py", "")
                .file("Procfile", procfile);
        } else {
            let edited = project.replace("'waitress'", "'waitress', 'six'");
            workshop.file("pyproject.toml", &edited);
            workshop.refusal().await;
            assert!(workshop.output.contains("uv lock"), "{}", workshop.output);
            workshop.file("pyproject.toml", project);
        }
        let answer = answer_of(workshop, &format!("Installing packages with {manager}")).await;
        assert!(answer.contains("Hello from python-web"), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_application_of_gradle_is_built_and_run() {
    if !is_there("gradle") {
        return say_skipped(&["gradle"]);
    }
    let workshop = Workshop::of_sample("java-web");
    fs::remove_file(workshop.source.join("pom.xml")).unwrap();
    let build = "apply plugin: 'application'\nmainClassName = 'Hello'\n";
    workshop.file("build.gradle", build);
    let answer = answer_of(workshop, "Building with Gradle").await;
    assert!(answer.contains("Hello from java-web"), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_static_files_of_django_are_collected() {
    let mut workshop = Workshop::new();
    let manage = "import os, django.core.management as it\nos.environ['DJANGO_SETTINGS_MODULE'] = 'shop.settings'\nit.execute_from_command_line()\n";
    let settings = "INSTALLED_APPS = ['django.contrib.staticfiles', 'shop']\nSTATIC_URL = '/static/'; STATIC_ROOT = 'collected'\n";
    workshop
        .file("requirements.txt", "django==5.2.20\ngunicorn==27.0.1\n")
        .file("manage.py", manage)
        .file("shop/settings.py", settings)
        .file("shop/wsgi.py", "")
        .file("shop/static/shop.css", "");
    let built = workshop.build().await.unwrap();
    assert_eq!(built.processes["web"], "gunicorn shop.wsgi");
    assert!(workshop.unpack().path().join("collected/shop.css").exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_version_that_this_host_lacks_is_named_with_those_that_are_there() {
    let cases = [
        (
            "python3",
            "runtime.txt",
            "python-2.6.1",
            "requirements.txt",
            "",
            "runtime.txt asks for Python 2.6.1, and this host has 3.",
        ),
        (
            "python3",
            ".python-version",
            "2.6",
            "requirements.txt",
            "",
            ".python-version asks for Python 2.6, and this host has 3.",
        ),
        (
            "node",
            "package.json",
            r#"{"engines": {"node": "4.x || 6"}}"#,
            "server.js",
            "",
            "package.json asks for Node.js 4.x || 6, and this host has ",
        ),
        (
            "ruby",
            ".ruby-version",
            "1.8.7\n",
            "config.ru",
            "",
            ".ruby-version asks for Ruby 1.8.7, and this host has ",
        ),
        (
            "go",
            "go.mod",
            "module x\ngo 7.1\n",
            "main.go",
            "",
            "go.mod asks for Go >=7.1, and this host has 1.",
        ),
        (
            "php-cgi",
            "composer.json",
            r#"{"require": {"php": "^5.6"}}"#,
            "index.php",
            "",
            "composer.json asks for PHP ^5.6, and this host has ",
        ),
        (
            "javac",
            "system.properties",
            "java.runtime.version=1.5\n",
            "pom.xml",
            "<project/>",
            "system.properties asks for Java 5, and this host has ",
        ),
    ];
    for (program, file, version, other, text, expected) in cases {
        if !is_there(program) {
            say_skipped(&[file]);
            continue;
        }
        let mut workshop = Workshop::new();
        workshop.file(file, version).file(other, text);
        workshop.refusal().await;
        let line = format!(" !     {expected}");
        assert!(workshop.output.contains(&line), "{}", workshop.output);
        assert!(
            workshop
                .output
                .contains(": ask for that, or have another installed on the hosts\n")
        );
    }
}

#[tokio::test]
async fn the_options_of_java_are_not_taken_for_its_version() {
    if !is_there("javac") {
        return say_skipped(&["java"]);
    }
    let mut app = Workshop::new();
    app.app_env
        .insert("JAVA_TOOL_OPTIONS".to_owned(), "-Xmx512m".to_owned());
    app.file("system.properties", "java.runtime.version=1.5\n")
        .file("pom.xml", "<project/>");
    app.refusal().await;
    let said = &app.output;
    assert!(said.contains("and this host has "), "{said}");
    assert!(!said.contains("this host has 512"), "{said}");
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
    for guard in ["Order allow,deny\n", "RewriteRule .* - [forbidden]\n"] {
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
    let built = site.build().await.unwrap();
    let slug = site.unpack();
    let mut web = Process::start(slug.path(), &built.processes["web"], &[]);
    assert!(web.get("/admin/?a=1").await.ends_with("admin"));
    assert!(web.get("/admin/users").await.ends_with("framework"));
    let cookie = "x".repeat(20_000);
    let routed = format!(
        "X-Forwarded-For: 6.6.6.6, 192.0.2.1\r\nX-Forwarded-Proto: https\r\nCookie: {cookie}\r\n"
    );
    let who = web.get_with("/who.php", &routed).await;
    assert!(who.ends_with("on 192.0.2.1"), "{who}");
    web.stop().await;
}

/// What a command line prints in the app's slug.
async fn printed(mut workshop: Workshop, line: &str, env: &[(&str, &str)]) -> String {
    workshop.build().await.unwrap();
    printed_in(workshop.unpack().path(), line, env)
}

fn printed_in(slug: &Path, line: &str, env: &[(&str, &str)]) -> String {
    let mut run = Command::new("sh");
    run.arg(slug.join(".flynn/run"))
        .arg(line)
        .envs(env.iter().copied());
    String::from_utf8(run.output().unwrap().stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_install_script_of_node_has_the_packages_for_development() {
    let app = Workshop::new();
    let package = r#"{"devDependencies": {"ms": "2.1.3"}, "scripts": {"start": "true", "prepare": "node -p 'require(\"ms\")(1000)' >made"}}"#;
    app.file("package.json", package);
    assert_eq!(printed(app, "cat made; ls node_modules", &[]).await, "1s\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn java_finds_its_database_by_jdbc() {
    if !is_there("mvn") || !Path::new(MAVEN_PLUGINS).exists() {
        return say_skipped(&["java"]);
    }
    let config = format!("--offline\n-Dmaven.repo.local={MAVEN_REPOSITORY}\n");
    let line = "echo $SPRING_DATASOURCE_URL $SPRING_DATASOURCE_USERNAME $JDBC_DATABASE_PASSWORD $JAVA_TOOL_OPTIONS";
    for (driver, mysql) in [
        ("mysql-connector-j", "mysql"),
        ("mariadb-java-client", "mariadb"),
    ] {
        let mut app = Workshop::of_sample("java-web");
        app.file(".mvn/maven.config", &config)
            .file("module/pom.xml", driver);
        app.build().await.unwrap();
        let slug = app.unpack();
        for (scheme, jdbc) in [("postgres", "postgresql"), ("mysql", mysql)] {
            let url = format!("{scheme}://ann:pw@db:1114/shop");
            let said = printed_in(slug.path(), line, &[("DATABASE_URL", url.as_str())]);
            let expected = format!("jdbc:{jdbc}://db:1114/shop ann pw -XX:MaxRAM");
            assert!(said.starts_with(&expected), "{said}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_python_package_that_takes_setuptools_for_granted_gets_it() {
    let app = Workshop::new();
    app.file("requirements.txt", "djangorestframework-simplejwt==5.3.0\n")
        .file("Procfile", "web: true\n");
    let line = "python3 -W ignore -c 'import rest_framework_simplejwt, os; print(os.environ[\"FORWARDED_ALLOW_IPS\"])'";
    assert_eq!(printed(app, line, &[]).await, "*\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_python_app_does_not_start_with_another_version_than_it_was_built_for() {
    let mut app = Workshop::new();
    app.file("requirements.txt", "")
        .file("Procfile", "web: true\n");
    app.build().await.unwrap();
    let slug = app.unpack();
    // As if an earlier Debian had built it.
    let script = r"sed -i -E 's/3[.][0-9]+/3.2/g' .profile.d/python.sh; sh .flynn/run true";
    let mut run = Command::new("sh");
    let run = run.args(["-c", script]).current_dir(&slug).output();
    let said = String::from_utf8(run.unwrap().stderr).unwrap();
    assert!(said.contains("was built for python3.2"), "{said}");
}

#[tokio::test]
async fn a_pipfile_is_refused_with_what_to_do() {
    for (file, content) in [
        ("app.py", ""),
        ("web/__init__.py", ""),
        ("pyproject.toml", "[tool.ruff]\n"),
    ] {
        let mut app = Workshop::new();
        app.file("Pipfile", "")
            .file(file, content)
            .file("Procfile", "web: gunicorn web:app\n");
        app.refusal().await;
        assert!(app.output.contains("pipenv requirements"), "{}", app.output);
    }
}

#[tokio::test]
async fn a_language_that_is_not_built_is_named_with_what_to_do() {
    let procfile = ("Procfile", "web: ./target/release/shop\n");
    for (language, files) in [
        ("Elixir", vec![("mix.exs", "")]),
        ("Rust", vec![("Cargo.toml", ""), procfile]),
        (".NET", vec![("shop.csproj", "")]),
    ] {
        let mut workshop = Workshop::new();
        for (file, text) in files {
            workshop.file(file, text);
        }
        workshop.refusal().await;
        let line = format!(
            "{language} is not built here: set BUILDPACK_URL to a buildpack for {language}"
        );
        assert!(workshop.output.contains(&line), "{}", workshop.output);
    }
}

#[tokio::test]
async fn source_that_is_not_built_is_published_only_with_a_staticfile() {
    for (source, why) in [
        ("Cargo.toml", "Rust is not built here"),
        ("go.work", "go.work is not built without a go.mod"),
        ("Pipfile", "pipenv requirements"),
    ] {
        // With public/index.html, only that directory is served.
        for remedy in ["Staticfile", "public/index.html"] {
            let mut app = Workshop::new();
            app.file(source, "").file("index.html", "");
            app.refusal().await;
            assert!(app.output.contains(why), "{}", app.output);
            app.file(remedy, "");
            app.build().await.unwrap();
        }
    }
}

#[tokio::test]
async fn the_files_beside_a_dockerfile_are_not_published_as_a_site() {
    let mut workshop = Workshop::new();
    workshop.file("Dockerfile", "").file("index.html", "");
    let why = workshop.refusal().await;
    assert!(why.contains("no buildpack knows this app"), "{why}");
    assert!(why.contains(r#"`dockerfile = "Dockerfile"`"#), "{why}");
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
