//! Answers for strangers, the clients outside of the cell: the addresses of one public domain.

use std::net::{IpAddr, Ipv4Addr};

use rand::{Rng, seq::SliceRandom};
use simple_dns::{
    CLASS, Name, Packet, QTYPE, Question, RCODE, ResourceRecord, TYPE,
    rdata::{NS, RData, SOA},
};

use super::answer::{MAX_UDP_ADDRESSES, Transport, address, labels};

/// The network that may ask for services, and the domain that all other clients may ask for.
///
/// Questions from other addresses than the server's own wait until this is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Public {
    /// The network of the cell's jobs: its first address and the length of its prefix. Whoever asks from elsewhere is a stranger.
    pub jobs: (Ipv4Addr, u8),
    /// The domain that strangers may ask for; `None` while it is not known.
    pub domain: Option<Domain>,
}

/// A domain that was delegated to this server and others like it. All names in it lead to the same addresses, also those of its
/// name servers: `ns1` and `ns2`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Domain {
    /// For example `apps.example.com`.
    pub name: String,
    /// Where it leads at present.
    pub addrs: Vec<IpAddr>,
}

impl Public {
    pub(super) fn is_stranger(&self, client: IpAddr) -> bool {
        let (first, prefix_len) = self.jobs;
        let IpAddr::V4(client) = client else {
            return true;
        };
        let differing = u32::from(client) ^ u32::from(first);
        differing.leading_zeros() < prefix_len.into()
    }

    /// Adds the records that answer a stranger's question. `now` is in seconds since 1970.
    ///
    /// # Errors
    ///
    /// The code with which the question is refused.
    pub(super) fn describe(
        &self,
        reply: &mut Packet<'_>,
        question: &Question<'_>,
        transport: Transport,
        now: u32,
        rng: &mut impl Rng,
    ) -> Result<(), RCODE> {
        // Resolvers ask another server then.
        let known = self.domain.as_ref().filter(|it| !it.addrs.is_empty());
        let domain = known.ok_or(RCODE::ServerFailure)?;
        let zone = domain.name.trim_matches('.').to_ascii_lowercase();
        let asked = labels(&question.qname).join(".");
        let label = asked.strip_suffix(&zone).ok_or(RCODE::Refused)?;
        if !label.is_empty() && !label.ends_with('.') {
            return Err(RCODE::Refused);
        }
        let wants = |kind: TYPE| [kind.into(), QTYPE::ANY].contains(&question.qtype);
        let most = match transport {
            Transport::Udp => MAX_UDP_ADDRESSES,
            Transport::Tcp => usize::MAX,
        };
        let ttl = match label {
            "ns1." | "ns2." => STEADY_TTL,
            _ => ADDRESS_TTL,
        };
        let asked = question.qname.clone().into_owned();
        let mut addrs = domain.addrs.clone();
        addrs.shuffle(rng);
        let addrs = addrs.into_iter().map(address);
        let addrs = addrs.filter(|addr| wants(addr.type_code())).take(most);
        let addrs = addrs.map(|addr| ResourceRecord::new(asked.clone(), CLASS::IN, ttl, addr));
        reply.answers.extend(addrs);

        let [apex, ns1, ns2, postmaster] = [
            name(&zone)?,
            name(&format!("ns1.{zone}"))?,
            name(&format!("ns2.{zone}"))?,
            name(&format!("postmaster.{zone}"))?,
        ];
        let about = |data| ResourceRecord::new(apex.clone(), CLASS::IN, STEADY_TTL, data);
        if label.is_empty() && wants(TYPE::NS) {
            let servers = [&ns1, &ns2].map(|server| about(RData::NS(NS(server.clone()))));
            reply.answers.extend(servers);
        }
        let authority = about(RData::SOA(SOA {
            mname: ns1,
            rname: postmaster,
            serial: now,
            refresh: 3600,
            retry: 600,
            expire: 86400,
            minimum: STEADY_TTL,
        }));
        if label.is_empty() && wants(TYPE::SOA) {
            reply.answers.push(authority);
        } else if reply.answers.is_empty() {
            // All names in the domain exist: this one has no record of that type.
            reply.name_servers.push(authority);
        }
        Ok(())
    }
}

fn name(text: &str) -> Result<Name<'static>, RCODE> {
    let name = Name::new(text).map_err(|_| RCODE::ServerFailure)?;
    Ok(name.into_owned())
}

/// Seconds for which an address may be kept: its host may die at any time.
const ADDRESS_TTL: u32 = 1;
/// Seconds for which the rest may be kept. Resolvers try the other name server when one is dead.
const STEADY_TTL: u32 = 60;

#[cfg(test)]
mod tests {
    use super::*;

    fn public(domain: Option<Domain>) -> Public {
        let jobs = ([10, 213, 0, 0].into(), 16);
        Public { jobs, domain }
    }

    /// The records with their times to live, and after `/` those about the domain; or the code of the refusal.
    fn ask(public: &Public, name: &str, kind: impl Into<QTYPE>) -> String {
        let name = Name::new(name).unwrap().into_owned();
        let question = Question::new(name, kind.into(), CLASS::IN.into(), false);
        let mut reply = Packet::new_reply(7);
        let (transport, rng) = (Transport::Udp, &mut rand::rng());
        if let Err(code) = public.describe(&mut reply, &question, transport, 1, rng) {
            return format!("{code:?}");
        }
        let text = |record: &ResourceRecord<'_>| match &record.rdata {
            RData::A(a) => format!("{} {}", record.ttl, Ipv4Addr::from(a.address)),
            RData::NS(NS(server)) => format!("{} {server}", record.ttl),
            RData::SOA(soa) => format!("{} {}", record.name, soa.mname),
            other => format!("{other:?}"),
        };
        let mut answers: Vec<String> = reply.answers.iter().map(text).collect();
        answers.sort();
        let authority = reply
            .name_servers
            .iter()
            .map(|it| format!(" / {}", text(it)));
        answers.join(", ") + &authority.collect::<String>()
    }

    #[test]
    fn all_names_in_the_domain_lead_to_the_same_addresses_and_no_other_name_anywhere() {
        let domain = Domain {
            name: "Apps.example.".to_owned(),
            addrs: ["10.0.0.1", "10.0.0.2"]
                .map(|it| it.parse().unwrap())
                .into(),
        };
        let public = public(Some(domain));
        let ask = |name, kind: TYPE| ask(&public, name, kind);
        for name in ["apps.example", "shop.apps.example", "a.B.aPPs.example"] {
            assert_eq!(ask(name, TYPE::A), "1 10.0.0.1, 1 10.0.0.2", "{name}");
            let nothing = " / apps.example ns1.apps.example";
            assert_eq!(ask(name, TYPE::AAAA), nothing, "{name}");
        }
        assert_eq!(ask("ns2.apps.example", TYPE::A), "60 10.0.0.1, 60 10.0.0.2");
        let servers = "60 ns1.apps.example, 60 ns2.apps.example";
        assert_eq!(ask("apps.example", TYPE::NS), servers);
        let authority = "apps.example ns1.apps.example";
        assert_eq!(ask("apps.example", TYPE::SOA), authority);
        for name in ["example", "myapps.example", "www.discoverd", "discoverd"] {
            assert_eq!(ask(name, TYPE::A), "Refused", "{name}");
        }
    }

    #[test]
    fn without_addresses_resolvers_are_sent_to_another_server() {
        let domain = Domain {
            name: "apps.example".to_owned(),
            addrs: Vec::new(),
        };
        for domain in [None, Some(domain)] {
            assert_eq!(
                ask(&public(domain), "apps.example", TYPE::A),
                "ServerFailure"
            );
        }
    }

    #[test]
    fn who_is_outside_of_the_jobs_network_is_a_stranger() {
        let addrs = ["10.213.0.1", "10.213.255.9", "10.212.0.1", "fd00::1"];
        let are = addrs.map(|addr| public(None).is_stranger(addr.parse().unwrap()));
        assert_eq!(are, [false, false, true, true]);
    }
}
