//! The refusal of an option, with the form that is accepted.

use core::fmt;
use core::net::IpAddr;

/// The name of each option, and what to type.
const FORMS: [(&str, &str); 22] = [
    ("slot", "slot=NR, from 0 to 6"),
    ("ip", "ip=dhcp, or up to three of ip=ADDRESS/PREFIX, such as ip=192.0.2.1/24"),
    ("gw", "gw=ADDRESS, once for IPv4 and once for IPv6"),
    ("mtu", "mtu=BYTES, at least 576"),
    ("mac", "mac=ADDRESS, such as mac=52:54:00:12:34:56"),
    ("volume", "volume=LABEL=NAME, volume=UUID=ID, or volume=DISK with a disk's name in the log"),
    ("dhcp_timeout", "dhcp_timeout=SECONDS, for a server without ip=ADDRESS"),
    ("metrics", "metrics=PORT, for a server"),
    ("address", "slot=NR address=ADDRESS:PORT, with a numeric address"),
    ("listen", "listen=PORT, for a server"),
    ("disk", "disk=flush or disk=writethrough"),
    ("host", "host=ID, with 32 hexadecimal digits, for a server"),
    ("boot", "host=ID boot=ID, each with 32 hexadecimal digits"),
    ("alone", "alone, without a value, for a server"),
    ("fenced", "fenced=any, or fenced=ID with 32 hexadecimal digits, for a server"),
    ("courtesy_ms", "courtesy_ms=MILLISECONDS, for a server"),
    ("trace", "trace=FILTER, such as trace=info,lock=debug"),
    ("trace_stream", "trace_stream, without a value"),
    ("selftest", "selftest or selftest=panic|wx|nx|null|stack|divide|double, without slot="),
    ("echo", "selftest echo=PORT"),
    ("connect", "selftest connect=ADDRESS:PORT"),
    ("linger", "selftest linger=SECONDS"),
];

/// An invalid command line, with the offending word.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OptionsError<'a> {
    /// No such option.
    Unknown(&'a str),
    /// The value is not what the option takes.
    Malformed(&'a str),
    /// The option was given more often than allowed.
    Repeated(&'a str),
    /// The option does not apply in this mode.
    Inapplicable(&'static str),
    /// A gateway of a family without an address.
    GatewayWithoutAddress(IpAddr),
}

impl fmt::Display for OptionsError<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (before, word, after) = match *self {
            OptionsError::Unknown(word) => ("unknown option", word, ""),
            OptionsError::Malformed(word) => ("malformed option", word, ""),
            OptionsError::Repeated(word) => ("option given too often:", word, ""),
            OptionsError::Inapplicable(name) => {
                ("option", name, " does not apply with the other options")
            }
            OptionsError::GatewayWithoutAddress(addr) => {
                return write!(
                    f,
                    "gateway {addr} without an ip= of its family; add ip=ADDRESS/PREFIX"
                );
            }
        };
        write!(f, "{before} '{word}'{after}; ")?;
        let name = word.split(['=', '6']).next().unwrap_or_default().trim_start_matches('-');
        if let Some((_, form)) = FORMS.iter().find(|(it, _)| it.eq_ignore_ascii_case(name)) {
            return write!(f, "use {form}");
        }
        f.write_str("use NAME=VALUE with one of these:")?;
        let mut of_server = FORMS.iter().take_while(|(name, _)| *name != "selftest");
        of_server.try_for_each(|(name, _)| write!(f, " {name}"))
    }
}
