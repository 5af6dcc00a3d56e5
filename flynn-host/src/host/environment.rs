//! The environment variables of a job.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use flynn_sched::{HostId, Job};

use super::HostBuilder;
use crate::network::Endpoint;

/// What the environment is made of.
pub(super) struct Sources<'a> {
    pub(super) job: &'a Job,
    pub(super) host: &'a HostId,
    pub(super) endpoint: &'a Endpoint,
    pub(super) root: &'a Path,
    pub(super) tmp: &'a Path,
    pub(super) path: &'a str,
    /// What its image sets, if it has one.
    pub(super) image: Option<&'a BTreeMap<String, String>>,
    /// Where volumes are, by [variable](flynn_sched::spec::Volume::variable).
    pub(super) volumes: &'a BTreeMap<String, PathBuf>,
    /// Variables for the platform's own jobs.
    pub(super) system: &'a BTreeMap<String, String>,
    /// The values of its sealed variables.
    pub(super) secrets: &'a BTreeMap<String, String>,
}

/// A job's environment. The spec overrides the defaults, and the host's own values override both.
pub(super) fn environment(sources: &Sources<'_>) -> BTreeMap<String, String> {
    let job = sources.job;
    let mut env = BTreeMap::new();
    let mut set = |name: &str, value: &str| {
        env.insert(name.to_owned(), value.to_owned());
    };
    set("LANG", "C.UTF-8");
    // Next.js listens there, so its images set it to 0.0.0.0.
    set("HOSTNAME", job.id.as_str());
    match sources.image {
        // Its home is that of its user, which the runtime finds in the image.
        Some(image) => {
            set("PATH", HostBuilder::DEFAULT_PATH);
            image.iter().for_each(|(name, value)| set(name, value));
        }
        None => {
            set("PATH", sources.path);
            set("HOME", &sources.root.to_string_lossy());
        }
    }
    for (name, value) in attributes(sources.host, job) {
        set(&name, &value);
    }
    for (name, value) in sources.system {
        set(name, value);
    }
    for (name, value) in job.spec.env.iter().chain(sources.secrets) {
        set(name, value);
    }
    set("TMPDIR", &sources.tmp.to_string_lossy());
    let addr = sources.endpoint.addr.to_string();
    set("EXTERNAL_IP", &addr);
    set("LISTEN_IP", &addr);
    set("FLYNN_HOST_ID", sources.host.as_str());
    set("FLYNN_JOB_ID", &wire_id(sources.host, job));
    if job.spec.limit.memory_bytes > 0 {
        let bytes = job.spec.limit.memory_bytes;
        set("FLYNN_MEMORY_BYTES", &bytes.to_string());
    }
    for (index, port) in sources.endpoint.ports.iter().enumerate() {
        let port = port.to_string();
        if index == 0 {
            set("PORT", &port);
        }
        set(&format!("PORT_{index}"), &port);
    }
    for (variable, path) in sources.volumes {
        set(variable, &path.to_string_lossy());
    }
    // `execve` cannot pass these, and its error would not name the variable.
    env.retain(|name, value| {
        !name.is_empty() && !name.contains(['=', '\0']) && !value.contains('\0')
    });
    env
}

/// The attributes of a job's instances in discovery.
pub(super) fn attributes(host: &HostId, job: &Job) -> BTreeMap<String, String> {
    let mut attributes: BTreeMap<String, String> = [
        ("FLYNN_APP_ID", "flynn-controller.app"),
        ("FLYNN_APP_NAME", "flynn-controller.app_name"),
        ("FLYNN_RELEASE_ID", "flynn-controller.release"),
        ("FLYNN_PROCESS_TYPE", "flynn-controller.type"),
    ]
    .into_iter()
    .filter_map(|(name, key)| Some((name.to_owned(), job.spec.metadata.get(key)?.clone())))
    .collect();
    attributes.insert("FLYNN_JOB_ID".to_owned(), wire_id(host, job));
    attributes
}

/// The job's id in APIs: `<host>-<job>`.
fn wire_id(host: &HostId, job: &Job) -> String {
    format!("{host}-{}", job.id)
}

#[cfg(test)]
mod tests {
    use flynn_sched::{GroupId, JobId, JobSpec};

    use super::*;

    fn env_of(spec: JobSpec) -> BTreeMap<String, String> {
        let job = Job::new(
            JobId::parse("j1").unwrap(),
            GroupId::parse("g").unwrap(),
            HostId::parse("h1").unwrap(),
            spec,
        );
        environment(&Sources {
            job: &job,
            host: &job.host,
            endpoint: &Endpoint {
                addr: [10, 0, 0, 1].into(),
                ports: vec![8001, 8002],
                namespace: None,
                name_server: None,
            },
            root: Path::new("/jobs/j1/root"),
            tmp: Path::new("/jobs/j1/tmp"),
            path: "/usr/bin:/bin",
            image: None,
            volumes: &BTreeMap::from([(
                "FLYNN_VOLUME_MY_DATA".to_owned(),
                PathBuf::from("/volumes/a/d"),
            )]),
            system: &BTreeMap::new(),
            secrets: &BTreeMap::new(),
        })
    }

    #[test]
    fn a_job_is_told_its_ports_its_place_and_its_name() {
        let env = env_of(JobSpec::default());
        let expected = [
            ("EXTERNAL_IP", "10.0.0.1"),
            ("FLYNN_HOST_ID", "h1"),
            ("FLYNN_JOB_ID", "h1-j1"),
            ("FLYNN_VOLUME_MY_DATA", "/volumes/a/d"),
            ("HOME", "/jobs/j1/root"),
            ("HOSTNAME", "j1"),
            ("LANG", "C.UTF-8"),
            ("LISTEN_IP", "10.0.0.1"),
            ("PATH", "/usr/bin:/bin"),
            ("PORT", "8001"),
            ("PORT_0", "8001"),
            ("PORT_1", "8002"),
            ("TMPDIR", "/jobs/j1/tmp"),
        ];
        let expected: BTreeMap<String, String> = expected
            .into_iter()
            .map(|(k, v)| (k.to_owned(), v.to_owned()))
            .collect();
        assert_eq!(env, expected);
    }

    #[test]
    fn a_spec_may_change_the_path_but_not_the_port() {
        let spec = JobSpec {
            env: BTreeMap::from([
                ("PATH".to_owned(), "/app/bin".to_owned()),
                ("PORT".to_owned(), "80".to_owned()),
                ("HOSTNAME".to_owned(), "0.0.0.0".to_owned()),
            ]),
            ..JobSpec::default()
        };
        let env = env_of(spec);
        assert_eq!((&*env["PATH"], &*env["PORT"]), ("/app/bin", "8001"));
        assert_eq!(env["HOSTNAME"], "0.0.0.0");
    }
}
