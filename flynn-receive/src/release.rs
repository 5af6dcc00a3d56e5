//! Makes an app's next release from a slug or an image, and the current release.

use flynn_controller::model::{
    App, HealthCheck, Port, PortService, ProcessResources, ProcessType, Release,
};
use flynn_sched::spec::Check;

use crate::{
    builder::{Built, is_variable, process_args},
    registry::Image,
};

/// The release of `slug`, after `current`.
///
/// The environment and the settings of existing process types are kept; only the commands change. A process type that listens gets
/// a port, and the service `<app>-<type>`.
pub(crate) fn next_release(
    app_id: &str,
    app_name: &str,
    current: Option<&Release>,
    slug: &Built,
    artifact_id: &str,
) -> Release {
    let mut release = release_after(app_id, current, artifact_id, ("buildpack", &slug.kind));
    for (name, value) in slug.config_vars.iter() {
        let is_reserved = RESERVED.contains(&&**name) || name.starts_with("FLYNN_");
        if is_variable(name) && !is_reserved && !release.env.contains_key(name) {
            release.env.insert(name.clone(), value.clone());
        }
    }
    for (name, command) in &slug.processes {
        let process = next_process(app_name, current, name, command, process_args(command));
        release.processes.insert(name.clone(), process);
    }
    release
}

/// The release of an image that comes without code, after `current`. The process types of an earlier image are kept. The first image
/// gets `web`, which runs the image's own command.
pub(crate) fn next_image_release(
    app_id: &str,
    app_name: &str,
    current: Option<&Release>,
    image: &Image,
    artifact_id: &str,
) -> Release {
    let mut release = next_dockerfile_release(app_id, app_name, current, image, artifact_id);
    if let Some(current) = current.filter(|current| current.meta.contains_key(IMAGE)) {
        release.processes.clone_from(&current.processes);
        follow_port(&mut release, Some(current), image);
    }
    release
}

/// Gives `web` the port that the image exposes, unless somebody has chosen another than the image before exposed.
///
/// An image never chooses a port of the hosts: whoever pushes it may have more rights than whoever wrote it.
fn follow_port(release: &mut Release, current: Option<&Release>, image: &Image) {
    let Some(exposed) = image.port else {
        // The port stays, and still counts as an image's choice.
        if let Some(earlier) = current.and_then(|it| it.meta.get(EXPOSED)) {
            release.meta.insert(EXPOSED.to_owned(), earlier.clone());
        }
        return;
    };
    release.meta.insert(EXPOSED.to_owned(), exposed.to_string());
    let web = release.processes.get_mut("web");
    let web = web.filter(|web| !web.host_network);
    let Some(port) = web.and_then(|web| web.ports.first_mut()) else {
        return;
    };
    let before = current.filter(|current| current.meta.contains_key(IMAGE));
    if port.port == 0
        || before.is_none_or(|it| it.meta.get(EXPOSED) == Some(&port.port.to_string()))
    {
        port.port = exposed;
    }
}

/// The release of the image of a Dockerfile, after `current`. As for a slug, the settings of existing process types are kept, and the
/// commands are those of the Procfile. Without a line there, `web` runs the image's own command.
pub(crate) fn next_dockerfile_release(
    app_id: &str,
    app_name: &str,
    current: Option<&Release>,
    image: &Image,
    artifact_id: &str,
) -> Release {
    let mut release = release_after(app_id, current, artifact_id, (IMAGE, &image.name));
    // A Procfile of other process types is one of workers, unless the app has served with `web`.
    let has_web = !image
        .processes
        .keys()
        .any(|name| ProcessType::is_scaled(name))
        || image.port.is_some()
        || current.is_some_and(|it| it.served_at.is_some() && it.processes.contains_key("web"));
    let lines = image
        .processes
        .iter()
        .map(|(name, command)| (&**name, &**command));
    for (name, command) in has_web.then_some(("web", "")).into_iter().chain(lines) {
        let args = if command.is_empty() {
            Vec::new()
        } else {
            in_image(command)
        };
        let process = next_process(app_name, current, name, command, args);
        release.processes.insert(name.to_owned(), process);
    }
    follow_port(&mut release, current, image);
    release
}

/// A process type with its settings in `current`, that starts `command` by `args`.
fn next_process(
    app_name: &str,
    current: Option<&Release>,
    name: &str,
    command: &str,
    args: Vec<String>,
) -> ProcessType {
    let before = current.and_then(|current| current.processes.get(name));
    let mut process = ProcessType {
        args,
        cmd: Vec::new(),
        entrypoint: Vec::new(),
        ..before.cloned().unwrap_or_default()
    };
    if process.ports.is_empty() && ProcessType::is_scaled(name) && listens(name, command) {
        process.ports.push(port(app_name, name));
    }
    process
}

/// Gives each process at least half of the app's deployment timeout to pass its first health check.
///
/// The release holds this time. If the controller derived it from the app, a new timeout would replace the running jobs.
pub(crate) fn raise_start_timeouts(release: &mut Release, app: &App) {
    let half_ns = u64::from(app.deploy_timeout.unwrap_or_default()) * 500_000_000;
    let default_ns = Check::default().start_timeout.as_nanos();
    let ports = release.processes.values_mut().flat_map(|it| &mut it.ports);
    for check in ports.filter_map(|port| port.service.as_mut()?.check.as_mut()) {
        let set_ns = check.start_timeout_ns.filter(|ns| *ns > 0);
        if set_ns.map_or(default_ns, u128::from) < u128::from(half_ns) {
            check.start_timeout_ns = Some(half_ns);
        }
    }
}

/// The arguments that start `command`, a command line of a Procfile, in an image.
///
/// Plain words get no shell, so that the image's entrypoint recognises them, as that of Rails must for its migrations. A container
/// ends with its shell. So a shell becomes the program, or else waits for it after SIGTERM.
pub(crate) fn in_image(command: &str) -> Vec<String> {
    let first = command.split_whitespace().next().unwrap_or_default();
    let builtins = [
        ".", ":", "echo", "eval", "exec", "exit", "source", "time", "true",
    ];
    let needs_shell = command.contains([';', '&', '|', '<', '>', '(', '`', '\n'])
        || first.contains('=')
        || builtins.contains(&first);
    let is_plain = |it: char| it.is_ascii_alphanumeric() || " +,-./:=@_".contains(it);
    // A script may lack its `#!` line, and hosts signal its programs only if it comes with a shell.
    let is_script = command.split(' ').any(|it| {
        it.rsplit(['.', '/'])
            .next()
            .is_some_and(|end| ["sh", "bash"].contains(&end))
    });
    if !needs_shell && !is_script && !first.is_empty() && command.chars().all(is_plain) {
        return command.split_whitespace().map(str::to_owned).collect();
    }
    let line = match needs_shell {
        true => format!("trap 'wait; exit 143' TERM; {command}"),
        false => format!("exec {command}"),
    };
    vec!["/bin/sh".to_owned(), "-c".to_owned(), line]
}

/// A release of `artifact_id` that keeps the current release's environment and build limits.
fn release_after(
    app_id: &str,
    current: Option<&Release>,
    artifact_id: &str,
    (fact, value): (&str, &str),
) -> Release {
    let builds = current.and_then(|current| current.processes.get_key_value(ProcessType::BUILD));
    Release {
        app_id: app_id.to_owned(),
        artifacts: vec![artifact_id.to_owned()],
        env: current
            .map(|current| current.env.clone())
            .unwrap_or_default(),
        processes: builds
            .map(|(name, builds)| (name.clone(), builds.clone()))
            .into_iter()
            .collect(),
        meta: [(fact.to_owned(), value.to_owned())].into(),
        ..Release::default()
    }
}

/// Variables that no buildpack may give to an app: they steer later builds, or the platform sets them.
const RESERVED: [&str; 6] = [
    "BUILDPACK_URL",
    "DATABASE_URL",
    "DOCKER_AUTH_CONFIG",
    "HOME",
    "PATH",
    "STACK",
];

/// The key in a release's meta that names its image.
pub(crate) const IMAGE: &str = "image";

/// The key in a release's meta for the port that its image exposes.
const EXPOSED: &str = "image.port";

/// The limits of an app's builds. Users set them as those of the process type `slugbuilder`.
pub(crate) fn build_resources(current: Option<&Release>) -> ProcessResources {
    let builds = current.and_then(|release| release.processes.get(ProcessType::BUILD));
    builds.map_or_else(ProcessResources::of_builds, |builds| {
        builds.resources.clone()
    })
}

/// The process type that the first push of an app starts: `web`, else the only one there is.
pub(crate) fn first_type(release: &Release) -> Option<&str> {
    let mut types = release
        .processes
        .keys()
        .map(String::as_str)
        .filter(|name| ProcessType::is_scaled(name));
    if release.processes.contains_key("web") {
        return Some("web");
    }
    let first = types.next()?;
    types.next().is_none().then_some(first)
}

/// Does a process type listen? It does if it is `web` or `grpc`, ends in `-web` or `-grpc`, or uses `$PORT`.
fn listens(name: &str, command: &str) -> bool {
    name == "web" || name.ends_with("-web") || speaks_http2(name) || uses_port(command)
}

/// The process types `udp` and `*-udp` take datagrams, and have no health check.
fn takes_datagrams(name: &str) -> bool {
    name == "udp" || name.ends_with("-udp")
}

fn uses_port(command: &str) -> bool {
    let mut uses = command
        .match_indices("$PORT")
        .chain(command.match_indices("${PORT"));
    uses.any(|(at, word)| {
        let next = command[at + word.len()..].bytes().next();
        !next.is_some_and(|b| b.is_ascii_alphanumeric() || b == b'_')
    })
}

/// The process types `grpc` and `*-grpc` speak HTTP/2 from the first byte on.
fn speaks_http2(name: &str) -> bool {
    name == "grpc" || name.ends_with("-grpc")
}

fn port(app_name: &str, process_type: &str) -> Port {
    let is_udp = takes_datagrams(process_type);
    let proto = match is_udp {
        true => "udp",
        false if speaks_http2(process_type) => "h2c",
        false => "tcp",
    };
    Port {
        // The host chooses a number and tells it in PORT.
        port: 0,
        proto: proto.to_owned(),
        service: Some(PortService {
            name: service_name(app_name, process_type),
            create: true,
            check: (!is_udp).then(|| HealthCheck {
                kind: "tcp".to_owned(),
                ..HealthCheck::default()
            }),
        }),
    }
}

/// The name of the service of a process type.
pub(crate) fn service_name(app_name: &str, process_type: &str) -> String {
    format!("{app_name}-{process_type}")
        .to_ascii_lowercase()
        .replace('_', "-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{blob::Digest, procfile::ProcessTypes};

    fn slug(types: &[(&str, &str)]) -> Built {
        Built {
            config_vars: flynn_controller::model::Env::default(),
            size: 1,
            sha256: Digest::of(b""),
            kind: "Python".to_owned(),
            processes: types
                .iter()
                .map(|(name, command)| ((*name).to_owned(), (*command).to_owned()))
                .collect(),
        }
    }

    fn services(release: &Release) -> Vec<(&str, &str)> {
        release
            .processes
            .iter()
            .flat_map(|(name, process)| {
                process.ports.iter().map(|port| {
                    let service = port.service.as_ref().unwrap();
                    (name.as_str(), service.name.as_str())
                })
            })
            .collect()
    }

    #[test]
    fn variables_of_the_buildpack_are_added_once() {
        let mut slug = slug(&[("web", "x")]);
        slug.config_vars = [
            ("SECRET", "first"),
            ("no name", "x"),
            ("BUILDPACK_URL", "x"),
        ]
        .into();
        let first = next_release("id", "shop", None, &slug, "a");
        slug.config_vars = [("SECRET", "second")].into();
        let second = next_release("id", "shop", Some(&first), &slug, "b");
        assert_eq!(second.env, [("SECRET", "first")].into());
    }

    #[test]
    fn types_that_listen_get_a_port_and_a_service() {
        let slug = slug(&[
            ("web", "./a"),
            ("admin-web", "./b"),
            ("Echo_2", "./c \"$PORT\""),
            ("braced", "./c ${PORT:-1}"),
            ("worker", "./d $PORTS ${PORTAL_URL}"),
            ("api-grpc", "./f"),
            ("dns-udp", "./e $PORT"),
        ]);
        let release = next_release("id", "shop", None, &slug, "artifact");
        assert_eq!(
            services(&release),
            [
                ("Echo_2", "shop-echo-2"),
                ("admin-web", "shop-admin-web"),
                ("api-grpc", "shop-api-grpc"),
                ("braced", "shop-braced"),
                ("dns-udp", "shop-dns-udp"),
                ("web", "shop-web"),
            ]
        );
        let dns = &release.processes["dns-udp"].ports[0];
        assert_eq!(dns.proto, "udp");
        assert_eq!(release.processes["api-grpc"].ports[0].proto, "h2c");
        assert_eq!(dns.service.as_ref().unwrap().check, None);
        assert_eq!(release.artifacts, ["artifact"]);
        assert_eq!(release.processes["web"].args, process_args("./a"));
    }

    #[test]
    fn a_push_keeps_the_environment_and_the_settings_of_types() {
        let mut current = next_release(
            "id",
            "shop",
            None,
            &slug(&[("web", "old"), ("gone", "x")]),
            "a",
        );
        current.env = serde_json::from_str(r#"{"KEY": "value"}"#).unwrap();
        current
            .processes
            .insert(ProcessType::BUILD.to_owned(), ProcessType::default());
        let web = current.processes.get_mut("web").unwrap();
        web.ports[0].port = 8080;
        web.omni = true;

        let release = next_release("id", "shop", Some(&current), &slug(&[("web", "new")]), "b");
        assert_eq!(release.env, current.env);
        assert_eq!(release.processes["web"].ports[0].port, 8080);
        assert!(release.processes["web"].omni);
        assert_eq!(release.processes["web"].args, process_args("new"));
        assert!(!release.processes.contains_key("gone"));
        assert!(release.processes.contains_key(ProcessType::BUILD));
        assert_eq!(release.artifacts, ["b"]);

        let image = Image {
            name: "shop".to_owned(),
            digest: Digest::of(b""),
            port: None,
            volumes: Vec::new(),
            processes: ProcessTypes::from([("worker".to_owned(), "./work".to_owned())]),
        };
        let release = next_dockerfile_release("id", "shop", Some(&current), &image, "c");
        assert_eq!(release.env, current.env);
        let types: Vec<_> = release.processes.keys().collect();
        assert_eq!(types, [ProcessType::BUILD, "worker"]);
        assert_eq!(release.processes["worker"].args, ["./work"]);
    }

    fn image(port: Option<u16>) -> Image {
        Image {
            name: "shop".to_owned(),
            digest: Digest::of(b""),
            port,
            volumes: Vec::new(),
            processes: ProcessTypes::default(),
        }
    }

    #[test]
    fn an_image_does_not_choose_a_port_of_the_hosts() {
        let mut first = next_image_release("id", "shop", None, &image(Some(8080)), "a");
        for (host_network, port) in [(false, 22), (true, 8080)] {
            first.processes.get_mut("web").unwrap().host_network = host_network;
            let next = next_image_release("id", "shop", Some(&first), &image(Some(22)), "b");
            assert_eq!(next.processes["web"].ports[0].port, port);
        }
    }

    #[test]
    fn the_port_follows_the_images_also_after_one_that_exposes_none() {
        let mut release = None;
        for port in [Some(80), None, Some(8080)] {
            let image = image(port);
            release = Some(next_image_release(
                "id",
                "shop",
                release.as_ref(),
                &image,
                "a",
            ));
        }
        assert_eq!(release.unwrap().processes["web"].ports[0].port, 8080);
    }

    #[test]
    fn the_entrypoint_of_an_image_sees_a_plain_command_as_it_is() {
        assert_eq!(in_image("./bin/rails  server"), ["./bin/rails", "server"]);
        for line in [
            "puma -p $PORT",
            "cat *.txt",
            "cat ~/a",
            "run # now",
            "run 'a b'",
            "./start.sh",
            "bash start",
        ] {
            assert_eq!(in_image(line), ["/bin/sh", "-c", &format!("exec {line}")]);
        }
    }

    #[test]
    fn the_shell_of_an_image_does_not_end_before_its_program() {
        let run = |line: &str| {
            let args = in_image(line);
            let mut shell = std::process::Command::new(&args[0]);
            shell.args(&args[1..]).output().unwrap()
        };
        // The shell is gone, so this process is the parent.
        let parent = run("sh -c 'echo $PPID'").stdout;
        assert_eq!(parent, format!("{}\n", std::process::id()).as_bytes());
        assert_eq!(run("true && sh -c 'kill $PPID'").status.code(), Some(143));
        assert_eq!(run("A=b printenv A").stdout, b"b\n");
        assert_eq!(run("exit 3").status.code(), Some(3));
    }

    #[test]
    fn a_procfile_adds_to_an_image_whose_own_command_serves() {
        let types = |current: Option<&Release>, line: Option<&str>| {
            let line = line.map(|name| (name.to_owned(), "./run".to_owned()));
            let image = Image {
                name: "shop".to_owned(),
                digest: Digest::of(b""),
                port: None,
                volumes: Vec::new(),
                processes: line.into_iter().collect(),
            };
            next_dockerfile_release("id", "shop", current, &image, "a")
        };
        let has_web = |current, line| types(current, Some(line)).processes.contains_key("web");
        let failed = types(None, None);
        let served = Release {
            served_at: Some(flynn_controller::model::Time::now()),
            ..failed.clone()
        };
        assert!(has_web(None, "release") && has_web(Some(&served), "release"));
        assert!(has_web(Some(&served), "worker"));
        assert!(!has_web(None, "worker") && !has_web(Some(&failed), "worker"));
    }

    #[test]
    fn a_dockerfile_keeps_the_settings_and_none_of_the_commands() {
        let types = [("web", "./a"), ("worker", "./b"), ("release", "./c")];
        let mut of_slug = next_release("id", "shop", None, &slug(&types), "a");
        for process in of_slug.processes.values_mut() {
            process.env = [("OWN", "value")].into();
        }
        let web = of_slug.processes.get_mut("web").unwrap();
        web.ports[0].proto = "h2c".to_owned();
        let mut image = Image {
            name: "shop".to_owned(),
            digest: Digest::of(b""),
            port: Some(80),
            volumes: Vec::new(),
            processes: slug(&types).processes,
        };
        let first = next_dockerfile_release("id", "shop", Some(&of_slug), &image, "b");
        assert_eq!(first.processes["worker"].env, [("OWN", "value")].into());
        let port = &first.processes["web"].ports[0];
        assert_eq!((port.port, &*port.proto), (80, "h2c"));

        image.processes.clear();
        let pushed = next_dockerfile_release("id", "shop", Some(&first), &image, "c");
        assert_eq!(Vec::from_iter(pushed.processes.keys()), ["web"]);
        assert!(pushed.processes["web"].args.is_empty());
        let deployed = next_image_release("id", "shop", Some(&first), &image, "c");
        assert_eq!(deployed.processes, first.processes);

        image.port = Some(8080);
        let port = |current: &Release| {
            next_image_release("id", "shop", Some(current), &image, "d").processes["web"].ports[0]
                .port
        };
        assert_eq!(port(&pushed), 8080);
        let mut chosen = pushed;
        chosen.processes.get_mut("web").unwrap().ports[0].port = 443;
        assert_eq!(port(&chosen), 443);
    }

    #[test]
    fn the_first_push_starts_web_or_the_only_type() {
        let first = |types: &[(&str, &str)]| {
            let release = next_release("id", "shop", None, &slug(types), "a");
            first_type(&release).map(str::to_owned)
        };
        assert_eq!(
            first(&[("web", "x"), ("worker", "y")]).as_deref(),
            Some("web")
        );
        assert_eq!(first(&[("echo", "x")]).as_deref(), Some("echo"));
        assert_eq!(first(&[("a", "x"), ("b", "y")]), None);
    }
}
