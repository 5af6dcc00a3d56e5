//! What each buildpack makes of its kind of app: the example of each really answers.

mod node;
mod php;
mod python;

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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_go_program_is_compiled_without_c_only_if_it_does_not_import_sqlite() {
    let sqlite = "github.com/mattn/go-sqlite3";
    let module = format!("module shop\nrequire {sqlite} v1.0.0\nreplace {sqlite} => ./sqlite\n");
    let mut app = Workshop::new();
    // As the real one, it has a stub for builds without C.
    app.file("go.mod", &module)
        .file("sqlite/go.mod", &format!("module {sqlite}\n"))
        .file("sqlite/stub.go", "package sqlite3\n")
        .file("sqlite/c.go", "package sqlite3\nimport \"C\"\n");
    let main = format!("package main\nimport _ \"{sqlite}\"\nfunc main() {{}}\n");
    app.file("main.go", &main);
    app.env.insert("CC".to_owned(), "false".to_owned());
    app.refusal().await;
    assert!(app.output.contains("CGO_ENABLED=0"), "{}", app.output);
    app.file(
        "main.go",
        "package main\nimport _ \"net\"\nfunc main() {}\n",
    );
    app.build().await.unwrap();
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

/// What `detect` or `release` of a buildpack prints for an app, without a build.
fn said_by(script: &str, app: &Workshop) -> String {
    let packs = Path::new(env!("CARGO_MANIFEST_DIR")).join("buildpacks");
    let mut shell = Command::new("sh");
    let output = shell.arg(packs.join(script)).arg(&app.source).output();
    String::from_utf8(output.unwrap().stdout).unwrap()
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
async fn an_application_of_gradle_is_built_and_run() {
    if !is_there("gradle") {
        return say_skipped(&["gradle"]);
    }
    let workshop = Workshop::of_sample("java-web");
    fs::remove_file(workshop.source.join("pom.xml")).unwrap();
    // Its jar has a Main-Class, but lacks the library with that class.
    let build = "apply plugin: 'application'
mainClassName = 'Hello'
task library(type: Jar) { from sourceSets.main.output; destinationDir = file('vendor'); archiveName = 'library.jar' }
dependencies { runtimeOnly files('vendor/library.jar') { builtBy library } }
jar { exclude '**/*.class'; manifest { attributes 'Main-Class': 'Hello' } }
";
    workshop.file("build.gradle", build);
    let answer = answer_of(workshop, "Building with Gradle").await;
    assert!(answer.contains("Hello from java-web"), "{answer}");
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
    app.app_env.insert(
        "JAVA_TOOL_OPTIONS".to_owned(),
        "-javaagent:later.jar -Xmx512m -Xlog:gc".to_owned(),
    );
    app.file("system.properties", "java.runtime.version=1.5\n")
        .file("pom.xml", "<project/>");
    app.refusal().await;
    let said = &app.output;
    assert!(said.contains("and this host has "), "{said}");
    assert!(!said.contains("this host has 512"), "{said}");
    assert!(!said.contains("this host has 0."), "{said}");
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

#[test]
fn ruby_runs_in_the_version_that_the_build_chose() {
    let app = Workshop::new();
    app.file(".ruby-version", "99.1\n")
        .file("host/ruby99.1", "#!/bin/sh\necho ruby 99.1.0\n");
    let script = concat!(
        "chmod +x host/*; export HOME=\"$PWD\" PATH=\"$PWD/host:$PATH\"\n",
        "sh '",
        env!("CARGO_MANIFEST_DIR"),
        "/buildpacks/ruby/bin/compile' . cache env\n",
        ". .profile.d/ruby.sh; ruby -v | grep 99.1.0; bundle -v | grep 99.1.0"
    );
    develop(&app, script);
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
        for (scheme, jdbc) in [
            ("postgres", "postgresql"),
            ("postgresql", "postgresql"),
            ("mysql", mysql),
        ] {
            let url = format!("{scheme}://ann:pw@db:1114/shop");
            let said = printed_in(slug.path(), line, &[("DATABASE_URL", url.as_str())]);
            let expected = format!("jdbc:{jdbc}://db:1114/shop ann pw -XX:MaxRAM");
            assert!(said.starts_with(&expected), "{said}");
        }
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
async fn the_files_of_a_worker_are_not_published_as_a_site() {
    let mut workshop = Workshop::new();
    workshop
        .file("Procfile", "worker: sh bot")
        .file("index.html", "");
    workshop.refusal().await;
    let said = &workshop.output;
    assert!(
        said.contains("`procfile` into a file .buildpacks"),
        "{said}"
    );
    workshop.file(".buildpacks", "procfile");
    assert_eq!(workshop.build().await.unwrap().kind, "Procfile");
}

#[tokio::test]
async fn the_default_database_of_rails_gets_a_warning() {
    if !is_there("bundle") {
        return say_skipped(&["bundle"]);
    }
    let mut app = Workshop::new();
    app.file("Gemfile", "").file("config/application.rb", "");
    for (name, is_warned) in [("production", true), ("development", false)] {
        let settings = format!("{name}:\n  database: storage/{name}.sqlite3\n");
        app.file("config/database.yml", &settings);
        app.build().await.unwrap();
        assert_eq!(app.output.contains("SQLite"), is_warned, "{}", app.output);
    }
}

#[tokio::test]
async fn rails_keeps_the_secret_in_its_credentials() {
    if !is_there("bundle") {
        return say_skipped(&["bundle"]);
    }
    let mut app = Workshop::new();
    app.file("Gemfile", "")
        .file("config/application.rb", "")
        .file("config/credentials.yml.enc", "");
    for has_key in [false, true] {
        let key = ("RAILS_MASTER_KEY".to_owned(), "key".to_owned());
        app.app_env.extend(has_key.then_some(key));
        app.build().await.unwrap();
        let said = said_by("ruby/bin/release", &app);
        assert_eq!(said.contains("SECRET_KEY_BASE"), !has_key, "{said}");
    }
}

#[tokio::test]
async fn an_app_says_which_groups_of_gems_are_left_out() {
    if !is_there("bundle") {
        return say_skipped(&["bundle"]);
    }
    let mut app = Workshop::new();
    app.app_env
        .insert("BUNDLE_WITHOUT".to_owned(), "test:ci".to_owned());
    app.file("Gemfile", "").file("config/application.rb", "");
    let config = printed(app, "cat .bundle/config", &[]).await;
    assert!(config.contains(r#"BUNDLE_WITHOUT: "test:ci""#), "{config}");
}
