//! Servers from Debian's packages, each with a log of the requests it saw.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpStream},
    process::{Child, Command, Stdio},
    thread,
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::time::Instant;

/// How to start a server. In `args` and `config`, `@DIR@` is its own directory, and `@PORT@` its port.
struct Kind {
    program: &'static str,
    args: &'static [&'static str],
    /// The file `config` in its directory. It answers everything at once and writes `ID STATUS REQUEST-LINE` to the file `log`,
    /// or to its output, which is the same.
    config: &'static str,
}

const KINDS: &[Kind] = &[
    Kind {
        program: "nginx",
        args: &["-c", "@DIR@/config", "-e", "/dev/null"],
        config: r#"daemon off; user root; pid @DIR@/pid; error_log /dev/null;
            events { worker_connections 4096; }
            http {
                log_format seen "$http_x_request_id $status $request";
                access_log @DIR@/log seen;
                client_body_temp_path @DIR@/a; proxy_temp_path @DIR@/b; fastcgi_temp_path @DIR@/c;
                uwsgi_temp_path @DIR@/d; scgi_temp_path @DIR@/e;
                keepalive_requests 1000000;
                server { listen 127.0.0.1:@PORT@; location / { return 200 "nginx"; } }
            }"#,
    },
    Kind {
        program: "apache2",
        args: &["-D", "FOREGROUND", "-f", "@DIR@/config"],
        config: r#"LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
            LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
            LoadModule alias_module /usr/lib/apache2/modules/mod_alias.so
            ServerName test
            User www-data
            Group www-data
            Listen 127.0.0.1:@PORT@
            DefaultRuntimeDir @DIR@
            PidFile @DIR@/pid
            ErrorLog /dev/null
            LogFormat "%{X-Request-Id}i %>s %r" seen
            CustomLog @DIR@/log seen
            MaxKeepAliveRequests 0
            KeepAliveTimeout 60
            RedirectMatch 404 .*"#,
    },
    Kind {
        program: "lighttpd",
        args: &["-D", "-f", "@DIR@/config"],
        config: r#"server.modules = ("mod_accesslog")
            server.document-root = "@DIR@"
            server.bind = "127.0.0.1"
            server.port = @PORT@
            server.max-keep-alive-requests = 65535
            server.max-keep-alive-idle = 60
            accesslog.filename = "@DIR@/log"
            accesslog.format = "%{X-Request-Id}i %s %r""#,
    },
    Kind {
        program: "haproxy",
        args: &["-db", "-f", "@DIR@/config"],
        config: r#"global
    # Where two threads write at once, a line is lost.
    nbthread 1
    log stdout format raw local0
defaults
    mode http
    log global
    option dontlognull
    timeout client 60s
    timeout http-request 5s
frontend all
    bind 127.0.0.1:@PORT@
    option http-buffer-request
    http-request capture req.hdr(X-Request-Id) len 200
    log-format "%[capture.req.hdr(0)] %ST %r"
    http-request return status 200 content-type text/plain string haproxy
"#,
    },
    Kind {
        program: "caddy",
        args: &["run", "--config", "@DIR@/config"],
        config: r#"{
            "admin": { "disabled": true },
            "logging": { "logs": {
                "default": { "writer": { "output": "discard" } },
                "seen": {
                    "include": ["http.log.access"],
                    "writer": { "output": "file", "filename": "@DIR@/log", "roll": false },
                    "sampling": { "interval": 1000000000, "first": 1000000, "thereafter": 1 }
                }
            } },
            "apps": { "http": { "servers": { "all": {
                "listen": ["127.0.0.1:@PORT@"],
                "automatic_https": { "disable": true },
                "logs": {},
                "routes": [{ "handle": [{ "handler": "static_response", "body": "caddy" }] }]
            } } } }
        }"#,
    },
    Kind {
        program: "node",
        args: &["@DIR@/config"],
        config: r#"
            const { writeSync } = require('fs');
            const server = require('http').createServer((request, response) => {
                const { method, url, httpVersion, headers } = request;
                writeSync(1, `${headers['x-request-id'] ?? '-'} 200 ${method} ${url} HTTP/${httpVersion}\n`);
                request.resume().on('end', () => response.end('node'));
            });
            server.on('clientError', (error, socket) => {
                if (error.code.startsWith('HPE_')) writeSync(1, `- 400 ${error.code}\n`);
                socket.end('HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n');
            });
            server.keepAliveTimeout = 60000;
            server.listen(@PORT@, '127.0.0.1');"#,
    },
];

/// A server that runs until it is dropped.
pub(super) struct Server {
    pub(super) name: &'static str,
    pub(super) addr: SocketAddr,
    dir: TempDir,
    process: Child,
}

/// A request as a server understood it.
#[derive(Debug)]
pub(super) struct Seen {
    /// What the router calls it; `-`: it has no id.
    pub(super) id: String,
    pub(super) status: u16,
    /// The request line.
    pub(super) request: String,
}

impl Server {
    /// Starts one of each kind, and waits until they accept connections.
    pub(super) fn start_all() -> Vec<Self> {
        let servers: Vec<Self> = KINDS.iter().map(Self::start).collect();
        let deadline = Instant::now() + crate::DEADLINE;
        for server in &servers {
            while TcpStream::connect(server.addr).is_err() {
                assert!(Instant::now() < deadline, "waited for {}", server.name);
                thread::sleep(Duration::from_millis(10));
            }
        }
        servers
    }

    fn start(kind: &Kind) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let addr = crate::backend::unused_addr();
        let path = dir.path().to_str().unwrap();
        let fill = |text: &str| {
            text.replace("@DIR@", path)
                .replace("@PORT@", &addr.port().to_string())
        };
        fs::write(dir.path().join("config"), fill(kind.config)).unwrap();
        let log = File::options()
            .create(true)
            .append(true)
            .open(dir.path().join("log"));
        let process = Command::new(kind.program)
            .args(kind.args.iter().map(|arg| fill(arg)))
            .env("HOME", path)
            .stdin(Stdio::null())
            .stdout(log.unwrap())
            .stderr(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| panic!("{}: {error}: run `.ci/setup test`", kind.program));
        Self {
            name: kind.program,
            addr,
            dir,
            process,
        }
    }

    /// Ends it, and returns what it saw.
    pub(super) fn stop(mut self) -> Vec<Seen> {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
        self.process.wait().unwrap();
        let log = fs::read(self.dir.path().join("log")).unwrap();
        let log = String::from_utf8_lossy(&log);
        log.lines().filter_map(Seen::read).collect()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl Seen {
    fn read(line: &str) -> Option<Self> {
        // Caddy's own format.
        if let Ok(line) = serde_json::from_str::<serde_json::Value>(line) {
            let request = line.get("request")?;
            let text = |value: &serde_json::Value| value.as_str().unwrap_or("-").to_owned();
            return Some(Self {
                id: text(&request["headers"]["X-Request-Id"][0]),
                status: u16::try_from(line["status"].as_u64()?).ok()?,
                request: format!("{} {}", text(&request["method"]), text(&request["uri"])),
            });
        }
        let (id, rest) = line.split_once(' ')?;
        let (status, request) = rest.split_once(' ')?;
        Some(Self {
            id: id.to_owned(),
            status: status.parse().ok()?,
            request: request.to_owned(),
        })
    }
}
