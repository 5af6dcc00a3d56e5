use std::net::{Ipv4Addr, Ipv6Addr};

use super::*;
use crate::InstanceId;

fn meaning(text: &str) -> Meaning {
    Meaning::of(&name(text).unwrap())
}

fn shop_web(which: Which) -> Meaning {
    Meaning::Instances(ServiceName::parse("shop-web").unwrap(), which)
}

/// Each instance is `id addr proto`; the first one leads.
fn set(instances: &[&str]) -> InstanceSet {
    let instance = |text: &&str| {
        let words: Vec<&str> = text.split(' ').collect();
        Instance::new(words[0], words[1], words[2]).unwrap()
    };
    let instances: Vec<Instance> = instances.iter().map(instance).collect();
    let leader = instances.first().map(|it| it.id.clone());
    InstanceSet { instances, leader }
}

/// The code and the records, as `TYPE DATA` and in order; those after `+` are additional.
fn ask(set: &InstanceSet, asked: &str, kind: impl Into<QTYPE>, transport: Transport) -> String {
    let name = name(asked).unwrap();
    let question = Question::new(name, kind.into(), CLASS::IN.into(), false);
    let mut reply = Packet::new_reply(7);
    let Meaning::Instances(service, which) = meaning(asked) else {
        panic!("{asked} is no service");
    };
    let (subject, rng) = ((&service, &which), &mut rand::rng());
    describe_instances(&mut reply, &question, subject, set, transport, 1, rng);
    let has_authority = !reply.name_servers.is_empty();
    assert_eq!(
        has_authority,
        reply.answers.is_empty(),
        "SOA beside no answers"
    );
    let answers = text(&reply.answers);
    match (reply.rcode(), &*reply.additional_records) {
        (RCODE::NoError, []) => answers,
        (RCODE::NoError, more) => format!("{answers} + {}", text(more)),
        (code, _) => format!("{code:?}"),
    }
}

fn text(records: &[ResourceRecord<'_>]) -> String {
    let text = |record: &ResourceRecord<'_>| match &record.rdata {
        RData::A(a) => format!("A {}", Ipv4Addr::from(a.address)),
        RData::AAAA(a) => format!("AAAA {}", Ipv6Addr::from(a.address)),
        RData::SRV(srv) => format!("SRV {} {}", srv.port, srv.target),
        other => format!("{other:?}"),
    };
    let mut texts: Vec<String> = records.iter().map(text).collect();
    texts.sort();
    texts.join(", ")
}

#[test]
fn each_form_of_a_name_has_its_meaning_whatever_its_case() {
    assert_eq!(meaning("shop-web.discoverd"), shop_web(Which::All));
    assert_eq!(meaning("Web.SHOP.Discoverd."), shop_web(Which::All));
    assert_eq!(
        meaning("leader.shop-web.discoverd"),
        shop_web(Which::Leader)
    );
    assert_eq!(
        meaning("leader.web.shop.discoverd"),
        shop_web(Which::Leader)
    );
    let speaking = Which::Speaking("http".to_owned());
    assert_eq!(meaning("_shop-web._http.discoverd"), shop_web(speaking));
    let one = Which::One("host1.7".to_owned());
    assert_eq!(meaning("Host1.7.shop-web._i.discoverd"), shop_web(one));
    assert_eq!(meaning("discoverd"), Meaning::Zone);
    assert_eq!(meaning("a.b.c.discoverd"), Meaning::Nothing);
    assert_eq!(meaning("_i.discoverd"), Meaning::Nothing);
    assert_eq!(meaning("discoverd.example."), Meaning::Foreign);
    assert_eq!(meaning("."), Meaning::Foreign);
}

#[test]
fn an_underscore_of_a_process_type_is_a_dash_of_its_service() {
    let of = |which| Meaning::Instances(ServiceName::parse("shop-api-server").unwrap(), which);
    assert_eq!(meaning("api_server.shop.discoverd"), of(Which::All));
    assert_eq!(
        meaning("leader.api_server.shop.discoverd"),
        of(Which::Leader)
    );
}

#[test]
fn addresses_are_told_once_each_and_by_family() {
    let set = set(&[
        "a 10.0.0.1:1 tcp",
        "b 10.0.0.1:2 tcp",
        "c [::1]:3 tcp",
        "d db.example:4 tcp",
    ]);
    let ask = |kind: QTYPE| ask(&set, "db.discoverd", kind, Transport::Udp);
    assert_eq!(ask(TYPE::A.into()), "A 10.0.0.1");
    assert_eq!(ask(TYPE::AAAA.into()), "AAAA ::1");
    assert_eq!(ask(TYPE::TXT.into()), "");
    let all = ask(QTYPE::ANY);
    assert!(
        all.starts_with("A 10.0.0.1, AAAA ::1, SRV 1 a.db._i.discoverd"),
        "{all}"
    );
    assert!(all.ends_with("SRV 4 db.example"), "{all}");
}

#[test]
fn a_datagram_has_three_addresses_and_a_connection_all() {
    let set = set(&[
        "a 10.0.0.1:1 tcp",
        "b 10.0.0.2:1 tcp",
        "c 10.0.0.3:1 tcp",
        "d 10.0.0.4:1 tcp",
    ]);
    let count = |transport| {
        let answer = ask(&set, "db.discoverd", TYPE::A, transport);
        answer.split(", ").count()
    };
    assert_eq!(count(Transport::Udp), 3);
    assert_eq!(count(Transport::Tcp), 4);
}

#[test]
fn a_connection_also_tells_where_the_targets_are() {
    let set = set(&["a 10.0.0.1:1 tcp", "b 10.0.0.2:2 http"]);
    let ask = |name| ask(&set, name, TYPE::SRV, Transport::Tcp);
    assert_eq!(
        ask("_db._http.discoverd"),
        "SRV 2 b.db._i.discoverd + A 10.0.0.2"
    );
    assert_eq!(
        ask("leader.db.discoverd"),
        "SRV 1 leader.db.discoverd + A 10.0.0.1"
    );
    assert_eq!(
        ask("B.db._i.discoverd"),
        "SRV 2 B.db._i.discoverd + A 10.0.0.2"
    );
}

#[test]
fn a_name_without_instances_does_not_exist_and_one_without_such_records_does() {
    let mut some = set(&["a 10.0.0.1:1 tcp"]);
    let ask = |set: &InstanceSet, name| ask(set, name, TYPE::A, Transport::Udp);
    assert_eq!(ask(&InstanceSet::default(), "db.discoverd"), "NameError");
    assert_eq!(ask(&some, "x.db._i.discoverd"), "NameError");
    assert_eq!(ask(&some, "_db._http.discoverd"), "");
    some.leader = Some(InstanceId::parse("gone").unwrap());
    assert_eq!(ask(&some, "leader.db.discoverd"), "NameError");
}
