//! Server addresses as an operator gives them, and the resolution of host names.
//!
//! # Invariants
//!
//! * Only a server's own name is resolved, by that server and by the commands that configure it.
//! * A resolution ends within [`RESOLVE_TIMEOUT`].
//! * Names under `localhost` and `invalid` are answered without a query (RFC 6761).

use crate::failure::Failure;
use outrider_core::format::address::{Address, HostName};
use outrider_hal::Endpoint;
use outrider_hosted::sys::timed_call::with_timeout;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

/// Timeout for the system's resolver.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the numbers of a name, or the reason why it has none.
type Resolver = fn(&HostName) -> Result<Vec<IpAddr>, String>;

/// An address whose host may be a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GivenAddress {
    Number(Endpoint),
    Name(HostName, u16),
}

impl GivenAddress {
    /// Parses an argument that is only an address.
    pub(crate) fn parse(text: &str) -> Result<GivenAddress, String> {
        GivenAddress::from_text(text)
            .map_err(|what| format!("{what}; expected ADDR:PORT as in 10.0.0.1:12345"))
    }

    /// Parses `HOST:PORT` or `HOST,PORT`.
    pub(crate) fn from_text(text: &str) -> Result<GivenAddress, &'static str> {
        let separator = if text.contains(',') { ',' } else { ':' };
        let (host, port) = text.rsplit_once(separator).ok_or("PORT is missing")?;
        match host.strip_circumfix('[', ']') {
            None if separator == ':' && host.contains(':') => Err("an IPv6 address needs brackets"),
            bare => GivenAddress::from_parts(bare.unwrap_or(host), port),
        }
    }

    fn from_parts(host: &str, port: &str) -> Result<GivenAddress, &'static str> {
        let port: u16 = port.parse().map_err(|_| "PORT is not a number up to 65535")?;
        if port == 0 {
            return Err("PORT must be at least 1");
        }
        let Ok(addr) = host.parse() else {
            let name = HostName::new(host).ok_or("ADDR is not an IP address or a host name")?;
            return Ok(GivenAddress::Name(name, port));
        };
        let endpoint = Endpoint::from(SocketAddr::new(addr, port));
        match Address::from(endpoint).is_valid() {
            true => Ok(GivenAddress::Number(endpoint)),
            false => Err("clients cannot connect to this ADDR"),
        }
    }

    /// The address from which a stored one was made.
    pub(crate) fn of(Address { endpoint, name }: Address) -> GivenAddress {
        name.map_or(GivenAddress::Number(endpoint), |name| GivenAddress::Name(name, endpoint.port))
    }

    /// Resolves the name, if there is one. Of several numbers it prefers `last`, then IPv4.
    pub(crate) fn resolve(self, last: Option<Endpoint>) -> Result<Address, Failure> {
        self.resolve_with(system_resolver, last)
    }

    fn resolve_with(self, resolver: Resolver, last: Option<Endpoint>) -> Result<Address, Failure> {
        let (name, port) = match self {
            GivenAddress::Number(endpoint) => return Ok(endpoint.into()),
            GivenAddress::Name(name, port) => (name, port),
        };
        let failed = |why: &str| {
            Failure::new(format!(
                "cannot resolve {name}: {why}; correct the name, or give a number"
            ))
        };
        let top = name.as_str().trim_end_matches('.').rsplit('.').next().unwrap_or_default();
        let is_local = top.eq_ignore_ascii_case("localhost");
        let numbers = match is_local {
            true => vec![Ipv4Addr::LOCALHOST.into()],
            false if top.eq_ignore_ascii_case("invalid") => return Err(failed("no such name")),
            false => resolver(&name).map_err(|why| failed(&why))?,
        };
        let address =
            |addr| Address { endpoint: SocketAddr::new(addr, port).into(), name: Some(name) };
        // Many systems list their own name with a loopback address, which no other host can use.
        let usable = numbers.into_iter().filter(|addr| is_local || !addr.is_loopback());
        let rank =
            |it: &Address| (Some(it.endpoint) != last, it.endpoint.addr.to_canonical().is_ipv6());
        let best = usable.map(address).filter(Address::is_valid).min_by_key(rank);
        best.ok_or_else(|| failed("it has no address that other hosts can reach (see /etc/hosts)"))
    }
}

/// Asks the system's resolver.
fn system_resolver(name: &HostName) -> Result<Vec<IpAddr>, String> {
    let name = *name;
    let found = with_timeout(RESOLVE_TIMEOUT, move || (name.as_str(), 0).to_socket_addrs());
    let found = found.map_err(|error| match error.kind() {
        ErrorKind::TimedOut => "the resolver timed out".to_owned(),
        _ => error.to_string(),
    })?;
    Ok(found.map_err(|error| error.to_string())?.map(|found| found.ip()).collect())
}

#[cfg(test)]
mod tests {
    use super::{GivenAddress, Resolver};
    use std::net::SocketAddr;

    const RESOLVER: Resolver = |name| {
        let numbers: &[&str] = match name.as_str() {
            "many" => &["127.0.1.1", "2001:db8::1", "192.0.2.1", "192.0.2.2"],
            "own" => &["127.0.1.1"],
            "gone" => return Err("not known".to_owned()),
            other => panic!("{other} was queried"),
        };
        Ok(numbers.iter().map(|number| number.parse().unwrap()).collect())
    };

    fn resolved(text: &str, last: &str) -> String {
        let last = last.parse::<SocketAddr>().ok().map(Into::into);
        let found = GivenAddress::parse(text).unwrap().resolve_with(RESOLVER, last);
        found.map_or_else(|failure| failure.what, |address| address.to_string())
    }

    #[test]
    fn a_name_keeps_its_last_number_and_is_never_loopback() {
        assert_eq!(resolved("many:7", ""), "many:7 (192.0.2.1)");
        assert_eq!(resolved("many:7", "192.0.2.2:7"), "many:7 (192.0.2.2)");
        assert_eq!(resolved("many:7", "192.0.2.9:7"), "many:7 (192.0.2.1)");
        assert_eq!(resolved("localhost:7", ""), "localhost:7 (127.0.0.1)");
        assert_eq!(resolved("[2001:db8::1]:7", ""), "[2001:db8::1]:7");
        assert!(resolved("own:7", "").contains("no address that other hosts can reach"));
        assert!(resolved("gone:7", "192.0.2.1:7").starts_with("cannot resolve gone: not known;"));
        assert!(resolved("a.invalid:7", "").starts_with("cannot resolve a.invalid"));
    }

    #[test]
    fn malformed_addresses_are_rejected() {
        for text in ["", "a", "a:", "a:0", "a:65536", ":7", "::1:7", "0.0.0.0:7", "10.0.0.256:7"] {
            assert!(GivenAddress::parse(text).is_err(), "{text}");
        }
    }
}
