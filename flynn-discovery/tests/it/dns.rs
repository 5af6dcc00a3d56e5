//! Services as DNS names, asked for with `dig`.

use std::{net::SocketAddr, process::Stdio, sync::Arc};

use flynn_discovery::{
    Instance, RegisterOptions, Registry, ServiceName, StaticSource,
    backend::MemoryBackend,
    dns::{self, Resolvers},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream, UdpSocket},
    process::Command,
};

use crate::server::own_loopback;

/// Starts a server that ends with the test.
async fn serve(source: impl flynn_discovery::Source, resolvers: Resolvers) -> SocketAddr {
    let sockets = dns::listen("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let addr = sockets.local_addr().unwrap();
    let forever = std::future::pending();
    tokio::spawn(dns::serve(sockets, Arc::new(source), resolvers, forever));
    addr
}

/// What `dig` prints, its lines in order.
pub(crate) async fn dig(server: SocketAddr, question: &str) -> String {
    let mut dig = Command::new("dig");
    dig.arg(format!("@{}", server.ip()))
        .args(["-p", &server.port().to_string(), "+tries=1", "+time=5"])
        .args(question.split(' '))
        .stdin(Stdio::null())
        .kill_on_drop(true);
    let output = dig
        .output()
        .await
        .expect("dig is missing: install bind9-dnsutils");
    let text = String::from_utf8(output.stdout).unwrap();
    let mut lines: Vec<&str> = text.lines().collect();
    lines.sort_unstable();
    lines.join("\n")
}

#[tokio::test]
async fn a_chosen_port_is_free_for_both_protocols() {
    let any: SocketAddr = format!("{}:0", own_loopback()).parse().unwrap();
    let _taken = [(); 200].map(|()| std::net::UdpSocket::bind(any).unwrap());
    for _ in 0..2000 {
        dns::listen(any).await.unwrap();
    }
}

#[tokio::test]
async fn dig_finds_services_their_ports_leaders_and_instances() {
    let registry = Registry::new(Arc::new(MemoryBackend::new()));
    let server = serve(registry.clone(), Resolvers::These(Vec::new())).await;
    let ask = async |question: &str| dig(server, &format!("+short {question}")).await;
    assert_eq!(ask("web.shop.discoverd").await, "");

    let service = ServiceName::parse("shop-web").unwrap();
    let mut registered = Vec::new();
    for (id, addr, proto) in [("a", "10.0.0.1:80", "http"), ("b", "[fd00::2]:81", "tcp")] {
        let instance = Instance::new(id, addr, proto).unwrap();
        let registration = registry.register(&service, instance, RegisterOptions::default());
        registered.push(registration.await.unwrap());
    }
    let both = "1 1 80 a.shop-web._i.discoverd.\n1 1 81 b.shop-web._i.discoverd.";
    // The server hears of the change in its own time.
    let heard = async { while ask("SRV shop-web.discoverd").await != both {} };
    let heard = tokio::time::timeout(std::time::Duration::from_secs(10), heard);
    heard.await.expect("both instances are told");
    for (question, answer) in [
        ("shop-web.discoverd", "10.0.0.1"),
        ("WEB.Shop.discoverd", "10.0.0.1"),
        ("AAAA web.shop.discoverd", "fd00::2"),
        (
            "SRV _shop-web._http.discoverd",
            "1 1 80 a.shop-web._i.discoverd.",
        ),
        ("leader.shop-web.discoverd", "10.0.0.1"),
        (
            "SRV leader.web.shop.discoverd",
            "1 1 80 leader.web.shop.discoverd.",
        ),
        ("AAAA b.shop-web._i.discoverd", "fd00::2"),
        ("+tcp web.shop.discoverd", "10.0.0.1"),
        ("+noedns web.shop.discoverd", "10.0.0.1"),
        ("TXT web.shop.discoverd", ""),
    ] {
        assert_eq!(ask(question).await, answer, "{question}");
    }
    for (question, status) in [
        ("TXT web.shop.discoverd", "NOERROR"),
        ("api.shop.discoverd", "NXDOMAIN"),
        ("a.b.c.discoverd", "NXDOMAIN"),
        ("www.example", "REFUSED"),
    ] {
        let said = dig(server, question).await;
        assert!(
            said.contains(&format!("status: {status}")),
            "{question}: {said}"
        );
        let has_authority = said.contains("SOA\tns.discoverd. postmaster.discoverd.");
        assert_eq!(has_authority, status != "REFUSED", "{question}: {said}");
    }
}

#[tokio::test]
async fn what_is_too_long_for_a_datagram_is_asked_for_again_over_tcp() {
    let addrs = (0..200).map(|n| format!("10.0.0.{n}:80"));
    let source = StaticSource::new().with(ServiceName::parse("many").unwrap(), addrs);
    let server = serve(source, Resolvers::These(Vec::new())).await;
    let cut = dig(server, "+ignore SRV many.discoverd").await;
    assert!(cut.contains("flags: qr aa tc rd;"), "{cut}");
    let all = dig(server, "+short SRV many.discoverd").await;
    assert_eq!(all.lines().count(), 200);
    let some = dig(server, "+short many.discoverd").await;
    assert_eq!(some.lines().count(), 3);
}

#[tokio::test]
async fn a_message_that_is_long_or_has_many_records_is_not_parsed() {
    let server = serve(StaticSource::new(), Resolvers::These(Vec::new())).await;
    let mut stream = TcpStream::connect(server).await.unwrap();
    let record = [0xc0_u8, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 1];
    // The reply's code and its count of questions: only a parsed question is repeated.
    let (answered, unparsed) = ((0, 1), (1, 0));
    for (counts, padding, expected) in [
        ([1_u16, 0, 1, 2], 0, answered),
        ([100, 0, 0, 0], 0, unparsed),
        ([1, 100, 0, 0], 0, unparsed),
        ([1, 0, 100, 0], 0, unparsed),
        ([1, 0, 0, 100], 0, unparsed),
        ([1, 0, 0, 0], 4096, unparsed),
    ] {
        let records = counts[1] + counts[2] + counts[3];
        let mut message = vec![0_u8; 4];
        message.extend(counts.into_iter().flat_map(u16::to_be_bytes));
        message.extend(b"\x09discoverd\x00\x00\x01\x00\x01".repeat(counts[0].into()));
        message.append(&mut record.repeat(records.into()));
        message.append(&mut vec![0; padding]);
        let len = u16::try_from(message.len()).unwrap();
        stream.write_u16(len).await.unwrap();
        stream.write_all(&message).await.unwrap();
        let mut reply = vec![0_u8; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut reply).await.unwrap();
        assert_eq!((reply[3] & 0xf, reply[5]), expected, "{counts:?}");
    }
}

#[tokio::test]
async fn other_names_are_for_other_name_servers() {
    // An answer repeats the question, which is followed by the record 192.0.2.1.
    let answer = |question: &[u8]| {
        let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 9, 0, 4, 192, 0, 2, 1];
        let mut answer = [question, &record].concat();
        answer[2] |= 0x80;
        answer[7] = 1;
        answer
    };
    // Where nobody else has the port in TCP.
    let udp = UdpSocket::bind(format!("{}:0", own_loopback()))
        .await
        .unwrap();
    let other = udp.local_addr().unwrap();
    let tcp = tokio::net::TcpListener::bind(other).await.unwrap();
    tokio::spawn(async move {
        let mut question = [0; 512];
        let (len, client) = udp.recv_from(&mut question).await.unwrap();
        let answer = answer(&question[..len]);
        udp.send_to(&answer, client).await.unwrap();
    });
    tokio::spawn(async move {
        let (mut stream, _) = tcp.accept().await.unwrap();
        let mut question = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut question).await.unwrap();
        let answer = answer(&question);
        stream
            .write_u16(answer.len().try_into().unwrap())
            .await
            .unwrap();
        stream.write_all(&answer).await.unwrap();
    });
    // Nobody is at the first address.
    let resolvers = Resolvers::These(vec!["127.0.0.1:1".parse().unwrap(), other]);
    let server = serve(StaticSource::new(), resolvers).await;
    for question in [
        "+noedns +short www.example",
        "+noedns +short +tcp www.example",
    ] {
        assert_eq!(dig(server, question).await, "192.0.2.1", "{question}");
    }
    let resolvers = Resolvers::These(vec!["127.0.0.1:1".parse().unwrap()]);
    let server = serve(StaticSource::new(), resolvers).await;
    let said = dig(server, "www.example").await;
    assert!(said.contains("status: SERVFAIL"), "{said}");
}

#[tokio::test]
async fn the_next_name_server_is_asked_when_one_refuses_or_fails() {
    let (no_error, failure, no_name, not_implemented, refused) = (0, 2, 3, 4, 5);
    for (codes, status) in [
        (vec![refused, failure, not_implemented, no_error], "NOERROR"),
        (vec![no_name, no_error], "NXDOMAIN"),
        (vec![failure, refused], "REFUSED"),
    ] {
        let mut resolvers = Vec::new();
        for code in codes {
            let resolver = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            resolvers.push(resolver.local_addr().unwrap());
            tokio::spawn(async move {
                let mut question = [0_u8; 512];
                while let Ok((len, client)) = resolver.recv_from(&mut question).await {
                    question[2] |= 0x80;
                    question[3] = code;
                    resolver.send_to(&question[..len], client).await.unwrap();
                }
            });
        }
        let server = serve(StaticSource::new(), Resolvers::These(resolvers)).await;
        let said = dig(server, "+noedns www.example").await;
        assert!(said.contains(&format!("status: {status}")), "{said}");
    }
}

#[tokio::test]
async fn a_client_that_floods_the_server_leaves_room_for_others() {
    // This resolver is silent about every name that has an x.
    let resolver = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolvers = Resolvers::These(vec![resolver.local_addr().unwrap()]);
    tokio::spawn(async move {
        let mut question = [0; 512];
        while let Ok((len, client)) = resolver.recv_from(&mut question).await {
            if !question[12..len].contains(&b'x') {
                question[2] |= 0x80;
                resolver.send_to(&question[..len], client).await.unwrap();
            }
        }
    });
    let server = serve(StaticSource::new(), resolvers).await;
    let greedy = SocketAddr::from(([127, 0, 0, 2], 0));
    let mut connections = Vec::new();
    for _ in 0..300 {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(greedy).unwrap();
        connections.push(socket.connect(server).await.unwrap());
    }
    let flood = UdpSocket::bind(greedy).await.unwrap();
    for n in 0..1200 {
        let header = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, 5];
        let name = format!("x{n:04}");
        let question = [&header, name.as_bytes(), &[0, 0, 1, 0, 1]].concat();
        flood.send_to(&question, server).await.unwrap();
        tokio::task::yield_now().await;
    }
    for question in ["-b 127.0.0.3 +noedns www", "-b 127.0.0.3 +tcp discoverd"] {
        let said = dig(server, question).await;
        assert!(said.contains("status: NOERROR"), "{question}: {said}");
    }
}

#[tokio::test]
async fn servers_that_ask_each_other_do_not_go_on_for_ever() {
    let far = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let any = "127.0.0.1:0".parse().unwrap();
    let ours = [
        dns::listen(any).await.unwrap(),
        dns::listen(any).await.unwrap(),
    ];
    let [one, two] = [0, 1].map(|n: usize| ours[n].local_addr().unwrap());
    for (sockets, other) in ours.into_iter().zip([two, one]) {
        let resolvers = Resolvers::These(vec![other, far.local_addr().unwrap()]);
        let source = Arc::new(StaticSource::new());
        tokio::spawn(dns::serve(
            sockets,
            source,
            resolvers,
            std::future::pending(),
        ));
    }
    let asked = tokio::spawn(dig(one, "www.example.com"));
    let (mut questions, mut question) = (0, [0; 512]);
    // `dig` may take long to start, so the short wait begins with the first question.
    let mut quiet = std::time::Duration::from_secs(30);
    while let Ok(received) = tokio::time::timeout(quiet, far.recv_from(&mut question)).await {
        let (len, from) = received.unwrap();
        questions += 1;
        quiet = std::time::Duration::from_secs(3);
        question[2] |= 0x80; // the same as an answer
        far.send_to(&question[..len], from).await.unwrap();
    }
    assert!((1..=2).contains(&questions), "{questions} questions");
    asked.await.unwrap();
}

/// A server that first waits for a dead resolver of its own sends the question back after we have given up.
#[tokio::test]
async fn a_question_that_comes_back_late_does_not_go_round_again() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    silent.set_nonblocking(true).unwrap();
    let resolvers = Resolvers::These(vec![silent.local_addr().unwrap(); 2]);
    let server = serve(StaticSource::new(), resolvers).await;
    for _ in 0..2 {
        let said = dig(server, "+time=20 +noedns www.example").await;
        assert!(said.contains("status: SERVFAIL"), "{said}");
    }
    let questions = std::iter::from_fn(|| silent.recv(&mut [0; 512]).ok());
    assert_eq!(questions.count(), 2);
}
