//! The buildpack for Python.

use std::process::Command;

use super::{answer_of, develop, printed, said_by};
use crate::builds::Workshop;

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

#[test]
fn a_python_script_that_is_a_worker_is_not_guessed_to_be_the_server() {
    for (procfile, has_web) in [
        ("worker: python main.py\n", false),
        ("bot:python3 -u ./main.py\r\n", false),
        ("worker: python main.py work\n", true),
        ("# worker: python main.py\n", true),
    ] {
        let app = Workshop::new();
        app.file("main.py", "").file("Procfile", procfile);
        let said = said_by("python/bin/release", &app);
        assert_eq!(said.contains("web:"), has_web, "{procfile}: {said}");
    }
}

#[test]
fn only_an_object_at_the_top_of_a_module_is_taken_for_the_app() {
    for (source, web) in [
        ("app2 = Flask(__name__)\n", "gunicorn app:app2"),
        (
            "# old = Flask(1)\napp: Flask = Flask(2)\n",
            "gunicorn app:app",
        ),
        ("def create_app():\n  app = Flask(1)\n", ""),
    ] {
        let app = Workshop::new();
        app.file("app.py", source);
        develop(
            &app,
            "mkdir -p .venv/bin && cp /bin/true .venv/bin/gunicorn",
        );
        let said = said_by("python/bin/release", &app);
        assert_eq!(said.split('"').nth(1).unwrap_or_default(), web, "{said}");
    }
}

#[test]
fn the_development_server_of_django_is_never_guessed() {
    let app = Workshop::new();
    app.file("manage.py", "").file("shop/wsgi.py", "");
    let said = said_by("python/bin/release", &app);
    assert!(!said.contains("web:"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_guessed_server_of_flask_shows_visitors_no_source() {
    let app = Workshop::new();
    let source = "import flask\napp = flask.Flask(__name__)\napp.route('/')(lambda: 1 / 0)\n";
    app.file("requirements.txt", "flask\npython-dotenv\n")
        .file(".flaskenv", "FLASK_DEBUG=1\n")
        .file("app.py", source);
    let answer = answer_of(app, "web: flask ").await;
    assert!(answer.contains("Internal Server Error"), "{answer}");
    assert!(!answer.contains("Traceback"), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_of_a_python_app_is_guessed_from_what_is_installed() {
    let mut workshop = Workshop::new();
    workshop
        .file("requirements.txt", "gunicorn==27.0.1\n")
        .file("app.py", "app=Flask(__name__)\n");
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
async fn an_editable_requirement_is_found_after_the_slug_has_moved() {
    let app = Workshop::new();
    app.file("requirements.txt", "-e .\n")
        .file(
            "pyproject.toml",
            "[project]\nname = 'shop'\nversion = '1'\n",
        )
        .file("src/shop/__init__.py", "print('found')\n")
        .file("Procfile", "web: true\n");
    assert_eq!(
        printed(app, "python -c 'import shop'", &[]).await,
        "found\n"
    );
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
async fn the_default_settings_of_django_get_warnings() {
    let mut app = Workshop::new();
    app.file("manage.py", "").file("Procfile", "web: true\n");
    app.app_env
        .insert("DATABASE_URL".to_owned(), "postgres://unread".to_owned());
    let default = "DEBUG = True\nALLOWED_HOSTS = []\n'NAME': BASE_DIR / 'db.sqlite3',\n";
    for (settings, is_warned) in [(default, true), ("DEBUG = False\n", false)] {
        app.file("shop/settings.py", settings);
        app.build().await.unwrap();
        for word in ["DEBUG", "ALLOWED_HOSTS", "SQLite"] {
            assert_eq!(app.output.contains(word), is_warned, "{}", app.output);
        }
    }
}
