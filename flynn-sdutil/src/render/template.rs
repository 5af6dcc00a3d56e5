//! Templates: what they may ask about, and the text that they make of the answers.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    net::{IpAddr, Ipv6Addr},
    sync::Arc,
};

use flynn_discovery::{Instance, InstanceSet, Metadata, ServiceName};
use flynn_router::{HttpPolicy, HttpRule, Route, Rule};
use minijinja::{
    Environment, ErrorKind, UndefinedBehavior, Value, context, syntax::SyntaxConfig, value::Serde,
};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;

use crate::{Error, Result};

/// A template that was read and compiled.
#[derive(Debug)]
pub struct Template {
    name: String,
    environment: Environment<'static>,
}

/// A question that a template may ask: each is one function in it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Topic {
    /// `service("name")`: its instances.
    Service(ServiceName),
    /// `metadata("name")`: the data that its instances share.
    Metadata(ServiceName),
    /// `routes()`: the routes of the router.
    Routes,
}

/// The answers, as far as they are known.
pub(crate) type Known = BTreeMap<Topic, Value>;

/// The outcome of one rendering.
pub(crate) struct Rendered {
    /// Means nothing while an answer is missing.
    pub(crate) text: Result<String>,
    pub(crate) asked: BTreeSet<Topic>,
}

impl Template {
    /// The templates that this crate brings, by name.
    const SHIPPED: [(&str, &str); 2] = [
        ("haproxy", include_str!("../../templates/haproxy.cfg")),
        ("nginx", include_str!("../../templates/nginx.conf")),
    ];

    /// Reads a template: `haproxy`, `nginx`, or a file, which may extend one of these two.
    ///
    /// # Errors
    ///
    /// [`Error::Template`] when there is no such file or its syntax is wrong.
    pub fn read(name: &str) -> Result<Self> {
        if Self::SHIPPED.iter().any(|(shipped, _)| *shipped == name) {
            return Ok(Self {
                name: name.to_owned(),
                environment: environment(),
            });
        }
        match std::fs::read_to_string(name) {
            Ok(source) => Self::parse(name, source),
            Err(error) => Err(Error::Template {
                name: name.to_owned(),
                why: format!("{error}; name a file, haproxy or nginx"),
            }),
        }
    }

    /// Compiles the text of a template. Errors call it `name`.
    ///
    /// # Errors
    ///
    /// [`Error::Template`] when its syntax is wrong.
    pub fn parse(name: &str, source: String) -> Result<Self> {
        let mut environment = environment();
        environment
            .add_template_owned(name.to_owned(), source)
            .map_err(|error| refused(name, &error))?;
        Ok(Self {
            name: name.to_owned(),
            environment,
        })
    }

    /// Renders with what is known. A question without an answer yet is answered with nothing, so that one rendering
    /// finds as many questions as possible.
    pub(crate) fn render(&self, known: &Known) -> Rendered {
        let asked = Arc::new(Mutex::new(BTreeSet::new()));
        let known = Arc::new(known.clone());
        let ask = {
            let asked = Arc::clone(&asked);
            move |topic: Topic| {
                let answer = known.get(&topic).cloned();
                asked.lock().insert(topic);
                answer.unwrap_or_else(|| Value::from(Vec::<Value>::new()))
            }
        };
        let (service, metadata, routes) = (ask.clone(), ask.clone(), ask);
        let context = context! {
            service => Value::from_function(move |name: &str| parse(name).map(|name| service(Topic::Service(name)))),
            metadata => Value::from_function(move |name: &str| parse(name).map(|name| metadata(Topic::Metadata(name)))),
            routes => Value::from_function(move || routes(Topic::Routes)),
        };
        let text = self
            .environment
            .get_template(&self.name)
            .and_then(|template| template.render(context))
            .map_err(|error| refused(&self.name, &error));
        let asked = std::mem::take(&mut *asked.lock());
        Rendered { text, asked }
    }
}

fn environment() -> Environment<'static> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    let syntax = SyntaxConfig::builder().keep_trailing_newline(true).build();
    environment.set_syntax(syntax.expect("the usual delimiters are good"));
    // What is written is no HTML, whatever the template's name.
    environment.set_auto_escape_callback(|_| minijinja::AutoEscape::None);
    for (name, source) in Template::SHIPPED {
        environment
            .add_template(name, source)
            .expect("the shipped templates are tested");
    }
    environment
}

fn parse(name: &str) -> Result<ServiceName, minijinja::Error> {
    ServiceName::parse(name)
        .map_err(|error| minijinja::Error::new(ErrorKind::InvalidOperation, error.to_string()))
}

fn refused(name: &str, error: &minijinja::Error) -> Error {
    Error::Template {
        name: name.to_owned(),
        why: error.to_string(),
    }
}

/// The answer to `service()`. An instance whose address could be read as something else in a configuration is left out.
pub(crate) fn instances(set: &InstanceSet) -> Value {
    let instance = |instance: &Instance| {
        let Some((host, port)) = host_and_port(&instance.addr) else {
            let (id, addr) = (&instance.id, &instance.addr);
            tracing::warn!(%id, addr, "this instance has no address of the form host:port and is left out");
            return None;
        };
        Some(context! {
            id => instance.id.as_str(),
            addr => instance.addr.as_str(),
            host => host,
            port => port,
            is_name => host.parse::<IpAddr>().is_err(),
            proto => instance.proto.as_str(),
            attributes => instance.attributes.clone(),
            leader => set.leader.as_ref() == Some(&instance.id),
        })
    };
    set.instances.iter().filter_map(instance).collect()
}

fn host_and_port(addr: &str) -> Option<(&str, u16)> {
    let (host, port) = addr.rsplit_once(':')?;
    // `+80` is a number to us, and something else to proxies.
    let is_number = port.bytes().all(|b| b.is_ascii_digit());
    let port = port.parse().ok().filter(|port| is_number && *port > 0)?;
    let bare = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let is_good = match bare {
        Some(ip) => ip.parse::<Ipv6Addr>().is_ok(),
        None => {
            let fits = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
            host.bytes().all(fits) && host.split('.').all(|label| !label.is_empty())
        }
    };
    is_good.then_some((bare.unwrap_or(host), port))
}

/// The answer to `metadata()`.
pub(crate) fn metadata(metadata: Option<Metadata>) -> Value {
    Value::from(Serde(metadata.map(|metadata| metadata.data)))
}

/// The answer to `routes()`: of all whose `pattern` fits a request, the first is the one that the router would take.
///
/// Routes for UDP and for TLS that is not decrypted are left out. One that [has rules](HttpRule::policy), such as a password, is
/// marked: without them it must not be served.
pub(crate) fn routes(mut routes: Vec<Route>) -> Value {
    routes.retain(|route| matches!(route.rule, Rule::Http(_) | Rule::Tcp { .. }));
    routes.sort_by_key(|route| match &route.rule {
        Rule::Http(rule) => {
            let wildcard = rule.domain.wildcard();
            let labels = wildcard.map_or(0, |name| name.split_terminator('.').count());
            let segments = rule.path.as_str().matches('/').count();
            (wildcard.is_some(), Reverse(labels), Reverse(segments))
        }
        _ => (true, Reverse(0), Reverse(0)),
    });
    let roots: BTreeSet<String> = routes
        .iter()
        .filter_map(|route| route.rule.as_http())
        .filter(|rule| rule.path.as_str() == "/")
        .map(|rule| rule.domain.as_str().to_owned())
        .collect();
    // A request can only reach routes that share a root domain, so their odd patterns all go before the first of them.
    // Before each single domain would be too late: `a.test/open` would take `/open/../admin` past `*.test/admin`.
    routes.sort_by_cached_key(|route| {
        let rule = route.rule.as_http();
        let root = rule.map_or("*", |rule| root_domain(rule, &roots));
        (root.starts_with('*'), Reverse(root.len()))
    });
    let mut odd_patterns = BTreeMap::<&str, Vec<String>>::new();
    for rule in routes.iter().filter_map(|route| route.rule.as_http()) {
        if has_rules(rule) {
            let patterns = odd_patterns.entry(root_domain(rule, &roots)).or_default();
            patterns.push(odd_pattern(rule));
            // The route's own path may be the odd spelling.
            let plain = percent_decode_str(rule.path.as_str()).decode_utf8_lossy();
            if plain != rule.path.as_str() {
                patterns.push(path_pattern(rule, &plain));
            }
        }
    }
    let route = |route: &Route| {
        let common = context! {
            id => route.id.uuid.to_string(),
            type => route.id.kind.as_str(),
            service => route.service.as_str(),
            leader => route.leader,
        };
        match &route.rule {
            Rule::Http(rule) => context! {
                domain => rule.domain.as_str(),
                path => rule.path.as_str(),
                pattern => path_pattern(rule, rule.path.as_str()),
                odd_patterns => odd_patterns.remove(root_domain(rule, &roots)).unwrap_or_default(),
                sticky => rule.sticky,
                has_rules => has_rules(rule),
                ..common
            },
            rule => context! {
                port => rule.tcp_port(),
                proxy_protocol => matches!(rule, Rule::Tcp { proxy_protocol: true, .. }),
                ..common
            },
        }
    };
    routes.iter().map(route).collect()
}

fn has_rules(rule: &HttpRule) -> bool {
    rule.redirect_http || *rule.policy != HttpPolicy::default()
}

/// The domain among `roots` whose route for `/` serves a route's hosts: its own or the nearest wildcard, else `*`.
fn root_domain<'a>(rule: &HttpRule, roots: &'a BTreeSet<String>) -> &'a str {
    let mut name = rule.domain.as_str();
    let mut root = roots.get(name);
    while let (None, Some((_, parent))) = (root, name.split_once('.')) {
        root = roots.get(&format!("*.{parent}"));
        name = parent;
    }
    root.map_or("*", String::as_str)
}

/// A regular expression for the requests to a route's hosts whose path may be another spelling of the route's path, as
/// `/%61dmin`, `//admin` and `/x/../admin` are of `/admin`. It matches more than those, but not a harmless escape such as `%20`.
fn odd_pattern(rule: &HttpRule) -> String {
    let mut pattern = prefix_pattern(rule, "") + r"(/[^?]*)?(?i://|/\x2e[/\x2e]|[\x23\x5c]|%2e|%5c";
    for byte in rule.path.as_str().bytes().collect::<BTreeSet<_>>() {
        if byte == b'%' {
            // A request may have the escaped character itself, or its escape in another case.
            pattern.push_str("|[^-a-z0-9_/.?]");
        } else {
            _ = write!(pattern, "|%{byte:02x}");
        }
    }
    pattern + ")"
}

/// A regular expression for the requests to a route's hosts for `path`, or for a path below it.
fn path_pattern(rule: &HttpRule, path: &str) -> String {
    prefix_pattern(rule, path) + "([/?]|$)"
}

/// A regular expression for the hosts of a route, followed by `path`. No character of it has a meaning between quotes,
/// whatever the path.
fn prefix_pattern(rule: &HttpRule, path: &str) -> String {
    let (hosts, name) = match rule.domain.wildcard() {
        None => ("", rule.domain.as_str()),
        Some("") => ("[^/?]*", ""),
        Some(name) => (r"[^/?]+\x2e", name),
    };
    let mut pattern = format!("^{hosts}");
    for byte in name.bytes().chain(path.trim_end_matches('/').bytes()) {
        if byte.is_ascii_alphanumeric() || matches!(byte, b'/' | b'-' | b'_') {
            pattern.push(byte.into());
        } else {
            _ = write!(pattern, r"\x{byte:02x}");
        }
    }
    pattern
}

#[cfg(test)]
mod tests;
