use flynn_discovery::{Source as _, StaticSource};
use flynn_router::{Domain, PathPrefix, RouteTable};
use futures::{FutureExt as _, StreamExt as _};

use super::*;

fn name(name: &str) -> ServiceName {
    ServiceName::parse(name).unwrap()
}

fn set(addrs: &[&str]) -> InstanceSet {
    let source = StaticSource::new().with(name("x"), addrs.iter().copied());
    let first = source.follow(&name("x")).next().now_or_never();
    first.unwrap().unwrap().unwrap()
}

fn http(domain: &str, path: &str, service: &str) -> Route {
    Route::http(Domain::parse(domain).unwrap(), name(service))
        .with_path(PathPrefix::parse(path).unwrap())
}

fn render(source: &str, known: &Known) -> String {
    let template = Template::parse("test", source.to_owned()).unwrap();
    match template.render(known).text {
        Ok(text) => text,
        Err(error) => error.to_string(),
    }
}

#[test]
fn a_template_says_what_it_needs() {
    let template = "{% for s in metadata('site') %}{{ service(s)|length }}{% endfor %}{{ service('db')|length }}";
    let template = Template::parse("test", template.to_owned()).unwrap();
    let (site, db) = (Topic::Metadata(name("site")), Topic::Service(name("db")));
    let asked = |known: &Known| template.render(known).asked;
    let mut known = Known::new();
    assert_eq!(asked(&known), [site.clone(), db.clone()].into());
    let data = serde_json::json!(["web"]);
    known.insert(site.clone(), metadata(Some(Metadata { data, index: 1 })));
    assert_eq!(
        asked(&known),
        [site, db, Topic::Service(name("web"))].into()
    );
}

#[test]
fn what_is_wrong_with_a_template_is_said_with_its_line() {
    let error = Template::parse("a.tmpl", "1\n{% for %}".to_owned()).unwrap_err();
    assert_eq!(
        error.to_string(),
        "template a.tmpl: syntax error: unexpected end of block, expected in (in a.tmpl:2)"
    );
    for (source, why) in [
        ("\n{{ oops }}", "template test: undefined value (in test:2)"),
        (
            "{{ service('Web') }}",
            "template test: invalid operation: service name \"Web\": use 1 to 128 of a-z, 0-9 and dashes (in test:1)",
        ),
        (
            "{% for i in service('web') %}{{ i.attributes.zone }}{% endfor %}",
            "template test: undefined value (in test:1)",
        ),
    ] {
        let known = [(Topic::Service(name("web")), instances(&set(&["a:1"])))].into();
        assert_eq!(render(source, &known), why);
    }
}

#[test]
fn an_address_that_could_say_more_is_left_out() {
    let set = set(&[
        "10.0.0.1:80",
        "[fd00::1]:80",
        "web-1.local:80",
        "a:80;\ninclude /etc/passwd",
        "b",
        "c:x",
        "d e:1",
        "10.0.0.1:0",
        "[fe80::1%2]:80",
        ":80",
        "a:b:80",
    ]);
    let known = [(Topic::Service(name("web")), instances(&set))].into();
    let template = "{% for i in service('web') %}{{ i.host }} {{ i.port }} {{ i.is_name }} {{ i.leader }}, {% endfor %}";
    assert_eq!(
        render(template, &known),
        "10.0.0.1 80 False True, fd00::1 80 False False, web-1.local 80 True False, "
    );
}

#[test]
fn the_first_route_that_fits_is_the_one_that_the_router_takes() {
    let all = [
        ("*", "/"),
        ("*", "/a"),
        ("*.test", "/"),
        ("*.b.test", "/a/b"),
        ("*.b.test", "/c"),
        ("b.test", "/a"),
        ("b.test", "/a/b"),
        ("a.b.test", "/a.b"),
    ];
    let all: Vec<Route> = all
        .iter()
        .map(|(domain, path)| http(domain, path, "web"))
        .collect();
    let rules = all.iter().filter_map(|route| {
        route
            .rule
            .as_http()
            .map(|rule| (rule, route.id.uuid.to_string()))
    });
    let table = RouteTable::build(rules.map(|(rule, id)| (&rule.domain, &rule.path, id)));
    let known = [(Topic::Routes, routes(all.clone()))].into();
    let rendered = render(
        "{% for r in routes() %}{{ r.id }} {{ r.pattern }}\n{% endfor %}",
        &known,
    );
    let rendered: Vec<_> = rendered
        .lines()
        .map(|line| {
            let (id, pattern) = line.split_once(' ').unwrap();
            (id, regex::Regex::new(pattern).unwrap())
        })
        .collect();
    for host in ["test", "x.test", "b.test", "a.b.test", "x.a.b.test", "else"] {
        for path in [
            "/", "/a", "/a/", "/a/b", "/a/b/c", "/ab", "/a.b", "/a-b", "/c", "/d/a",
        ] {
            let first = rendered
                .iter()
                .find(|(_, pattern)| pattern.is_match(&format!("{host}{path}")));
            assert_eq!(
                first.map(|(id, _)| *id),
                table.lookup(host, path).map(|id| &**id),
                "{host}{path}"
            );
        }
    }
}

#[test]
fn a_tcp_route_keeps_its_proxy_protocol() {
    let plain = Route::tcp(5000, name("db")).unwrap();
    for (route, is_sent) in [(plain.clone(), false), (plain.with_proxy_protocol(), true)] {
        let known = Known::from([
            (Topic::Routes, routes(vec![route])),
            (Topic::Service(name("db")), instances(&set(&["10.0.0.1:1"]))),
        ]);
        for (template, line) in [
            ("haproxy", "10.0.0.1:1 send-proxy-v2\n"),
            ("nginx", "proxy_protocol on;\n"),
        ] {
            let text = Template::read(template).unwrap().render(&known).text;
            let text = text.unwrap();
            assert_eq!(text.contains(line), is_sent, "{text}");
        }
    }
}

#[test]
fn routes_of_two_types_with_one_uuid_get_two_backends_in_haproxy() {
    let web = http("a.test", "/", "web");
    let uuid = web.id.uuid;
    let mut tcp = Route::tcp(5000, name("web")).unwrap();
    tcp.id.uuid = uuid;
    let known = Known::from([(Topic::Routes, routes(vec![web, tcp]))]);
    let text = Template::read("haproxy").unwrap().render(&known).text;
    let text = text.unwrap();
    for line in [
        format!("use_backend web-http-{uuid} if"),
        format!("\nbackend web-http-{uuid}\n"),
        format!("default_backend web-tcp-{uuid}\n"),
        format!("\nbackend web-tcp-{uuid}\n"),
    ] {
        assert!(text.contains(&line), "{text}");
    }
}

#[test]
fn a_redirect_to_https_is_a_rule() {
    let mut route = http("a.test", "/", "web");
    if let Rule::Http(rule) = &mut route.rule {
        rule.redirect_http = true;
    }
    let known = Known::from([(Topic::Routes, routes(vec![route]))]);
    assert_eq!(render("{{ routes()[0].has_rules }}", &known), "True");
}

#[test]
fn the_template_of_the_readme_renders() {
    let readme = include_str!("../../../README.md");
    let start = readme.find("{% for i in service").unwrap();
    let (template, _) = readme[start..].split_once("```").unwrap();
    let data = serde_json::json!({ "limit": 9 });
    let web = name("shop-web");
    let known = [
        (
            Topic::Service(web.clone()),
            instances(&set(&["10.0.0.1:80", "10.0.0.2:80"])),
        ),
        (
            Topic::Metadata(web),
            metadata(Some(Metadata { data, index: 1 })),
        ),
    ];
    assert_eq!(
        render(template, &known.into()),
        "\n10.0.0.1:80 zone=none leader\n10.0.0.2:80 zone=none\nlimit=9\n"
    );
}
