//! The buildpack for Node.js.

use std::fs;

use super::{answer_of, develop, printed, said_by};
use crate::builds::Workshop;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_front_end_is_built_with_the_apps_variables_and_served_as_a_site() {
    let mut workshop = Workshop::new();
    let build = r#"node -e 'const fs = require(\"fs\"); fs.mkdirSync(\"dist\"); fs.writeFileSync(\"dist/index.html\", process.env.SETTING)'"#;
    let package = format!(r#"{{"scripts": {{"dev": "vite", "build": "{build}"}}}}"#);
    // The static buildpack must not serve the source instead.
    workshop
        .file("package.json", &package)
        .file("index.html", "source")
        .file(".buildpacks", "node\nstatic\n");
    let built = workshop.build().await.unwrap();
    assert_eq!(built.processes["web"], ".flynn/static-server");
    let said = "web: .flynn/static-server, which serves dist\n";
    assert!(workshop.output.contains(said), "{}", workshop.output);
    let slug = workshop.unpack();
    let page = fs::read_to_string(slug.path().join("dist/index.html"));
    assert_eq!(page.unwrap(), "from the app");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_keeps_the_packages_for_its_procfile() {
    let mut app = Workshop::new();
    let package = r#"{"scripts": {"build": "mkdir dist && touch dist/index.html"}, "dependencies": {"db": "file:db"}}"#;
    app.file("package.json", package)
        .file("db/package.json", r#"{"name": "db", "version": "1.0.0"}"#)
        .file("Procfile", "release: node migrate.js\n");
    let built = app.build().await.unwrap();
    assert_eq!(built.processes["web"], ".flynn/static-server");
    assert!(app.unpack().path().join("node_modules/db").exists());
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_whose_start_script_asks_for_a_password_is_refused() {
    for (start, buildpacks) in [
        (r#"http-server \"dist\" --password $PW"#, "node\n"),
        ("live-server --htpasswd=users dist", "node\nstatic\n"),
        ("http-server --password secret", "static\n"),
    ] {
        let mut app = Workshop::new();
        let package = format!(r#"{{"scripts": {{"build": "true", "start": "{start}"}}}}"#);
        app.file("package.json", &package)
            .file("index.html", "")
            .file("dist/index.html", "")
            .file(".buildpacks", buildpacks);
        app.refusal().await;
        assert!(app.output.contains("asks for a password"), "{}", app.output);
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
async fn the_push_says_that_it_ignores_the_lock_file_of_bun_and_the_scripts_for_heroku() {
    let mut app = Workshop::new();
    let package = r#"{"dependencies": {}, "scripts": {"heroku-postbuild": "true"}}"#;
    app.file("package.json", package)
        .file("server.js", "")
        .file("bun.lock", "{}");
    app.build().await.unwrap();
    for said in [" !     bun.lock is not read", "heroku-postbuild do not run"] {
        assert!(app.output.contains(said), "{}", app.output);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_install_script_of_node_has_the_packages_for_development() {
    let app = Workshop::new();
    let package = r#"{"devDependencies": {"ms": "2.1.3"}, "scripts": {"start": "true", "prepare": "node -p 'require(\"ms\")(1000)' >made"}}"#;
    app.file("package.json", package);
    assert_eq!(printed(app, "cat made; ls node_modules", &[]).await, "1s\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_options_may_preload_a_package_that_is_not_installed_yet() {
    let mut app = Workshop::new();
    let options = "--require ms --max-old-space-size=512";
    app.app_env
        .insert("NODE_OPTIONS".to_owned(), options.to_owned());
    let package = r#"{"dependencies": {"ms": "2.1.3"}, "scripts": {"start": "true", "build": "echo $NODE_OPTIONS >made"}}"#;
    app.file("package.json", package);
    assert_eq!(printed(app, "cat made", &[]).await.trim(), options);
}

#[tokio::test]
async fn the_server_that_astro_builds_is_started_on_all_addresses() {
    for package in ["{}", r#"{"scripts": {"start": "astro dev"}}"#] {
        let app = Workshop::new();
        app.file("package.json", package)
            .file("dist/server/entry.mjs", "");
        let said = said_by("node/bin/release", &app);
        assert!(said.contains("node dist/server/entry.mjs"), "{said}");
        assert_eq!(
            printed(app, "echo $HOST", &[("HOST", "")]).await,
            "0.0.0.0\n"
        );
    }
}

#[tokio::test]
async fn sveltekit_without_a_server_is_told_which_adapter_builds_one() {
    let mut app = Workshop::new();
    app.file(
        "package.json",
        r#"{"scripts": {"build": "mkdir -p .svelte-kit/output"}}"#,
    );
    app.refusal().await;
    assert!(app.output.contains("adapter-node"), "{}", app.output);
    app.file("build/index.js", "").file("build/handler.js", "");
    app.build().await.unwrap();
    assert!(!app.output.contains("adapter-node"), "{}", app.output);
}

#[tokio::test]
async fn a_failed_build_names_the_package_that_needs_another_node() {
    for script in ["postinstall", "build"] {
        let mut app = Workshop::new();
        let package = format!(
            r#"{{"scripts": {{"{script}": "false"}}, "devDependencies": {{"new": "file:new", "old": "file:old"}}}}"#
        );
        app.file("package.json", &package)
            .file("new/package.json", r#"{"engines": {"node": ">=999"}}"#)
            .file("old/package.json", r#"{"engines": {"node": ">=4"}}"#);
        app.refusal().await;
        let said = &app.output;
        assert!(said.contains("new asks for Node.js >=999"), "{said}");
        assert!(!said.contains("old asks for"), "{said}");
    }
}
